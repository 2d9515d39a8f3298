//! The deadlines of a machine, the nearest first.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

/// The deadlines of a machine's timers. Each timer has one at most.
#[derive(Debug)]
pub struct TimerQueue<T> {
    at: BTreeMap<T, Instant>,
    order: BTreeSet<(Instant, T)>,
}

impl<T> Default for TimerQueue<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> TimerQueue<T> {
    /// Creates an empty queue.
    #[must_use]
    pub const fn new() -> Self {
        Self { at: BTreeMap::new(), order: BTreeSet::new() }
    }
}

impl<T: Ord + Clone> TimerQueue<T> {
    /// Sets the deadline of a timer, and replaces an earlier one.
    pub fn set(&mut self, timer: T, at: Instant) {
        if let Some(before) = self.at.insert(timer.clone(), at) {
            self.order.remove(&(before, timer.clone()));
        }
        self.order.insert((at, timer));
    }

    /// Clears the deadline of a timer, if it has one.
    pub fn clear(&mut self, timer: T) {
        if let Some(before) = self.at.remove(&timer) {
            self.order.remove(&(before, timer));
        }
    }

    /// Clears all deadlines.
    pub fn clear_all(&mut self) {
        *self = Self::new();
    }

    /// Returns the deadline of a timer.
    #[must_use]
    pub fn get(&self, timer: T) -> Option<Instant> {
        self.at.get(&timer).copied()
    }

    /// Removes and returns the timer that has been due for longest.
    pub fn due(&mut self, now: Instant) -> Option<T> {
        let (at, _timer) = self.order.first()?;
        if *at > now {
            return None;
        }
        let (_, timer) = self.order.pop_first()?;
        self.at.remove(&timer);
        Some(timer)
    }

    /// Returns the nearest deadline with its timer.
    #[must_use]
    pub fn next(&self) -> Option<(Instant, T)> {
        self.order.first().cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::TimerQueue;
    use crate::clock::{Clock as _, TokioClock};
    use std::time::Duration;

    #[test]
    fn timer_queue_returns_each_timer_once_in_order_of_latest_deadline() {
        let now = TokioClock.now();
        let at = |ms| now + Duration::from_millis(ms);
        let mut deadlines = TimerQueue::default();
        for (timer, ms) in [('a', 3), ('b', 1), ('c', 2), ('a', 4), ('d', 9)] {
            deadlines.set(timer, at(ms));
        }
        deadlines.clear('c');
        assert_eq!((deadlines.next(), deadlines.get('a')), (Some((at(1), 'b')), Some(at(4))));
        assert_eq!(deadlines.due(now), None);
        let due: Vec<char> = std::iter::from_fn(|| deadlines.due(at(4))).collect();
        assert_eq!(due, ['b', 'a']);
        deadlines.clear_all();
        assert_eq!(deadlines.next(), None);
    }
}
