//! Count of bytes, for tasks that have work only after some have accumulated.

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Growing count that wakes a task when it reaches the task's threshold, and not with each step.
#[derive(Debug, Default)]
pub(super) struct ThresholdMeter {
    reading: Mutex<MeterReading>,
    reached: Notify,
}

#[derive(Debug, Default)]
struct MeterReading {
    total: u64,
    /// Lowest threshold for which a task has waited since the last wake-up.
    threshold: Option<u64>,
}

impl ThresholdMeter {
    pub(super) fn total(&self) -> u64 {
        self.reading.lock().total
    }

    pub(super) fn add(&self, len: u64) {
        let mut reading = self.reading.lock();
        reading.total += len;
        let total = reading.total;
        if reading.threshold.take_if(|threshold| *threshold <= total).is_some() {
            self.reached.notify_waiters();
        }
    }

    /// Waits until the total is at least `threshold`.
    pub(super) async fn reaches(&self, threshold: u64) {
        loop {
            // The wait begins before the check, so that no wake-up between the two is lost.
            let reached = self.reached.notified();
            {
                let mut reading = self.reading.lock();
                if reading.total >= threshold {
                    return;
                }
                reading.threshold = Some(reading.threshold.unwrap_or(threshold).min(threshold));
            }
            reached.await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt as _;

    use super::ThresholdMeter;

    #[test]
    fn meter_ends_each_wait_at_its_own_threshold() {
        let meter = ThresholdMeter::default();
        let (mut near, mut far) = (pin!(meter.reaches(10)), pin!(meter.reaches(20)));
        meter.add(9);
        assert_eq!((near.as_mut().now_or_never(), far.as_mut().now_or_never()), (None, None));
        meter.add(1);
        assert_eq!((near.now_or_never(), far.as_mut().now_or_never()), (Some(()), None));
        meter.add(10);
        assert_eq!(far.now_or_never(), Some(()));
    }
}
