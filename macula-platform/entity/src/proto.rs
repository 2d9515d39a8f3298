//! Decisions of a node that hosts entities, as state machines without IO.
//!
//! [`placement`] decides which shards the node owns, and [`host`] runs the entities of those shards.

pub(crate) mod balance;
mod deploy;
pub(crate) mod host;
mod offer;
pub(crate) mod placement;
pub(crate) mod stalls;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use macula_core::machine::Machine;

use crate::placement::table::PlacementTable;
use crate::store::selection::EMBEDDED;
use host::{KindProcesses, ShardHost};
use placement::{LeaseRenewal, ShardPlacement};

/// Delay of a timer from which the process counts as paused, unless only the program is late.
const PAUSE_MIN: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) enum Input {
    Placement(placement::Input),
    Host(host::Input),
    /// Inputs of the host that share a step, and so their commits.
    Batch(Vec<host::Input>),
}

#[derive(Debug)]
pub(crate) enum Output {
    Placement(placement::Output),
    Host(host::Output),
}

/// Both machines of a node. They share a step, so that no reply leaves between the end of a lease and that of its shards.
#[derive(Debug)]
pub(crate) struct EntityNode {
    pub(crate) placement: ShardPlacement,
    pub(crate) host: ShardHost,
}

impl EntityNode {
    #[cfg(test)]
    pub(crate) const fn with_bug(mut self, bug: Option<super::bug::EntityDefect>) -> Self {
        self.placement.bug = bug;
        self.host.bug = bug;
        self
    }

    /// Tells the host the facts that it needs from a new table.
    fn describe_cluster(&mut self, now: Instant, table: &PlacementTable) {
        self.host.handle(now, host::Input::OutdatedHost(table.outdated_host()));
        self.host.handle(now, host::Input::KeeperNotes(table.keeper_notes.clone()));
        self.host.handle(now, host::Input::Processes(KindProcesses::in_table(table)));

        let is_embedded = table.marker.as_ref().is_some_and(|(marker, _)| marker.name == EMBEDDED);
        self.host.handle(now, host::Input::Store { is_embedded });
    }

    /// Passes orders and closed shards between the two machines.
    fn exchange(&mut self, now: Instant) {
        loop {
            if let Some(order) = self.placement.poll_order() {
                self.host.handle(now, host::Input::Shard(order));
            } else if let Some(shard) = self.host.poll_closed() {
                self.placement.handle(now, placement::Input::Closed(shard));
            } else {
                return;
            }
        }
    }
}

impl Machine for EntityNode {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        // Inputs come before timers in a busy actor, and the process may have been paused.
        if self.poll_timeout().is_some_and(|(at, _)| at <= now) {
            self.handle_timeout(now);
        }

        if let Input::Placement(placement::Input::Table(table)) = &input {
            self.describe_cluster(now, table);
        }
        if let Input::Placement(
            placement::Input::Renewed { renewal: LeaseRenewal::Failed, .. }
            | placement::Input::StoreChecked { result: Err(_), .. }
            | placement::Input::StoreSilent(_),
        ) = &input
        {
            self.host.handle(now, host::Input::Disturbed(host::STORE_AWAY));
        }
        match input {
            Input::Placement(input) => self.placement.handle(now, input),
            Input::Host(input) => self.host.handle(now, input),
            Input::Batch(inputs) => {
                for input in inputs {
                    self.host.handle(now, input);
                }
            }
        }

        self.exchange(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        let was_paused = self.poll_timeout().is_some_and(|(at, _)| {
            now.saturating_duration_since(at) >= PAUSE_MIN
                && !self.placement.stalls.was_on_time(at, now)
        });
        self.placement.handle_timeout(now);
        self.exchange(now);
        if was_paused {
            self.host.handle(now, host::Input::Disturbed("this node was paused or delayed"));
        }
        self.host.handle_timeout(now);
        self.exchange(now);
    }

    fn poll_output(&mut self) -> Option<Output> {
        let placement = self.placement.poll_output().map(Output::Placement);
        placement.or_else(|| self.host.poll_output().map(Output::Host))
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.placement.poll_timeout().into_iter().chain(self.host.poll_timeout()).min()
    }
}
