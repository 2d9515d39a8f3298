//! Kind of entity for the tests, whose state shows all that has happened to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::network::BoxedFuture;
use macula_core::wire;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::shelf;
use super::worlds::projections::ProjectionTargets;
use crate::{
    EntityAddress, EntityBehavior, EntityClient, EntityInstance, EntityMessage, EntityRequest,
    EntityRuntime, EntityTurn, Error, Projection, TurnActions, TurnOutcome,
};

pub(super) const KIND: &str = "account";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Account {
    /// Tokens of the requests that have changed the account, in order.
    pub(super) log: Vec<u64>,
    pub(super) balance: i64,
    /// Number of transfers to each other account, and from it.
    pub(super) sent: BTreeMap<String, u64>,
    pub(super) received: BTreeMap<String, u64>,
    pub(super) armed: u64,
    pub(super) fired: u64,
    pub(super) violations: Vec<String>,
    pub(super) padding: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum AccountOp {
    Read,
    Append(u64),
    Transfer {
        token: u64,
        to: String,
        amount: i64,
    },
    Credit {
        from: String,
        number: u64,
        amount: i64,
    },
    Remind {
        token: u64,
        delay_ms: u64,
    },
    Every {
        period_ms: u64,
    },
    Fire {
        due: Duration,
    },
    Expire {
        delay_ms: u64,
    },
    /// Changes the state, and then returns an error.
    Fail(u64),
    Panic(u64),
    Pad(usize),
    /// Does the rest, and replies with this number of bytes.
    Reply(usize, Box<Self>),
    /// Waits, and then does the rest.
    Slow(u64, Box<Self>),
    /// Sets a reminder with a delay.
    Later(u64, Box<Self>),
    /// Calls another account.
    Forward(String, Box<Self>),
}

/// Length of the log after a request, and its last token.
pub(super) type LogEnd = (usize, Option<u64>);

pub(super) fn address(id: &str) -> EntityAddress {
    EntityAddress::new(KIND, id).unwrap()
}

fn message(op: &AccountOp) -> EntityMessage {
    EntityMessage { name: "Op".to_owned(), body: wire::encode(op).unwrap() }
}

pub(super) fn request(id: &str, op: &AccountOp) -> EntityRequest {
    EntityRequest {
        to: address(id),
        message: message(op),
        once: None,
        timeout: Duration::from_secs(10),
    }
}

pub(super) async fn send(runtime: &EntityRuntime, request: EntityRequest) -> Result<LogEnd, Error> {
    Ok(wire::decode(&Box::pin(EntityClient::new(runtime).call(request)).await?).unwrap())
}

pub(super) async fn call(
    runtime: &EntityRuntime,
    id: &str,
    op: AccountOp,
) -> Result<LogEnd, Error> {
    send(runtime, request(id, &op)).await
}

/// Observations of all handlers in a cluster.
#[derive(Debug, Default)]
pub(crate) struct HandlerProbe {
    pub(super) running: BTreeSet<EntityAddress>,
    /// Number of handlers that began while another one of their entity ran.
    pub(super) overlaps: u64,
    pub(super) runs: u64,
    /// Number of handlers that began with a later attempt than the first.
    pub(super) later_attempts: u64,
    /// True if messages and reminders fail.
    pub(super) is_poisoned: bool,
    /// Accounts and their logs, as seen by the handlers that may have an effect outside.
    pub(super) effects: Vec<(String, Vec<u64>)>,
    /// Targets of the projections of the hosts that start from now on.
    pub(super) targets: Option<Arc<Mutex<ProjectionTargets>>>,
}

#[derive(Debug, Clone)]
pub(super) struct Accounts {
    pub(super) runtime: EntityRuntime,
    pub(super) probe: Arc<Mutex<HandlerProbe>>,
    pub(super) projections: Vec<Projection>,
}

struct RunningHandler<'a>(&'a Mutex<HandlerProbe>, &'a EntityAddress);

impl Drop for RunningHandler<'_> {
    fn drop(&mut self) {
        self.0.lock().running.remove(self.1);
    }
}

impl EntityBehavior for Accounts {
    fn instantiate(&self) -> Box<dyn EntityInstance> {
        Box::new(self.clone())
    }

    fn projections(&self) -> Vec<Projection> {
        self.projections.clone()
    }
}

impl EntityInstance for Accounts {
    fn handle(&mut self, job: EntityTurn) -> BoxedFuture<'_, Result<TurnOutcome, Error>> {
        if job.message.name == shelf::SHELF_REQUEST {
            return Box::pin(shelf::handle(job));
        }
        Box::pin(async move {
            let is_overlap = !self.probe.lock().running.insert(job.address.clone());
            let _running = RunningHandler(&self.probe, &job.address);
            self.probe.lock().overlaps += u64::from(is_overlap);
            self.probe.lock().runs += 1;
            self.probe.lock().later_attempts += u64::from(job.attempt > 1);
            let before = job.state.as_deref().map_or_else(|| Ok(Account::default()), wire::decode);
            let before: Account = before.map_err(|error| Error::Undecodable(error.to_string()))?;
            let (mut account, mut op) = (before.clone(), wire::decode(&job.message.body).unwrap());
            let awaits_commit = matches!(op, AccountOp::Slow(..));
            if awaits_commit {
                job.barrier.wait().await?;
            }
            if awaits_commit || !job.is_call() {
                self.probe.lock().effects.push((job.address.id().to_owned(), before.log.clone()));
            }
            while let AccountOp::Slow(ms, rest) = op {
                tokio::time::sleep(Duration::from_millis(ms)).await;
                op = *rest;
            }
            if let AccountOp::Forward(to, rest) = &op {
                call(&self.runtime, to, (**rest).clone()).await?;
            }
            if self.probe.lock().is_poisoned
                && matches!(op, AccountOp::Credit { .. } | AccountOp::Fire { .. })
            {
                return Err(Error::Failed("poisoned".to_owned()));
            }
            let long_reply = match &op {
                AccountOp::Reply(len, _) => Some(vec![0; *len].into()),
                _ => None,
            };
            let actions = account.apply(job.address.id(), op)?;
            let reply = wire::encode(&(account.log.len(), account.log.last())).unwrap();
            Ok(TurnOutcome {
                reply: long_reply.unwrap_or(reply),
                state: (account != before).then(|| wire::encode(&account).unwrap()),
                actions,
            })
        })
    }
}

impl Account {
    fn apply(&mut self, id: &str, op: AccountOp) -> Result<TurnActions, Error> {
        let (mut actions, now) = (TurnActions::default(), TokioClock.since_epoch());
        match op {
            AccountOp::Read | AccountOp::Slow(..) | AccountOp::Forward(..) => {}
            AccountOp::Append(token) => self.log.push(token),
            AccountOp::Transfer { token, to, amount } => {
                self.log.push(token);
                self.balance -= amount;
                let number = self.sent.entry(to.clone()).or_default();
                *number += 1;
                actions.tell(
                    address(&to),
                    message(&AccountOp::Credit { from: id.to_owned(), number: *number, amount }),
                )?;
            }
            AccountOp::Credit { from, number, amount } => {
                self.balance += amount;
                let last = self.received.insert(from.clone(), number).unwrap_or(0);
                self.violations.extend(
                    (number != last + 1)
                        .then(|| format!("message {number} of {from} follows {last}")),
                );
            }
            AccountOp::Remind { token, delay_ms } => {
                self.log.push(token);
                self.armed += 1;
                let due = now + Duration::from_millis(delay_ms);
                actions.remind(&token.to_string(), due, None, message(&AccountOp::Fire { due }))?;
            }
            AccountOp::Every { period_ms } => {
                let period = Duration::from_millis(period_ms);
                actions.remind(
                    "tick",
                    now + period,
                    Some(period),
                    message(&AccountOp::Fire { due: now + period }),
                )?;
            }
            AccountOp::Fire { due } => {
                self.fired += 1;
                self.violations
                    .extend((now < due).then(|| format!("a reminder is {:?} early", due - now)));
            }
            AccountOp::Expire { delay_ms } => {
                actions.expire(Some(now + Duration::from_millis(delay_ms)));
            }
            AccountOp::Fail(token) => {
                self.log.push(token);
                return Err(Error::Failed("as requested".to_owned()));
            }
            AccountOp::Panic(token) => {
                std::panic::resume_unwind(Box::new(format!("request {token}")))
            }
            AccountOp::Later(ms, op) => {
                actions.remind_after("later", Duration::from_millis(ms), message(&op))?;
            }
            AccountOp::Reply(_, rest) => return self.apply(id, *rest),
            AccountOp::Pad(len) => self.padding = "x".repeat(len),
        }
        Ok(actions)
    }
}
