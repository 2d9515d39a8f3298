//! Fair shares of a limited capacity.
//!
//! A user may always have an eighth of the capacity, as far as that much is free. Users above their
//! share get more only if an eighth stays free for the others. So no user can shut out another one,
//! and released capacity goes to the users below their share first.

use std::collections::BTreeMap;

/// Number of shares. Each user may always have one of them.
pub const SHARES: usize = 8;

/// Use of a limited capacity by each user.
#[derive(Debug)]
pub struct FairShares<U> {
    max: usize,
    used: usize,
    /// Users that have something.
    users: BTreeMap<U, usize>,
}

impl<U: Ord + Copy> FairShares<U> {
    /// Creates the shares of an unused capacity.
    #[must_use]
    pub const fn new(max: usize) -> Self {
        Self { max, used: 0, users: BTreeMap::new() }
    }

    /// Returns how much a user has.
    #[must_use]
    pub fn used_by(&self, user: U) -> usize {
        self.users.get(&user).copied().unwrap_or(0)
    }

    /// Returns true if a user stays within its share with `count` more. Its first use may exceed the
    /// share.
    #[must_use]
    pub fn is_fair(&self, user: U, count: usize) -> bool {
        let before = self.used_by(user);
        before == 0 || before.saturating_add(count) <= self.max / SHARES
    }

    /// Returns true if a user may have `count` more.
    #[must_use]
    pub fn has_capacity(&self, user: U, count: usize) -> bool {
        let reserve = if self.is_fair(user, count) { 0 } else { self.max / SHARES };
        self.used.saturating_add(count).saturating_add(reserve) <= self.max
    }

    /// Returns true if no user has any capacity.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.used >= self.max
    }

    /// Takes capacity for a user. Returns false if there is none for it.
    pub fn take(&mut self, user: U, count: usize) -> bool {
        let has_capacity = self.has_capacity(user, count);
        if has_capacity && count > 0 {
            self.used += count;
            *self.users.entry(user).or_default() += count;
        }
        has_capacity
    }

    /// Releases capacity that a user has.
    pub fn release(&mut self, user: U, count: usize) {
        let before = self.used_by(user);
        let count = count.min(before);
        self.used -= count;
        if count == before {
            self.users.remove(&user);
        } else {
            self.users.insert(user, before - count);
        }
    }

    /// Returns how much is in use.
    #[must_use]
    pub const fn used(&self) -> usize {
        self.used
    }
}

#[cfg(test)]
mod tests {
    use super::FairShares;
    use proptest::prelude::*;

    #[test]
    fn single_user_leaves_an_eighth_for_others() {
        let mut shares = FairShares::new(80);
        assert_eq!((0..100).filter(|_| shares.take('a', 1)).count(), 70);
        assert!((0..10).all(|_| shares.take('b', 1)), "the others get their share at once");
        assert!(!shares.take('c', 1));
        // What the greedy user releases goes to the others.
        shares.release('a', 1);
        assert!(!shares.take('a', 1) && shares.take('c', 1));
    }

    #[test]
    fn small_capacity_has_no_reserve() {
        let mut shares = FairShares::new(2);
        assert!(shares.take('a', 1) && shares.take('a', 1) && !shares.take('b', 1));
        assert!(shares.is_full());
        shares.release('a', 1);
        assert!(!shares.is_full() && shares.take('b', 1));
    }

    #[test]
    fn first_use_may_exceed_share() {
        let mut shares = FairShares::new(80);
        assert!(!shares.take('a', 81) && shares.take('a', 40) && !shares.take('a', 31));
        assert!(shares.take('b', 40) && !shares.take('c', 1));
        assert_eq!((shares.used_by('a'), shares.used_by('c')), (40, 0));
    }

    proptest! {
        /// However greedy some users are, another one is served once they have released what they had.
        #[test]
        fn waiting_user_is_served_although_greedy_users_always_want_more(
            max in 64..200_usize,
            steps in prop::collection::vec((1..4_u8, 1..5_usize, any::<bool>()), 0..300),
        ) {
            let mut shares = FairShares::new(max);
            let mut held = Vec::new();
            for (user, count, releases) in steps {
                if releases && let Some((user, count)) = held.pop() {
                    shares.release(user, count);
                } else if shares.take(user, count) {
                    held.push((user, count));
                }
                let sum: usize = held.iter().map(|(_, count)| count).sum();
                prop_assert!(shares.used() == sum && sum <= max);
            }
            if !shares.take(9, 1) {
                for (user, count) in held {
                    shares.release(user, count);
                    shares.take(user, count);
                }
                prop_assert!(shares.take(9, 1), "{shares:?}");
            }
        }
    }
}
