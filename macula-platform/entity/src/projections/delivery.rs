//! Passes over the marks of a projection, and the calls of its handler.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use macula_core::backoff::exponential_delay;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::stopping::noticing_drain_async;
use tokio::time::{sleep, timeout};

use super::batch::{BatchFailure, ChangeBatch, MarkedEntity};
use super::fenced::FencedProjection;
use super::pacer::DeliveryPacer;
use super::progress::{TrackedProgress, first_unused_version};
use super::witness::{STAMP_INTERVAL, StampWitness};
use crate::address::EntityAddress;
use crate::error::Error;
use crate::projection::{EncodedChange, ProjectionHandler};
use crate::rows::projection::reservation_in;
use crate::rows::record::encode;
use crate::store::RowPage;
use crate::store::scan::RowScan;

/// Shortest and longest time between two passes that have nothing to do.
const IDLE_DELAY_MIN: Duration = Duration::from_millis(10);
const IDLE_DELAY_MAX: Duration = Duration::from_secs(1);

/// Number of versions that one commit reserves.
const RESERVED_VERSIONS: u64 = 1_000;

struct ProjectionDelivery<'a> {
    fenced: &'a FencedProjection<'a>,
    progress: &'a TrackedProgress,
    handler: &'a dyn ProjectionHandler,
    pacer: &'a mut DeliveryPacer,
    /// Reserved versions that no batch has had.
    versions: Range<u64>,
    /// True if the current pass has stored a position.
    has_advanced: bool,
    /// True if the current pass has left a mark, or a server.
    is_partial: bool,
    /// True if the handler may have run since the voters last got a stamp.
    needs_stamp: bool,
    next_stamp_at: Instant,
}

/// Gives the handler all marked entities, until the store fails.
pub(super) async fn run(
    fenced: &FencedProjection<'_>,
    progress: &TrackedProgress,
    handler: &dyn ProjectionHandler,
    pacer: &mut DeliveryPacer,
) -> Result<Infallible, Error> {
    let mut delivery = ProjectionDelivery {
        fenced,
        progress,
        handler,
        pacer,
        versions: 0..0,
        has_advanced: false,
        is_partial: false,
        // The node before this one may have ended between a batch and its stamp.
        needs_stamp: true,
        next_stamp_at: TokioClock.now(),
    };

    let mut idle_passes = 0_u32;
    loop {
        let began = TokioClock.now();
        let has_scanned = fenced.status.has_scanned();
        delivery.pass().await?;
        delivery.stamp_if_due().await?;
        fenced.status.note_store_success();
        if !delivery.is_partial {
            delivery.pacer.reset();
            fenced.status.note_complete(began);
            if has_scanned {
                progress.note_caught_up(fenced).await?;
            }
        }

        if delivery.has_advanced {
            idle_passes = 0;
        } else {
            idle_passes = idle_passes.saturating_add(1);
            sleep(exponential_delay(IDLE_DELAY_MIN, IDLE_DELAY_MAX, idle_passes)).await;
        }
    }
}

impl ProjectionDelivery<'_> {
    /// Reads the marks in the order of their ids, so that no entity keeps out another.
    async fn pass(&mut self) -> Result<(), Error> {
        self.has_advanced = false;
        let FencedProjection { store, keys, writer, .. } = self.fenced;
        self.is_partial = writer.check_complete().is_err();

        let mut scan = RowScan::of_prefix(&**store, &keys.marks).within(writer.partitions());
        while let Some(page) = scan.next_page().await? {
            let mut marked = self.entities_of(page);
            self.is_partial |= self.pacer.remove_waiting(TokioClock.now(), &mut marked);
            while !marked.is_empty() {
                self.deliver_next(&mut marked).await?;
                self.stamp_if_due().await?;
            }
        }
        Ok(())
    }

    async fn stamp_if_due(&mut self) -> Result<(), Error> {
        let now = TokioClock.now();
        if self.fenced.is_embedded || !self.needs_stamp || now < self.next_stamp_at {
            return Ok(());
        }
        self.next_stamp_at = now + STAMP_INTERVAL;

        // The batches go on while the voters refuse the write, and the next stamp makes up for it.
        let stamp = self.progress.raise_stamp(self.fenced).await?;
        self.needs_stamp = StampWitness::of(self.fenced.task).write(stamp).await.is_err();
        Ok(())
    }

    fn entities_of(&self, page: RowPage) -> VecDeque<MarkedEntity> {
        let mut marked = VecDeque::<MarkedEntity>::new();
        for (key, _) in page.rows {
            let id = self.fenced.keys.marked_id(&key).unwrap_or_default();
            let Ok(address) = EntityAddress::new(&self.fenced.task.kind, id) else { continue };
            match marked.back_mut() {
                Some(last) if last.address == address => last.marks.push(key),
                _ => marked.push_back(MarkedEntity { address, marks: vec![key] }),
            }
        }
        marked
    }

    /// Makes one attempt with the first entities, and removes those with which this pass is done.
    async fn deliver_next(&mut self, marked: &mut VecDeque<MarkedEntity>) -> Result<(), Error> {
        let entities = self.pacer.next_batch(marked.make_contiguous());
        let done = match self.deliver(entities).await {
            Ok(done) => {
                self.pacer.note_success(entities.iter().take(done));
                self.fenced.status.note_success(self.pacer.problem());
                done
            }
            Err(BatchFailure::Store(error)) => return Err(error),
            Err(BatchFailure::Drained) => {
                // A further attempt would see the drain too. The delay is for a handler that reads the signal of another node.
                self.fenced.task.runtime.0.parts.drain.cancelled().await;
                sleep(IDLE_DELAY_MAX).await;
                0
            }
            Err(BatchFailure::Refused(cause)) => {
                let delay = self.pacer.note_failure(TokioClock.now(), entities, &cause);
                self.fenced.status.note_failure(entities.len(), &cause, self.pacer.problem());
                sleep(delay).await;

                // An entity that has failed alone waits for a later pass. Those of a larger batch are tried in smaller ones.
                let was_alone = entities.len() == 1;
                self.is_partial |= was_alone;
                usize::from(was_alone)
            }
        };
        marked.drain(..done);
        Ok(())
    }

    /// Returns the number of the first entities that have fitted into the batch.
    async fn deliver(&mut self, entities: &[MarkedEntity]) -> Result<usize, BatchFailure> {
        let _batch = self.fenced.batch.lock().await;
        let ChangeBatch { entities, changes, assumed, positions, marks, is_partial, .. } =
            ChangeBatch::read(self.fenced, self.progress, self.handler, entities).await?;

        if !changes.is_empty() {
            let version = self.next_version().await.map_err(BatchFailure::Store)?;
            self.fenced.write(&assumed, true).await?;
            self.fenced.confirm_ownership().await.map_err(BatchFailure::Store)?;
            self.needs_stamp = true;
            self.call_handler(version, changes).await?;
        }

        self.has_advanced |= !positions.is_empty();
        self.is_partial |= is_partial;
        self.fenced.write(&[positions, marks].concat(), true).await?;
        Ok(entities)
    }

    /// Returns a version above all earlier ones.
    async fn next_version(&mut self) -> Result<u64, Error> {
        if let Some(version) = self.versions.next() {
            return Ok(version);
        }

        let key = &self.fenced.keys.positions;
        let stored = self.fenced.store.get(key.clone()).await?;
        let first = first_unused_version(stored.as_deref().map_or(0, reservation_in));

        let end = first.saturating_add(RESERVED_VERSIONS);
        self.fenced.write(&[(key.clone(), Some(encode(&end)))], true).await?;
        self.versions = first.saturating_add(1)..end;
        Ok(first)
    }

    async fn call_handler(
        &self,
        version: u64,
        changes: Vec<EncodedChange>,
    ) -> Result<(), BatchFailure> {
        let limit = self.fenced.hosted.options.handler_timeout;
        let handled = AssertUnwindSafe(async { self.handler.handle(version, changes).await });
        let result = match timeout(limit, noticing_drain_async(handled.catch_unwind())).await {
            Ok(output) if output.has_noticed_drain => return Err(BatchFailure::Drained),
            Ok(output) => {
                output.value.unwrap_or_else(|_panic| Err("the handler has panicked".to_owned()))
            }
            Err(_) => Err(format!("the handler has exceeded its `handler_timeout` of {limit:?}")),
        };
        result.map_err(BatchFailure::Refused)
    }
}
