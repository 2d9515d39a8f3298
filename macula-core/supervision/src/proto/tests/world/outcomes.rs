//! Checks at the end of a run: recovery, the siblings of one more failure, and the stop.

use crate::exit::ExitReason;
use crate::machine::Machine as _;
use crate::policy::{Restart, Strategy};
use crate::proto::{ChildKey, Input, Request};

use super::{Alive, World, pick};

impl World {
    /// Everything goes well for so long that nothing is left to happen.
    pub(in crate::proto::tests) fn settle(&mut self) {
        for _ in 0..2000 {
            if !self.births.is_empty() {
                self.bear(0, 0);
            } else if let Some((&key, _)) = self.alive.iter().find(|(_, alive)| alive.called) {
                self.exit(key, ExitReason::Shutdown);
            } else if self.timers_matter() {
                self.next_deadline();
            } else {
                return;
            }
        }
        panic!("no rest: {:?}", self.plan);
    }

    /// Returns `true` if a deadline is set for anything but the next probe of a healthy child.
    fn timers_matter(&self) -> bool {
        self.plan.wave.is_some()
            || self.plan.children.values().any(|child| {
                use crate::proto::timer::ChildDeadline;
                child.own_stop.is_some()
                    || child.timer.is_some_and(|(_, due)| due != ChildDeadline::Probe)
            })
    }

    /// After the faults: everyone is up who should be.
    pub(in crate::proto::tests) fn heal(&mut self) {
        for alive in self.alive.values_mut() {
            alive.hung = false;
        }
        self.settle();
        if self.ending {
            return;
        }
        assert!(self.plan.group.is_none(), "a group never ends: {:?}", self.plan.group);
        assert!(self.plan.deferred.is_empty(), "never decided: {:?}", self.plan.deferred);
        assert!(self.open.is_empty(), "never answered: {:?}", self.open);
        for (key, child) in &self.plan.children {
            let wanted = child.policy.restart == Restart::Permanent && !self.excused.contains(key);
            assert!(!wanted || child.is_up(), "{key:?} is lost: {child:?}");
        }
    }

    /// Fails a running child. Exactly the siblings that the strategy selects restart or leave.
    pub(in crate::proto::tests) fn fail_one(&mut self, whom: u8) {
        let permanent = |key: &&ChildKey| {
            self.plan
                .children
                .get(key)
                .is_some_and(|c| c.policy.restart == Restart::Permanent && c.payload == Some(0))
        };
        let Some(failed) = pick(self.alive.keys().filter(permanent), whom) else { return };
        let strategy = self.plan.flags.strategy;
        let rank =
            |world: &Self, key: &ChildKey| world.plan.children.get(key).map(|child| child.rank);
        let before: Vec<(ChildKey, u64, bool)> = self
            .alive
            .iter()
            .map(|(key, alive)| {
                let taken = match strategy {
                    Strategy::OneForOne => *key == failed,
                    Strategy::OneForAll => true,
                    Strategy::RestForOne => rank(self, key) >= rank(self, &failed),
                };
                (*key, alive.incarnation, taken)
            })
            .collect();
        self.exit(failed, ExitReason::panic("x", None));
        self.settle();
        for (key, incarnation, taken) in before {
            let same = self.alive.get(&key).is_some_and(|alive| alive.incarnation == incarnation);
            assert_eq!(same, !taken, "{strategy:?}: {failed:?} failed, and {key:?}");
        }
    }

    /// Stops the supervisor; every child whose bit is set in `stubborn` outlives its kill.
    pub(in crate::proto::tests) fn stop(&mut self, stubborn: u8) {
        if !self.plan.has_ended() {
            self.tell(Input::Stop(ExitReason::Shutdown));
        }
        let refuses = |key: ChildKey| stubborn >> (key.0 % 8) & 1 == 1;
        for _ in 0..2000 {
            let birth = self.births.keys().copied().find(|&key| !refuses(key));
            let called =
                |(&key, alive): (&ChildKey, &Alive)| (alive.called && !refuses(key)).then_some(key);
            if self.finished {
                break;
            } else if let Some(key) = birth {
                let at = self.births.keys().position(|&other| other == key).unwrap();
                self.bear(u8::try_from(at).unwrap(), u8::from(key.0 % 2 == 0));
            } else if let Some(key) = self.alive.iter().find_map(called) {
                self.exit(key, ExitReason::Shutdown);
            } else {
                assert!(self.plan.poll_timeout().is_some(), "stuck for ever: {:?}", self.plan);
                self.next_deadline();
            }
        }
        assert!(self.finished && self.plan.has_ended(), "no end: {:?}", self.plan);
        self.request(Request::Count);
    }
}
