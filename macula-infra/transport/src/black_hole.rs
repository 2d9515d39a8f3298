//! Detects a path that passes small packets, and loses those of the size that QUIC requires.
//!
//! The QUIC library lowers the size of its packets if large ones are lost, but not below 1,200 bytes (RFC 9000,
//! section 14). If the MTU falls further, pings and acknowledgements keep the connection open, while each stream that has
//! sent a large packet waits for ever.
//!
//! QUIC declares a packet lost only after the acknowledgement of a later one. So a dead path causes no losses, and a
//! long series of lost retransmissions shows that only their size is at fault.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// Lengths of the packets whose loss counts, in bytes. The library avoids longer ones by itself, and acknowledgements
/// are shorter.
const LEN_MIN: usize = 256;
const LEN_MAX: usize = 1_200;

/// Number of bytes by which a retransmission may be shorter than its original, which had other acknowledgements.
const LEN_TOLERANCE: usize = 64;

/// Number of consecutive lost rounds that shows a black hole. On a path that loses half of its packets at random, one
/// in 65,536 series is as long.
const ROUNDS_MIN: u32 = 16;

/// Minimum duration of these rounds. On a fast path, a short congestion could span them all.
const DURATION_MIN: Duration = Duration::from_secs(1);

/// Maximum number of packets whose acknowledgements are awaited.
const WATCHED_MAX: usize = 64;

/// Detector for one connection. Its inputs are the packets after the handshake.
#[derive(Debug, Default)]
pub(super) struct BlackHoleDetector(Option<LossSeries>);

/// Losses of large packets, since which no packet of their size was acknowledged.
#[derive(Debug)]
struct LossSeries {
    since: Instant,
    /// Length of the shortest lost packet.
    lost_len: usize,
    /// Number of rounds. A round ends with the loss of a packet that was sent after the round before.
    rounds: u32,
    /// Number of the first packet of the current round, once it was sent.
    round_start: Option<u64>,
    /// Numbers of packets in flight that are about as long as the lost ones, or longer.
    watched: Vec<u64>,
}

impl BlackHoleDetector {
    /// Records a sent packet.
    pub(super) fn on_sent(&mut self, number: u64, len: usize) {
        let Some(series) = &mut self.0 else { return };
        if len + LEN_TOLERANCE >= series.lost_len && series.watched.len() < WATCHED_MAX {
            series.watched.push(number);
            series.round_start.get_or_insert(number);
        }
    }

    /// Records the acknowledgement of a range of packets.
    pub(super) fn on_acknowledged(&mut self, numbers: &RangeInclusive<u64>) {
        self.0.take_if(|series| series.watched.iter().any(|number| numbers.contains(number)));
    }

    /// Records a lost packet. Returns true if the path is a black hole.
    pub(super) fn on_lost(&mut self, now: Instant, number: u64, len: usize) -> bool {
        if let Some(series) = &mut self.0 {
            series.watched.retain(|watched| *watched != number);
        }
        if !(LEN_MIN..=LEN_MAX).contains(&len) {
            return false;
        }

        let series = self.0.get_or_insert_with(|| LossSeries {
            since: now,
            lost_len: len,
            rounds: 1,
            round_start: None,
            watched: Vec::new(),
        });
        series.lost_len = series.lost_len.min(len);
        if series.round_start.take_if(|start| *start <= number).is_some() {
            series.rounds += 1;
        }

        series.rounds >= ROUNDS_MIN && now >= series.since + DURATION_MIN
    }
}

#[cfg(test)]
mod tests {
    use macula_core::clock::{Clock as _, TokioClock};

    use super::{BlackHoleDetector, Duration, ROUNDS_MIN};

    /// Sends a large and a small packet in each round. Returns the first round that shows a black hole.
    fn detection(round_ms: u64, len: usize, is_lost: impl Fn(u64) -> bool) -> Option<u64> {
        let (start, mut detector) = (TokioClock.now(), BlackHoleDetector::default());
        (1..1_000).find(|round| {
            let (large, small) = (2 * round, 2 * round + 1);
            detector.on_sent(large, len);
            detector.on_sent(small, 40);
            let first = if is_lost(*round) { small } else { large };
            detector.on_acknowledged(&(first..=small));
            let now = start + Duration::from_millis(round * round_ms);
            is_lost(*round) && detector.on_lost(now, large, len)
        })
    }

    #[test]
    fn path_that_loses_only_large_packets_is_black_hole_after_rounds_and_time() {
        assert_eq!(detection(100, 1_200, |_| true), Some(ROUNDS_MIN.into()));
        assert_eq!(detection(100, 600, |_| true), Some(ROUNDS_MIN.into()));
        assert_eq!(detection(10, 1_200, |_| true), Some(101));
    }

    #[test]
    fn path_that_passes_some_packets_of_minimum_size_is_no_black_hole() {
        assert_eq!(detection(100, 1_200, |round| round % u64::from(ROUNDS_MIN) != 0), None);
        assert_eq!(detection(100, 1_201, |_| true), None);
    }

    #[test]
    fn packets_that_are_lost_together_count_as_one_round() {
        let (start, mut detector) = (TokioClock.now(), BlackHoleDetector::default());
        assert!(!detector.on_lost(start, 0, 1_200));
        (1..100).for_each(|number| detector.on_sent(number, 1_200));
        let later = start + Duration::from_secs(5);
        assert!((1..100).all(|number| !detector.on_lost(later, number, 1_200)));
    }
}
