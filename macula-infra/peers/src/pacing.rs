//! Pacing of handshakes while the machine lacks CPU.
//!
//! Handshakes that compete for too little CPU all time out, and are repeated. So dials that can wait begin one after
//! the other, with pauses that grow with the delay of this node's timers.

use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use tokio::sync::Mutex;

/// Minimum delay of a timer that shows a lack of CPU.
const DELAY_MIN: Duration = Duration::from_millis(50);

/// Pause before a dial, as a multiple of that delay, and its limit. The requests that wait have timeouts too.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_millis(500);

/// Time for which dials begin at once after a timer without a delay.
const MEASUREMENT_TTL: Duration = Duration::from_millis(5);

/// Queue of dials that can wait.
#[derive(Debug, Default)]
pub(crate) struct DialPacer {
    /// Time until which dials begin at once.
    open_until: Mutex<Option<Instant>>,
}

impl DialPacer {
    /// Waits until the next dial may begin.
    pub(crate) async fn admit(&self) {
        let mut open_until = self.open_until.lock().await;
        let now = TokioClock.now();
        if open_until.is_some_and(|until| until > now) {
            return;
        }

        // The lock is held through the measurement and the pause, so that the dials begin one after the other.
        let due = TokioClock.now() + Duration::from_millis(1);
        tokio::time::sleep_until(due.into()).await;
        let delay = TokioClock.now().saturating_duration_since(due);
        if delay >= DELAY_MIN {
            tokio::time::sleep((delay * PAUSE_FACTOR).min(PAUSE_MAX)).await;
        } else {
            *open_until = Some(TokioClock.now() + MEASUREMENT_TTL);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use macula_core::clock::{Clock as _, TokioClock};
    use macula_core::settings::ms;

    use super::{DialPacer, PAUSE_FACTOR};

    #[tokio::test(start_paused = true)]
    async fn dials_wait_only_while_timers_are_late() {
        let (pacer, start) = (DialPacer::default(), TokioClock.now());
        join_all((0..100).map(|_| pacer.admit())).await;
        assert_eq!(TokioClock.now() - start, ms(1));

        tokio::time::sleep(ms(100)).await;
        let start = TokioClock.now();
        tokio::join!(biased; pacer.admit(), tokio::time::advance(ms(51)));
        assert_eq!(TokioClock.now() - start, ms(51) + ms(50) * PAUSE_FACTOR);
    }
}
