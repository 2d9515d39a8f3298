//! Numbers of the open connections, calls and streams, for each user and for the node.

use std::collections::HashMap;
use std::sync::Arc;

use macula_workload::User;
use parking_lot::Mutex;

use crate::config::Limits;
use crate::error::{ClientFailure, ClientResult};
use crate::metrics::OPEN;

#[derive(Debug)]
pub(crate) struct GatewayUsage {
    pub(crate) connections: Arc<UsageCounter>,
    pub(crate) calls: Arc<UsageCounter>,
    pub(crate) streams: Arc<UsageCounter>,
}

/// Limit with the name that its refusal has.
#[derive(Debug, Clone, Copy)]
struct NamedLimit {
    name: &'static str,
    max: usize,
}

#[derive(Debug)]
pub(crate) struct UsageCounter {
    node_limit: NamedLimit,
    user_limit: NamedLimit,
    gauge: metrics::Gauge,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    total: usize,
    users: HashMap<Arc<str>, usize>,
}

/// Units that count until this is dropped.
#[derive(Debug)]
pub(crate) struct UsagePermit {
    counter: Arc<UsageCounter>,
    units: usize,
    user: Option<User>,
}

impl GatewayUsage {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            connections: UsageCounter::new(
                "connections",
                NamedLimit { name: "node_connections_max", max: limits.node_connections_max },
                NamedLimit { name: "user_connections_max", max: limits.user_connections_max },
            ),
            calls: UsageCounter::new(
                "calls",
                NamedLimit { name: "node_calls_max", max: limits.node_calls_max },
                NamedLimit { name: "user_calls_max", max: limits.user_calls_max },
            ),
            streams: UsageCounter::new(
                "streams",
                NamedLimit { name: "node_streams_max", max: limits.node_streams_max },
                NamedLimit { name: "user_streams_max", max: limits.user_streams_max },
            ),
        }
    }
}

/// Checks a count before an addition, so that one large call fits under any limit.
fn check(count: usize, NamedLimit { name, max }: NamedLimit) -> ClientResult<()> {
    if count < max { Ok(()) } else { Err(ClientFailure::overloaded(name, max)) }
}

impl UsageCounter {
    fn new(kind: &'static str, node_limit: NamedLimit, user_limit: NamedLimit) -> Arc<Self> {
        let gauge = metrics::gauge!(OPEN, "kind" => kind);
        Arc::new(Self { node_limit, user_limit, gauge, state: Mutex::default() })
    }

    pub(crate) fn total(&self) -> usize {
        self.state.lock().total
    }

    pub(crate) const fn max(&self) -> usize {
        self.node_limit.max
    }

    pub(crate) fn user_count(&self) -> usize {
        self.state.lock().users.len()
    }

    /// Returns the count of each user, in any order.
    pub(crate) fn by_user(&self) -> Vec<(String, usize)> {
        self.state.lock().users.iter().map(|(id, count)| (id.to_string(), *count)).collect()
    }

    /// Counts units for the node, before their user is known.
    pub(crate) fn take(self: &Arc<Self>, units: usize) -> ClientResult<UsagePermit> {
        let total = &mut self.state.lock().total;
        check(*total, self.node_limit)?;
        *total += units;
        self.gauge.increment(1);
        Ok(UsagePermit { counter: Arc::clone(self), units, user: None })
    }

    pub(crate) fn take_for(
        self: &Arc<Self>,
        user: &User,
        units: usize,
    ) -> ClientResult<UsagePermit> {
        let mut permit = self.take(units)?;
        permit.assign(user)?;
        Ok(permit)
    }
}

impl UsagePermit {
    /// Counts the units for a user too, unless they have one.
    pub(crate) fn assign(&mut self, user: &User) -> ClientResult<()> {
        if self.user.is_none() {
            let users = &mut self.counter.state.lock().users;
            check(users.get(user.id()).copied().unwrap_or_default(), self.counter.user_limit)?;
            *users.entry(user.shared_id()).or_default() += self.units;
            self.user = Some(user.clone());
        }
        Ok(())
    }
}

impl Drop for UsagePermit {
    fn drop(&mut self) {
        self.counter.gauge.decrement(1);
        let State { total, users } = &mut *self.counter.state.lock();
        *total -= self.units;

        let Some(user) = &self.user else { return };
        match users.get_mut(user.id()) {
            Some(count) if *count > self.units => *count -= self.units,
            _ => drop(users.remove(user.id())),
        }
    }
}
