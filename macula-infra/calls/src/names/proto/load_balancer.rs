//! Selection of a provider, by the state of all providers of a procedure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::random::SeededRng;
use macula_infra_discovery::retry_throttle::RetryThrottle;
use smallvec::SmallVec;

use super::balance::{Balance, Choice, pick};
use super::breaker::{Breaker, CircuitDecision};
use super::latency::{Latencies, Latency};

/// Maximum number of procedures whose state is kept.
const PROCEDURES_MAX: usize = 4_096;

/// Maximum number of providers of one procedure whose state is kept.
const PROVIDERS_MAX: usize = 64;

/// Time without calls after which the state of a procedure or a provider is removed.
const UNUSED_AFTER: Duration = Duration::from_secs(300);

/// Number of further calls to a provider per thousand first ones.
const RETRY_PER_MILLE: u32 = 100;

/// Initial and maximum retry budget of a provider, in calls.
const RETRY_BURST: u32 = 10;

/// Part of the retry budget that hedged requests leave for retries, in calls.
const HEDGE_RESERVE: u32 = 5;

/// A node that provides a procedure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct CandidateProvider {
    pub(crate) node: NodeId,
    /// True if the provider allows a request to be handled more than once.
    pub(crate) is_idempotent: bool,
}

/// Number of providers that a call chooses from without an allocation.
const INLINE_PROVIDERS: usize = 4;

/// Providers that a call chooses from.
pub(crate) type CallCandidates = SmallVec<CandidateProvider, INLINE_PROVIDERS>;

/// Reason for sending a request to a provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum AttemptReason {
    /// First attempt of the call.
    First,
    /// Another provider has refused the request, or has failed.
    Retry,
    /// Another provider is slow.
    Hedge,
    /// Another provider is silent or gone, and no longer works on the request. The total load does not
    /// grow, so a provider that responds gets the request without a budget.
    Move,
}

/// Selected provider. The end of each attempt is reported once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Pick {
    pub(crate) node: NodeId,
    is_probe: bool,
    /// True if the call probes the circuit for crashes.
    is_crash_probe: bool,
    started_at: Instant,
}

/// Reason why no provider was selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SelectError {
    /// No candidate is left.
    NoProvider,
    /// All circuits are open: until then, if that is known.
    Open(Option<Instant>),
    /// The retry budget is spent.
    NoBudget,
}

/// Minimum wait after which a timeout counts against a provider, while few latencies are known.
const LATE_AFTER_MIN: Duration = Duration::from_millis(100);

/// Time without any response after which a provider counts as silent. If most responses of the
/// procedure take longer, that time applies.
pub(super) const SILENT_AFTER: Duration = Duration::from_secs(1);

/// Latency that is recorded for a provider that has refused a request.
const DECLINED_LATENCY: Duration = Duration::from_secs(1);

/// Outcome of one attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CallOutcome {
    /// The provider has responded.
    Succeeded,
    /// The provider has failed and is at fault.
    Failed,
    /// The handler has panicked, or has dropped the request. The request may be at fault, so a provider that does so
    /// again and again is avoided only while another one is available.
    Crashed,
    /// The provider did not take the request, which says nothing about its health.
    Skipped,
    /// The provider is unreachable, or its connection was lost.
    Lost,
    /// The provider did not respond before the deadline. The provider is at fault if most responses
    /// take less time. While latencies are unknown, a minimum wait applies.
    Late,
    /// The provider refused at once, because it is full or its rules forbid the call. Others are
    /// preferred for a while.
    Declined,
    /// Another provider has responded first. This one is at fault if it was silent.
    Overtaken,
    /// The outcome says nothing about the provider.
    Unknown,
}

#[derive(Debug)]
struct ProviderHealth {
    outstanding: u32,
    latency: Latency,
    /// True after the first response, whose latency may include a dial.
    has_responded: bool,
    breaker: Breaker,
    /// Circuit for [crashes](CallOutcome::Crashed).
    crashes: Breaker,
    budget: RetryThrottle,
    used: Instant,
    /// Time of the first request since the last response. `None` if none is pending.
    unanswered_since: Option<Instant>,
}

#[derive(Debug)]
struct Procedure {
    providers: BTreeMap<NodeId, ProviderHealth>,
    latencies: Latencies,
    /// Provider that was selected last.
    last: Option<NodeId>,
    used: Instant,
}

/// Load balancer, with the state of all known procedures.
#[derive(Debug)]
pub(crate) struct LoadBalancer {
    /// Node that makes the calls.
    node: NodeId,
    procedures: BTreeMap<Arc<str>, Procedure>,
    entropy: SeededRng,
    /// Time of the next removal of unused state.
    sweep_at: Option<Instant>,
    #[cfg(any(test, feature = "turmoil"))]
    pub(super) bug: Option<super::bug::BalancerDefect>,
}

impl ProviderHealth {
    fn new(now: Instant) -> Self {
        Self {
            outstanding: 0,
            latency: Latency::default(),
            has_responded: false,
            breaker: Breaker::default(),
            crashes: Breaker::default(),
            budget: RetryThrottle::new(RETRY_PER_MILLE, RETRY_BURST),
            used: now,
            unanswered_since: None,
        }
    }

    /// Returns `true` if the provider has left requests unanswered for so long.
    fn is_silent(&self, now: Instant, after: Duration) -> bool {
        self.unanswered_since.is_some_and(|since| now >= since + after)
    }

    fn has_budget(&self, now: Instant, reason: AttemptReason, silent_after: Duration) -> bool {
        match reason {
            AttemptReason::First => true,
            AttemptReason::Retry => self.budget.has_one(),
            // A call can do without a hedge, and leaves the rest of the budget to retries.
            AttemptReason::Hedge => self.budget.has(HEDGE_RESERVE + 1),
            AttemptReason::Move => !self.is_silent(now, silent_after) || self.budget.has_one(),
        }
    }

    /// Updates the circuit for crashes. A single response closes it.
    fn record_crash(&mut self, now: Instant, pick: &Pick, outcome: CallOutcome) {
        match outcome {
            CallOutcome::Succeeded => self.crashes = Breaker::default(),
            CallOutcome::Crashed => self.crashes.failed(now, pick.is_crash_probe),
            _ => self.crashes.passed(pick.is_crash_probe),
        }
    }

    fn begin(
        &mut self,
        now: Instant,
        node: NodeId,
        reason: AttemptReason,
        silent_after: Duration,
    ) -> Pick {
        let is_silent = self.is_silent(now, silent_after);
        self.unanswered_since.get_or_insert(now);
        self.used = now;
        self.outstanding = self.outstanding.saturating_add(1);

        match reason {
            AttemptReason::First => self.budget.deposit(),
            AttemptReason::Move if !is_silent => {}
            AttemptReason::Retry | AttemptReason::Hedge | AttemptReason::Move => {
                self.budget.withdraw();
            }
        }

        let begin_probe = |circuit: &mut Breaker| {
            let is_probe = circuit.admission(now) == CircuitDecision::Probe;
            if is_probe {
                circuit.probe();
            }
            is_probe
        };
        let is_probe = begin_probe(&mut self.breaker);
        let is_crash_probe = begin_probe(&mut self.crashes);
        Pick { node, is_probe, is_crash_probe, started_at: now }
    }
}

impl LoadBalancer {
    pub(crate) const fn new(node: NodeId, entropy: SeededRng) -> Self {
        Self {
            node,
            procedures: BTreeMap::new(),
            entropy,
            sweep_at: None,
            #[cfg(any(test, feature = "turmoil"))]
            bug: None,
        }
    }

    /// Selects one of the candidates.
    ///
    /// # Errors
    ///
    /// [`SelectError`]; nothing changed.
    pub(crate) fn choose(
        &mut self,
        now: Instant,
        procedure: &Arc<str>,
        balance: &Balance,
        candidates: &[CandidateProvider],
        reason: AttemptReason,
    ) -> Result<Pick, SelectError> {
        let ignores_open_circuit = planted!(self.bug, super::bug::BalancerDefect::AsksTheOpen);
        let is_free = planted!(self.bug, super::bug::BalancerDefect::SpendsNothing);

        self.sweep(now);
        evict_if_full(&mut self.procedures, PROCEDURES_MAX, procedure, |entry| entry.used);
        let entry = self.procedures.entry(Arc::clone(procedure)).or_insert_with(|| Procedure {
            providers: BTreeMap::new(),
            latencies: Latencies::default(),
            last: None,
            used: now,
        });
        entry.used = now;

        let silent_after = entry.silent_after();
        let mut choices = SmallVec::<Choice, INLINE_PROVIDERS>::new();
        let mut crashing = Vec::new();
        let mut error = SelectError::NoProvider;
        for candidate in candidates {
            let provider = entry.provider(now, candidate.node);
            let is_probe = match provider.breaker.admission(now) {
                _ if *balance == Balance::First => false,
                CircuitDecision::Free => false,
                CircuitDecision::Probe => true,
                CircuitDecision::Closed(_) if ignores_open_circuit => false,
                CircuitDecision::Closed(until) => {
                    error = error.or_open(until);
                    continue;
                }
            };
            if !provider.has_budget(now, reason, silent_after) && !is_free {
                error = SelectError::NoBudget;
                continue;
            }

            let is_local = candidate.node == self.node;
            let floor = if is_local { Some(Duration::ZERO) } else { provider.latency.floor() };
            // Other callers have not seen the crashes, and all have to agree on the provider.
            let crashes = match balance {
                Balance::Sticky(_) | Balance::First => CircuitDecision::Free,
                _ => provider.crashes.admission(now),
            };
            let choice = Choice {
                node: candidate.node,
                outstanding: provider.outstanding,
                latency: provider.latency.current(now),
                floor,
                is_probe: is_probe || crashes == CircuitDecision::Probe,
            };
            if matches!(crashes, CircuitDecision::Closed(_)) {
                crashing.push(choice);
            } else {
                choices.push(choice);
            }
        }

        // The requests may cause the crashes, so a crashing provider is better than none.
        let choices = if choices.is_empty() { crashing.as_slice() } else { choices.as_slice() };
        let choice = pick(balance, choices, entry.last, &mut self.entropy).ok_or(error)?;
        entry.last = Some(choice.node);
        Ok(entry.provider(now, choice.node).begin(now, choice.node, reason, silent_after))
    }

    /// Records the outcome of an attempt.
    pub(crate) fn ended(
        &mut self,
        now: Instant,
        procedure: &str,
        pick: &Pick,
        outcome: CallOutcome,
    ) {
        if outcome == CallOutcome::Unknown
            && planted!(self.bug, super::bug::BalancerDefect::ForgetsTheEnd)
        {
            return;
        }

        let Some(entry) = self.procedures.get_mut(procedure) else { return };
        let silent_after = entry.silent_after();
        let Some(provider) = entry.providers.get_mut(&pick.node) else { return };

        provider.outstanding = provider.outstanding.saturating_sub(1);
        let is_silent = provider.is_silent(now, silent_after);
        provider.record_crash(now, pick, outcome);
        if outcome.is_response() {
            provider.unanswered_since = (provider.outstanding > 0).then_some(now);
        } else if provider.outstanding == 0 && !is_silent {
            // No request is left that the provider could answer.
            provider.unanswered_since = None;
        }

        let took = now.saturating_duration_since(pick.started_at);
        let is_fault = match outcome {
            CallOutcome::Succeeded => {
                // The first latency may include a dial.
                if provider.has_responded {
                    provider.latency.sample(now, took);
                }
                provider.has_responded = true;
                entry.latencies.sample(took);
                provider.breaker.succeeded(pick.is_probe);
                return;
            }
            CallOutcome::Failed | CallOutcome::Lost => true,
            // An earlier timeout says nothing about the provider.
            CallOutcome::Late => took >= entry.latencies.p95().unwrap_or(LATE_AFTER_MIN),
            CallOutcome::Declined => {
                provider.latency.sample(now, DECLINED_LATENCY);
                false
            }
            CallOutcome::Overtaken => {
                provider.latency.at_least(now, took);
                is_silent && took >= silent_after
            }
            CallOutcome::Crashed | CallOutcome::Skipped | CallOutcome::Unknown => false,
        };

        if is_fault {
            provider.breaker.failed(now, pick.is_probe);
        } else {
            provider.breaker.passed(pick.is_probe);
        }
    }

    /// Returns the time after which a call of a procedure is slower than most.
    pub(crate) fn slow_after(&self, procedure: &str) -> Option<Duration> {
        self.procedures.get(procedure)?.latencies.p95()
    }

    /// Returns the time at which a provider counts as silent, unless it responds before. `None` for an
    /// unknown provider, which counts as silent already.
    pub(crate) fn silent_at(&self, procedure: &str, node: NodeId) -> Option<Instant> {
        let entry = self.procedures.get(procedure)?;
        Some(entry.providers.get(&node)?.unanswered_since? + entry.silent_after())
    }

    /// Forgets a node that has left the mesh.
    pub(crate) fn gone(&mut self, node: NodeId) {
        self.procedures.retain(|_, procedure| {
            procedure.providers.remove(&node);
            !procedure.providers.is_empty()
        });
    }

    /// Forgets the procedures and providers that are no longer called.
    fn sweep(&mut self, now: Instant) {
        if self.sweep_at.is_some_and(|at| now < at) {
            return;
        }
        self.sweep_at = Some(now + UNUSED_AFTER);
        self.procedures.retain(|_, procedure| {
            procedure
                .providers
                .retain(|_, one| one.outstanding > 0 || now < one.used + UNUSED_AFTER);
            !procedure.providers.is_empty()
        });
    }

    /// Returns the number of procedures and of providers whose state is kept.
    #[cfg(test)]
    pub(crate) fn table_lens(&self) -> (usize, usize) {
        (self.procedures.len(), self.procedures.values().map(|entry| entry.providers.len()).sum())
    }

    /// Returns the number of calls under way.
    #[cfg(test)]
    pub(crate) fn outstanding(&self) -> u32 {
        let providers = self.procedures.values().flat_map(|entry| entry.providers.values());
        providers.map(|provider| provider.outstanding).sum()
    }

    /// Returns the circuit of a provider.
    #[cfg(test)]
    pub(crate) fn breaker(&self, procedure: &str, node: NodeId) -> Option<Breaker> {
        Some(self.procedures.get(procedure)?.providers.get(&node)?.breaker)
    }
}

/// Removes the least recently used entry if a full table has to take another key.
fn evict_if_full<K: Ord + Clone, V>(
    table: &mut BTreeMap<K, V>,
    len_max: usize,
    key: &K,
    used: impl Fn(&V) -> Instant,
) {
    let needs_eviction = table.len() >= len_max && !table.contains_key(key);
    if needs_eviction && let Some((oldest, _)) = table.iter().min_by_key(|(_, entry)| used(entry)) {
        let oldest = oldest.clone();
        table.remove(&oldest);
    }
}

impl Procedure {
    fn silent_after(&self) -> Duration {
        self.latencies.p95().map_or(SILENT_AFTER, |p95| p95.max(SILENT_AFTER))
    }

    fn provider(&mut self, now: Instant, node: NodeId) -> &mut ProviderHealth {
        evict_if_full(&mut self.providers, PROVIDERS_MAX, &node, |provider| provider.used);
        self.providers.entry(node).or_insert_with(|| ProviderHealth::new(now))
    }
}

impl CallOutcome {
    /// Returns true if the provider has sent anything in return.
    const fn is_response(self) -> bool {
        matches!(
            self,
            Self::Succeeded | Self::Failed | Self::Crashed | Self::Skipped | Self::Declined
        )
    }
}

impl SelectError {
    /// Adds a candidate whose circuit is open.
    fn or_open(self, until: Option<Instant>) -> Self {
        match self {
            Self::Open(Some(first)) => Self::Open(Some(until.map_or(first, |at| first.min(at)))),
            Self::NoProvider | Self::Open(None) => Self::Open(until),
            Self::NoBudget => Self::NoBudget,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use macula_core::clock::{Clock as _, TokioClock};

    use super::{UNUSED_AFTER, evict_if_full};

    #[test]
    fn load_balancer_evicts_least_recently_used_entry_only_for_new_key_in_full_table() {
        let now = TokioClock.now();
        for (len_max, key, left) in [(3, 'c', "ab"), (2, 'a', "ab"), (2, 'c', "a")] {
            let mut table = BTreeMap::from([('a', now + UNUSED_AFTER), ('b', now)]);
            evict_if_full(&mut table, len_max, &key, |used| *used);
            assert_eq!(table.keys().collect::<String>(), left, "{len_max} {key}");
        }
    }
}
