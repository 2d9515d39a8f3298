//! Concurrency limit with a bounded queue, both shared fairly by the callers.
//!
//! # Invariants
//!
//! - `waiting` has no empty queue, and each of its callers is in `turns` exactly once.
//! - `waiting_len` is the length of all queues together, and at most `waiting_max`.
//! - The tasks of one caller start in the order of their arrival.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};

use macula_core::fair_shares::{FairShares, SHARES};

/// Maximum number of queued tasks that an arrival at a full queue checks for their end. Most arrivals are rejected
/// during an overload, so the cost of a rejection must not grow with the queue.
const CHECKS_MAX: usize = 8;

/// Runs up to a maximum number of tasks, queues a maximum number, and rejects further ones.
///
/// Callers below their share come first, and otherwise take turns. A place that gets free is for a
/// caller above its share only if no other one waits and an eighth of all places stays free.
#[derive(Debug)]
pub(crate) struct ConcurrencyLimit<C, T> {
    running: FairShares<C>,
    /// Queued tasks of each caller that has any, the oldest first.
    waiting: BTreeMap<C, VecDeque<T>>,
    waiting_len: usize,
    waiting_max: usize,
    /// Callers with queued tasks, in the order of their turns.
    turns: VecDeque<C>,
    /// Number of queued tasks to which each caller is entitled; at least one.
    share: usize,
    /// Callers with more queued tasks than `share`. The queue holds fewer than [`SHARES`] of them.
    above_share: BTreeSet<C>,
    /// Position that an arrival at the full queue has checked last.
    checked: Option<WaitingPosition<C>>,
}

/// Position of a task in the queue of its caller.
#[derive(Debug, Clone, Copy)]
struct WaitingPosition<C> {
    caller: C,
    index: usize,
}

/// Decision about a new task.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ConcurrencyDecision<T> {
    /// The task runs.
    Runs(T),
    /// The task is queued.
    Waits,
    /// The task is queued in place of this one, which is rejected.
    Replaces(T),
    /// The task is rejected.
    Full(T),
}

impl<C: Ord + Copy, T> ConcurrencyLimit<C, T> {
    /// Runs at least one task at a time, even if `running_max` is 0.
    pub(crate) fn new(running_max: usize, waiting_max: usize) -> Self {
        Self {
            running: FairShares::new(running_max.max(1)),
            waiting: BTreeMap::new(),
            waiting_len: 0,
            waiting_max,
            turns: VecDeque::new(),
            share: (waiting_max / SHARES).max(1),
            above_share: BTreeSet::new(),
            checked: None,
        }
    }

    /// Adds a task. Queued tasks whose caller no longer waits may be removed, and are returned.
    pub(crate) fn enter(
        &mut self,
        caller: C,
        task: T,
        is_over: impl Fn(&T) -> bool,
    ) -> (ConcurrencyDecision<T>, Vec<T>) {
        let mut over = self.remove_oldest(caller, &is_over);
        // A task overtakes no earlier one of its caller.
        if !self.waiting.contains_key(&caller) && self.running.take(caller, 1) {
            return (ConcurrencyDecision::Runs(task), over);
        }

        if self.waiting_len >= self.waiting_max
            && let Some(task) = self.remove_next_over(&is_over)
        {
            over.push(task);
        }
        if self.waiting_len < self.waiting_max {
            self.push(caller, task);
            return (ConcurrencyDecision::Waits, over);
        }

        let decision = match self.displace(caller) {
            Some(displaced) => {
                self.push(caller, task);
                ConcurrencyDecision::Replaces(displaced)
            }
            None => ConcurrencyDecision::Full(task),
        };
        (decision, over)
    }

    /// Ends a task of a caller. Returns the next one from the queue, which then runs.
    pub(crate) fn leave(&mut self, caller: C) -> Option<(C, T)> {
        self.running.release(caller, 1);

        let Self { running, turns, .. } = self;
        // Few callers can be at their share, so the search is short.
        let below_share = turns.iter().position(|next| running.is_fair(*next, 1));
        let any = || turns.iter().position(|next| running.has_capacity(*next, 1));
        let turn = below_share.or_else(any)?;

        let next = turns.remove(turn)?;
        running.take(next, 1);
        let task = self.pop(next, VecDeque::pop_front)?;
        if self.waiting.contains_key(&next) {
            self.turns.push_back(next);
        }
        Some((next, task))
    }

    fn push(&mut self, caller: C, task: T) {
        let tasks = self.waiting.entry(caller).or_default();
        if tasks.is_empty() {
            self.turns.push_back(caller);
        }
        tasks.push_back(task);
        self.waiting_len += 1;
        if tasks.len() == self.share + 1 {
            self.above_share.insert(caller);
        }
    }

    /// Removes one queued task of a caller. The turns are up to the user.
    fn pop(&mut self, caller: C, pop: impl Fn(&mut VecDeque<T>) -> Option<T>) -> Option<T> {
        let tasks = self.waiting.get_mut(&caller)?;
        let task = pop(tasks)?;
        self.waiting_len -= 1;
        if tasks.len() == self.share {
            self.above_share.remove(&caller);
        }
        if tasks.is_empty() {
            self.waiting.remove(&caller);
        }
        Some(task)
    }

    /// Removes the newest task of the caller with the most queued tasks, if a task of `caller` may replace it.
    fn displace(&mut self, caller: C) -> Option<T> {
        if self.len_of(caller) >= self.share {
            return None;
        }

        // A caller above its share has more than one task, so it keeps its turn.
        let greediest = self.above_share.iter().copied().max_by_key(|other| self.len_of(*other))?;
        self.pop(greediest, VecDeque::pop_back)
    }

    /// Removes the oldest tasks of a caller that are over, so that they hold no memory.
    fn remove_oldest(&mut self, caller: C, is_over: &impl Fn(&T) -> bool) -> Vec<T> {
        let mut removed = Vec::new();
        while let Some(task) = self.pop(caller, |tasks| tasks.pop_front_if(|task| is_over(task))) {
            removed.push(task);
        }
        if !removed.is_empty() {
            self.end_turn_if_idle(caller);
        }
        removed
    }

    /// Checks the next few queued tasks, and removes the first one that is over.
    ///
    /// Each search continues where the last one has ended, so repeated arrivals check the whole queue.
    fn remove_next_over(&mut self, is_over: &impl Fn(&T) -> bool) -> Option<T> {
        for _ in 0..self.waiting_len.min(CHECKS_MAX) {
            self.checked = self.next_position();
            let WaitingPosition { caller, index } = self.checked?;

            if is_over(self.waiting.get(&caller)?.get(index)?) {
                let task = self.pop(caller, |tasks| tasks.remove(index));
                self.end_turn_if_idle(caller);
                return task;
            }
        }
        None
    }

    /// Returns the position after the one that was checked last. The first position follows the last.
    fn next_position(&self) -> Option<WaitingPosition<C>> {
        let first_of = |(caller, _tasks): (&C, _)| WaitingPosition { caller: *caller, index: 0 };

        if let Some(WaitingPosition { caller, index }) = self.checked {
            if index + 1 < self.len_of(caller) {
                return Some(WaitingPosition { caller, index: index + 1 });
            }
            if let Some(next) = self.waiting.range((Excluded(caller), Unbounded)).next() {
                return Some(first_of(next));
            }
        }
        self.waiting.first_key_value().map(first_of)
    }

    fn end_turn_if_idle(&mut self, caller: C) {
        if !self.waiting.contains_key(&caller) {
            self.turns.retain(|other| *other != caller);
        }
    }

    /// Returns the number of queued tasks of a caller.
    fn len_of(&self, caller: C) -> usize {
        self.waiting.get(&caller).map_or(0, VecDeque::len)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::{CHECKS_MAX, ConcurrencyDecision, ConcurrencyLimit};
    use proptest::prelude::*;

    use ConcurrencyDecision::{Full, Replaces, Runs, Waits};

    fn never(_: &u32) -> bool {
        false
    }

    #[test]
    fn concurrency_limit_runs_queues_and_rejects_work() {
        let mut limit = ConcurrencyLimit::new(2, 1);
        assert_eq!(limit.enter('a', 1, never), (Runs(1), vec![]));
        assert_eq!(limit.enter('a', 2, never), (Runs(2), vec![]));
        assert_eq!(limit.enter('a', 3, never), (Waits, vec![]));
        assert_eq!(limit.enter('a', 4, never), (Full(4), vec![]));
        assert_eq!(limit.enter('b', 5, |one| *one == 3), (Waits, vec![3]));
        assert_eq!(limit.leave('a'), Some(('b', 5)));
        assert_eq!((limit.leave('a'), limit.leave('b')), (None, None));
        let mut one_at_least = ConcurrencyLimit::new(0, 0);
        assert_eq!(one_at_least.enter('a', 1, never).0, Runs(1));
    }

    #[test]
    fn greedy_caller_gets_no_place_that_another_caller_waits_for() {
        let mut limit = ConcurrencyLimit::new(16, 1_000);
        let runs = (0..100).filter(|task| limit.enter('a', *task, never).0 == Runs(*task)).count();
        assert_eq!(runs, 14, "an eighth stays free for others");
        assert_eq!(limit.enter('b', 200, never).0, Runs(200));
        assert_eq!(limit.enter('b', 201, never).0, Runs(201));
        assert_eq!(limit.enter('c', 300, never).0, Waits);
        assert_eq!(limit.enter('c', 301, never).0, Waits);
        // The third caller comes before 86 tasks of the first one, up to its own share.
        assert_eq!(limit.leave('a'), Some(('c', 300)));
        assert_eq!(limit.leave('a'), Some(('c', 301)));
        // Then the first one gets nothing until there is more than the reserve.
        assert_eq!((limit.leave('b'), limit.leave('b')), (None, None));
        assert_eq!(limit.leave('c'), Some(('a', 14)));
    }

    #[test]
    fn full_queue_takes_task_of_caller_below_its_share() {
        let mut limit = ConcurrencyLimit::new(1, 16);
        for task in 0..17 {
            assert!(!matches!(limit.enter('a', task, never).0, Full(_)));
        }
        assert_eq!(limit.enter('a', 17, never).0, Full(17));
        // The newest task makes room, since it has waited least.
        assert_eq!(limit.enter('b', 100, never).0, Replaces(16));
        assert_eq!(limit.enter('b', 101, never).0, Replaces(15));
        assert_eq!(limit.enter('b', 102, never).0, Full(102), "the share of the other caller");
        assert_eq!(limit.leave('a'), Some(('a', 1)), "callers take turns");
        assert_eq!(limit.leave('a'), Some(('b', 100)));
        assert_eq!(limit.leave('b'), Some(('a', 2)));
    }

    #[test]
    fn expired_tasks_of_a_caller_leave_the_queue_when_it_calls_again() {
        let mut limit = ConcurrencyLimit::new(1, 16);
        (0..5).for_each(|task| drop(limit.enter('a', task, never)));
        assert_eq!(limit.enter('a', 5, |task| *task < 3), (Waits, vec![1, 2]));
        assert_eq!(limit.leave('a'), Some(('a', 3)));
    }

    #[test]
    fn caller_loses_its_turn_when_all_its_queued_tasks_have_expired() {
        let mut limit = ConcurrencyLimit::new(1, 16);
        for (caller, task) in [('c', 0), ('a', 1), ('b', 2)] {
            limit.enter(caller, task, never);
        }
        assert_eq!(limit.enter('a', 3, |task| *task == 1), (Waits, vec![1]));
        assert_eq!((limit.leave('c'), limit.leave('b')), (Some(('b', 2)), Some(('a', 3))));
    }

    /// Returns a limit that runs task 0, and whose queue is full with the tasks 1 to 1,024 of some callers.
    fn full_queue(callers: u32) -> ConcurrencyLimit<u32, u32> {
        let mut limit = ConcurrencyLimit::new(1, 1_024);
        for task in 0..=1_024 {
            limit.enter(task % callers, task, never);
        }
        limit
    }

    #[test]
    fn rejection_checks_few_tasks_of_full_queue() {
        for callers in [1, 16, 1_024] {
            let checks = Cell::new(0);
            let is_over = |_task: &u32| {
                checks.set(checks.get() + 1);
                false
            };

            assert_eq!(full_queue(callers).enter(0, 2_000, is_over).0, Full(2_000));
            assert!(checks.get() < 16, "{} checks with {callers} callers", checks.get());
        }
    }

    #[test]
    fn repeated_arrivals_find_ended_task_anywhere_in_full_queue() {
        for callers in [1, 16, 1_024] {
            for ended in [1, 500, 1_023, 1_024] {
                let mut limit = full_queue(callers);
                let arrive = |_arrival| limit.enter(0, 2_000, |task| *task == ended).1;

                let removed: Vec<u32> = (0..1_024 / CHECKS_MAX).flat_map(arrive).collect();
                assert_eq!(removed, [ended], "{callers} callers");
                assert_eq!(limit.turns.len(), limit.waiting.len());
            }
        }
    }

    proptest! {
        #[test]
        fn concurrency_limit_holds_and_loses_no_work_for_random_arrivals(
            running_max in 1..20_usize,
            waiting_max in 0..20_usize,
            steps in proptest::collection::vec((0..4_u8, any::<bool>()), 0..200),
        ) {
            let mut limit = ConcurrencyLimit::new(running_max, waiting_max);
            let (mut running, mut waiting) = (Vec::new(), 0);
            for (number, (caller, comes)) in (0_u32..).zip(steps) {
                if comes {
                    match limit.enter(caller, number, never).0 {
                        Runs(_) => running.push(caller),
                        Waits => waiting += 1,
                        Replaces(_) | Full(_) => prop_assert_eq!(waiting, waiting_max),
                    }
                } else if !running.is_empty() {
                    let ended = running.remove(usize::from(caller) % running.len());
                    if let Some((next, _)) = limit.leave(ended) {
                        running.push(next);
                        waiting -= 1;
                    }
                }
                prop_assert!(running.len() <= running_max && waiting <= waiting_max);
                // Places stay free only for callers below their share.
                prop_assert!(waiting == 0 || running.len() + running_max / 8 >= running_max);
            }
            while let Some(ended) = running.pop() {
                if let Some((next, _)) = limit.leave(ended) {
                    running.push(next);
                    waiting -= 1;
                }
            }
            prop_assert_eq!(waiting, 0);
        }
    }
}
