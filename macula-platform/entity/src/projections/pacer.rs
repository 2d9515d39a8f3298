//! Sizes of batches, and delays after failures.
//!
//! A failure does not say whether the target is down, or refuses one entity. So the next batch has one entity, and each success
//! doubles the size. An entity that fails alone becomes a *suspect*: it has its own back-off, and holds up no other.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::escape;

use super::batch::MarkedEntity;
use super::task::{CAUSE_LEN_MAX, QUIET_FAILURES_MAX, RETRY_DELAY_MAX, RETRY_DELAY_MIN};
use crate::address::EntityAddress;
use crate::limits::PAGE_ROWS;

/// Maximum number of suspects. The failures of further entities delay the whole projection.
const SUSPECTS_MAX: usize = 100;

/// Longest delay after the failure of a new suspect. A new owner meets all refused entities in a row.
const NEW_SUSPECT_DELAY_MAX: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct DeliveryPacer {
    batch_max: usize,
    /// Failures since the last success, without those of suspects.
    common: Option<FailureRun>,
    suspects: BTreeMap<EntityAddress, FailureRun>,
}

#[derive(Debug)]
struct FailureRun {
    count: u32,
    cause: String,
    retry_at: Instant,
}

impl FailureRun {
    fn after(earlier: Option<&Self>, now: Instant, cause: &str) -> Self {
        let count = earlier.map_or(0, |run| run.count).saturating_add(1);
        let retry_at = now + exponential_delay(RETRY_DELAY_MIN, RETRY_DELAY_MAX, count);
        Self { count, cause: escape::truncated(cause, CAUSE_LEN_MAX).to_string(), retry_at }
    }

    const fn is_lasting(&self) -> bool {
        self.count > QUIET_FAILURES_MAX
    }
}

impl DeliveryPacer {
    pub(super) const fn new() -> Self {
        Self { batch_max: PAGE_ROWS, common: None, suspects: BTreeMap::new() }
    }

    /// Forgets all failures, after a pass has left no mark.
    pub(super) fn reset(&mut self) {
        *self = Self::new();
    }

    /// Removes the suspects that back off, and returns true if there were any.
    pub(super) fn remove_waiting(&self, now: Instant, marked: &mut VecDeque<MarkedEntity>) -> bool {
        let before = marked.len();
        marked.retain(|it| self.suspects.get(&it.address).is_none_or(|run| run.retry_at <= now));
        marked.len() < before
    }

    /// Returns the first entities that share a batch. A suspect has one of its own.
    pub(super) fn next_batch<'a>(&self, marked: &'a [MarkedEntity]) -> &'a [MarkedEntity] {
        let others = marked.iter().take_while(|it| !self.suspects.contains_key(&it.address));
        marked.get(..others.take(self.batch_max).count().max(1)).unwrap_or_default()
    }

    pub(super) fn note_success<'a>(&mut self, entities: impl Iterator<Item = &'a MarkedEntity>) {
        self.batch_max = (2 * self.batch_max).min(PAGE_ROWS);
        self.common = None;
        for entity in entities {
            self.suspects.remove(&entity.address);
        }
    }

    /// Returns the delay before the next batch.
    pub(super) fn note_failure(
        &mut self,
        now: Instant,
        entities: &[MarkedEntity],
        cause: &str,
    ) -> Duration {
        let mut delay_max = RETRY_DELAY_MAX;
        if let [MarkedEntity { address, .. }] = entities {
            if let Some(run) = self.suspects.get_mut(address) {
                *run = FailureRun::after(Some(run), now, cause);
                return Duration::ZERO;
            }
            if self.suspects.len() < SUSPECTS_MAX {
                self.suspects.insert(address.clone(), FailureRun::after(None, now, cause));
                delay_max = NEW_SUSPECT_DELAY_MAX;
            }
        }

        self.batch_max = 1;
        let run = FailureRun::after(self.common.as_ref(), now, cause);
        delay_max.min(self.common.insert(run).retry_at - now)
    }

    /// Describes the failures that have lasted.
    pub(super) fn problem(&self) -> Option<String> {
        let mut lasting = self.suspects.iter().filter(|(_, run)| run.is_lasting());
        let Some((entity, run)) = lasting.next() else {
            let run = self.common.as_ref().filter(|run| run.is_lasting())?;
            return Some(format!("fails: {}", run.cause));
        };
        Some(match lasting.count() {
            0 => format!("fails for {entity}: {}", run.cause),
            others => format!("fails for {entity} and {others} more: {}", run.cause),
        })
    }
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};

    use super::{
        DeliveryPacer, EntityAddress, MarkedEntity, NEW_SUSPECT_DELAY_MAX, RETRY_DELAY_MAX,
        SUSPECTS_MAX,
    };

    #[test]
    fn pacer_delays_the_whole_projection_once_it_has_too_many_suspects() {
        let now = TokioClock.now();
        let mut pacer = DeliveryPacer::new();
        let mut fail = |id: usize| {
            let address = EntityAddress::new("cart", &id.to_string()).unwrap();
            pacer.note_failure(now, &[MarkedEntity { address, marks: Vec::new() }], "refused")
        };

        assert_eq!((0..SUSPECTS_MAX).map(&mut fail).max(), Some(NEW_SUSPECT_DELAY_MAX));
        assert_eq!(fail(SUSPECTS_MAX), RETRY_DELAY_MAX);
        assert_eq!(pacer.suspects.len(), SUSPECTS_MAX);
    }
}
