//! Order among the waits of this node for the [arrival](crate::arrival) of jobs.

use std::collections::{BTreeMap, BTreeSet};

use macula_platform_entity::EntityAddress;
use tokio::sync::watch;

/// Waits of this node for messages that are known to be in an inbox.
#[derive(Debug, Default)]
pub(crate) struct ArrivalWaits {
    next_number: u64,
    by_queue: BTreeMap<EntityAddress, BTreeSet<ArrivalPosition>>,
}

/// Guard that lists one such wait until it is dropped.
pub(crate) struct ArrivalWaitGuard<'a> {
    all: &'a watch::Sender<ArrivalWaits>,
    queue: &'a EntityAddress,
    position: ArrivalPosition,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct ArrivalPosition {
    message: String,
    /// Number that tells the waits for one message apart.
    number: u64,
}

impl<'a> ArrivalWaitGuard<'a> {
    pub(crate) fn new(
        all: &'a watch::Sender<ArrivalWaits>,
        queue: &'a EntityAddress,
        message: &str,
    ) -> Self {
        let mut position = ArrivalPosition { message: message.to_owned(), number: 0 };
        // A further wait makes no other one the first, so none is woken.
        all.send_if_modified(|waits| {
            position.number = waits.next_number;
            waits.next_number += 1;
            waits.by_queue.entry(queue.clone()).or_default().insert(position.clone());
            false
        });
        Self { all, queue, position }
    }

    fn is_first_of(&self, waits: &ArrivalWaits) -> bool {
        waits.by_queue.get(self.queue).and_then(BTreeSet::first) == Some(&self.position)
    }

    pub(crate) fn is_first(&self) -> bool {
        self.is_first_of(&self.all.borrow())
    }

    pub(crate) async fn until_first(&self) {
        // The sender outlives the guard, so the wait cannot fail.
        drop(self.all.subscribe().wait_for(|waits| self.is_first_of(waits)).await);
    }
}

impl Drop for ArrivalWaitGuard<'_> {
    fn drop(&mut self) {
        self.all.send_if_modified(|waits| {
            let was_first = self.is_first_of(waits);
            let own = waits.by_queue.entry(self.queue.clone()).or_default();
            own.remove(&self.position);
            if own.is_empty() {
                waits.by_queue.remove(self.queue);
            }
            was_first
        });
    }
}
