//! Maintains reservations at relays for a node that cannot be dialled, without I/O.
//!
//! The manager searches for relays, reserves at a few, and publishes them each time that they
//! change. When the connection to a relay ends, the manager renews the reservation at once: the
//! connection may only have been replaced. If the relay does not respond, or refuses, the manager
//! drops it and searches for another. Such relays are avoided for a while.
//!
//! # Invariants
//!
//! - The connection to a relay is protected exactly while a reservation is held or renewed there.
//! - Each relay that is not idle has a timer, which ends its state.
//! - After each step, the published relays are those with a reservation, and a search is scheduled if they are too few.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::machine::Machine;
use macula_core::random::SeededRng;

/// Timeout of a relay's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Initial time for which a relay is avoided that refused or did not respond. It doubles with each
/// further failure.
const BACKOFF_MIN: Duration = Duration::from_secs(1);

/// Maximum time for which a relay is avoided.
const BACKOFF_MAX: Duration = Duration::from_secs(30);

/// Initial delay between searches while there are too few reservations.
const SEARCH_INITIAL: Duration = Duration::from_millis(500);

/// Maximum delay between searches, without and with a reservation. A new member starts a search in any case.
const SEARCH_MAX: Duration = Duration::from_secs(30);
const SPARE_SEARCH_MAX: Duration = Duration::from_secs(6 * 3_600);

/// Minimum assumed lifetime of a reservation, whatever a relay reports.
const LIFETIME_MIN: Duration = Duration::from_secs(10);

/// Maximum interval between renewals of a reservation. They also keep the connection in use, which
/// the relay would close otherwise.
const RENEW_MAX: Duration = Duration::from_secs(30);

/// Maximum number of stored relays.
const RELAYS_MAX: usize = 256;

/// Input of the manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// Nodes that relay.
    Found(Vec<NodeId>),
    /// A further node that relays.
    Offered(NodeId),
    /// New or renewed reservation at a relay.
    Reserved {
        /// Relay with the reservation.
        relay: NodeId,
        /// Lifetime of the reservation.
        lifetime: Duration,
    },
    /// Refusal by a relay.
    Denied {
        /// Relay that refused.
        relay: NodeId,
    },
    /// The connection to a relay has ended. There may be another.
    Closed {
        /// Disconnected relay.
        relay: NodeId,
    },
    /// A relay cannot be reached, or has left.
    Lost {
        /// Lost relay.
        relay: NodeId,
    },
    /// The mesh has changed: there may be other relays.
    Changed,
    /// The network of this node has changed: relays that have failed may work now.
    NetworkChanged,
    /// Number of reservations to maintain from now on.
    Want(usize),
}

/// Output of the manager.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Search for relays, and report the result as [`Found`](Input::Found).
    Search,
    /// Request a reservation from a relay.
    Reserve(NodeId),
    /// Publish that this node is reachable through these relays.
    Publish(Vec<NodeId>),
    /// Protect the connection to a relay.
    Keep(NodeId),
    /// End the protection of the connection to a relay.
    LetGo(NodeId),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Idle,
    Requested,
    Held,
    /// Reserved, and waiting for the renewal.
    Renewing,
    /// Avoided for a while.
    Avoided,
}

impl State {
    const fn is_held(self) -> bool {
        matches!(self, Self::Held | Self::Renewing)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    Search,
    /// Response timeout, renewal of a reservation, or end of the time for which a relay is avoided.
    Relay(NodeId),
}

/// State machine that maintains the reservations of a node.
#[derive(Debug)]
pub struct ReservationManager {
    wanted: usize,
    entropy: SeededRng,
    relays: BTreeMap<NodeId, State>,
    /// Consecutive failures of stored relays.
    failures: BTreeMap<NodeId, u32>,
    /// Relays that were published last.
    published: Vec<NodeId>,
    searches: u32,
    searched_at: Option<Instant>,
    timers: TimerQueue<Timer>,
    out: VecDeque<Output>,
}

impl ReservationManager {
    /// Creates a manager that maintains `wanted` reservations, or none if that is 0.
    #[must_use]
    pub fn new(now: Instant, wanted: usize, entropy: SeededRng) -> Self {
        let mut manager = Self {
            wanted,
            entropy,
            relays: BTreeMap::new(),
            failures: BTreeMap::new(),
            published: Vec::new(),
            searches: 0,
            searched_at: None,
            timers: TimerQueue::new(),
            out: VecDeque::new(),
        };
        if wanted > 0 {
            manager.timers.set(Timer::Search, now);
        }
        manager
    }

    /// Returns the relays at which there is a reservation.
    #[must_use]
    pub fn held(&self) -> Vec<NodeId> {
        self.in_state(State::is_held)
    }

    fn in_state(&self, is: impl Fn(State) -> bool) -> Vec<NodeId> {
        self.relays.iter().filter(|(_, state)| is(**state)).map(|(node, _)| *node).collect()
    }

    fn set(&mut self, now: Instant, relay: NodeId, state: State) {
        let Some(before) = self.relays.insert(relay, state) else { return };
        match state {
            State::Requested | State::Renewing => {
                self.timers.set(Timer::Relay(relay), now + RESPONSE_TIMEOUT);
                self.out.push_back(Output::Reserve(relay));
            }
            State::Avoided => {
                let failures = self.failures.entry(relay).or_default();
                *failures = failures.saturating_add(1);
                let wait = exponential_delay(BACKOFF_MIN, BACKOFF_MAX, *failures);
                self.timers.set(Timer::Relay(relay), now + wait);
            }
            State::Idle => {}
            State::Held => drop(self.failures.remove(&relay)),
        }

        match (before.is_held(), state.is_held()) {
            (false, true) => self.out.push_back(Output::Keep(relay)),
            (true, false) => self.out.push_back(Output::LetGo(relay)),
            _ => {}
        }
    }

    fn on_found(&mut self, relays: Vec<NodeId>) {
        let found: BTreeSet<NodeId> = relays.into_iter().take(RELAYS_MAX).collect();
        self.relays.retain(|relay, state| *state != State::Idle || found.contains(relay));
        self.failures.retain(|relay, _| self.relays.contains_key(relay));
        for relay in found {
            self.add(relay);
        }
    }

    fn add(&mut self, relay: NodeId) {
        if self.relays.len() < RELAYS_MAX {
            self.relays.entry(relay).or_insert(State::Idle);
        }
    }

    /// Requests the missing reservations from random relays, and searches for more if there are not
    /// enough.
    fn fill(&mut self, now: Instant) {
        let have = self.in_state(|state| state.is_held() || state == State::Requested).len();
        let mut idle = self.in_state(|state| state == State::Idle);
        for _ in 0..self.wanted.saturating_sub(have).min(idle.len()) {
            let count = u64::try_from(idle.len()).unwrap_or(1);
            let chosen = usize::try_from(self.entropy.gen_range(count)).unwrap_or(0);
            let relay = idle.swap_remove(chosen);
            self.set(now, relay, State::Requested);
        }

        let held = self.held();
        if held.len() >= self.wanted {
            self.searches = 0;
            self.timers.clear(Timer::Search);
        } else if self.timers.get(Timer::Search).is_none() {
            let searches = self.searches.saturating_add(1);
            let max = if held.is_empty() { SEARCH_MAX } else { SPARE_SEARCH_MAX };
            let wait = exponential_delay(SEARCH_INITIAL, max, searches);
            self.timers.set(Timer::Search, now + wait);
        }

        if held != self.published {
            if held.len() < self.published.len() {
                self.advance_search(now);
            }
            self.published.clone_from(&held);
            self.out.push_back(Output::Publish(held));
        }
    }

    /// Changes the number of reservations. Surplus ones are not renewed, and expire at their relays.
    fn set_wanted(&mut self, now: Instant, wanted: usize) {
        if wanted > self.wanted {
            self.timers.set(Timer::Search, now);
        }
        self.wanted = wanted;

        let reserved = self.in_state(|state| state.is_held() || state == State::Requested);
        for relay in reserved.into_iter().skip(wanted) {
            self.set(now, relay, State::Idle);
        }
    }

    /// Advances the next search, if there is one.
    fn advance_search(&mut self, now: Instant) {
        let soon = self.searched_at.map_or(now, |at| now.max(at + SEARCH_INITIAL));
        if self.timers.get(Timer::Search).is_some_and(|at| at > soon) {
            self.searches = 0;
            self.timers.set(Timer::Search, soon);
        }
    }

    /// Avoids a relay for a while.
    fn avoid(&mut self, now: Instant, relay: NodeId) {
        if self.relays.get(&relay).is_some_and(|state| *state != State::Avoided) {
            self.set(now, relay, State::Avoided);
        }
    }

    fn on_timer(&mut self, now: Instant, timer: Timer) {
        match timer {
            Timer::Search => {
                self.searches = self.searches.saturating_add(1);
                self.searched_at = Some(now);
                self.out.push_back(Output::Search);
            }
            Timer::Relay(relay) => match self.relays.get(&relay) {
                Some(State::Held) => self.set(now, relay, State::Renewing),
                Some(State::Requested | State::Renewing) => self.avoid(now, relay),
                Some(State::Avoided) => self.set(now, relay, State::Idle),
                Some(State::Idle) | None => {}
            },
        }
    }
}

impl Machine for ReservationManager {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        match input {
            Input::Found(relays) => self.on_found(relays),
            Input::Offered(relay) => self.add(relay),
            Input::Reserved { relay, lifetime } => {
                let is_requested =
                    |state: &State| matches!(state, State::Requested | State::Renewing);
                if self.relays.get(&relay).is_some_and(is_requested) {
                    self.set(now, relay, State::Held);
                    let renew = (lifetime.max(LIFETIME_MIN) / 2).min(RENEW_MAX);
                    self.timers.set(Timer::Relay(relay), now + renew);
                }
            }
            Input::Denied { relay } | Input::Lost { relay } => self.avoid(now, relay),
            Input::Closed { relay } => {
                if self.relays.get(&relay) == Some(&State::Held) {
                    self.set(now, relay, State::Renewing);
                }
            }
            Input::Changed => return self.advance_search(now),
            Input::NetworkChanged => {
                self.failures.clear();
                for relay in self.in_state(|state| state == State::Avoided) {
                    self.set(now, relay, State::Idle);
                }
                self.advance_search(now);
            }
            Input::Want(wanted) => self.set_wanted(now, wanted),
        }
        self.fill(now);
    }

    fn handle_timeout(&mut self, now: Instant) {
        while let Some(timer) = self.timers.due(now) {
            self.on_timer(now, timer);
            self.fill(now);
        }
    }

    fn poll_output(&mut self) -> Option<Output> {
        self.out.pop_front()
    }

    fn poll_timeout(&self) -> Option<(Instant, &'static str)> {
        self.timers.next().map(|(at, timer)| match timer {
            Timer::Search => (at, "search"),
            Timer::Relay(_) => (at, "relay"),
        })
    }
}

#[cfg(test)]
mod tests;
