//! Random drains, orderly stops, crashes, pauses and failing members: every job is handled, and a
//! lasting subscription gets each message or a gap notice.
//!
//! `MACULA_SEED=N cargo test -p macula-infra-pubsub proto::tests::deploys -- --include-ignored` replays one seed.

use std::collections::{BTreeMap, BTreeSet};

use macula_core::random::SeededRng;
use macula_core::sim::{Address, Faults};

use super::super::PubSubDefect;
use super::super::ids::SubId;
use super::super::message::DeliveryFailure;
use super::directed::known;
use super::world::{World, ms};
use crate::message::{DropReason, PublishOptions};

const PUBLISHER: Address = Address(0);

/// Node with a member and the lasting subscription. Its process never ends.
const LASTING: Address = Address(1);

struct Deploy {
    world: World,
    entropy: SeededRng,
    members: BTreeMap<Address, SubId>,
    /// Sequence numbers of the jobs that former members have handled.
    handled: BTreeSet<u64>,
    jobs: u64,
}

impl Deploy {
    fn join(&mut self, at: Address) {
        let id = self.world.subscribe(at, "jobs", Some("workers"), 64);
        self.members.insert(at, id);
    }

    fn leave(&mut self, at: Address) {
        let seen = self.world.unsubscribe(at, self.members[&at]);
        self.handled.extend(seen.iter().map(|message| message.sequence));
    }

    /// Publishes jobs, while the members handle some.
    fn work(&mut self, rounds: usize) {
        for _ in 0..rounds {
            for _ in 0..self.entropy.gen_range(4) {
                assert!(self.world.publish(PUBLISHER, "jobs", PublishOptions::at_least_once()));
                self.jobs += 1;
            }
            self.world.idle(ms(20));
            for at in self.world.sim.addresses() {
                self.world.read(at, usize::try_from(self.entropy.gen_range(2)).unwrap());
            }
        }
    }

    fn fault(&mut self) {
        let at = Address(u32::try_from(self.entropy.gen_range(4)).unwrap());
        match self.entropy.gen_range(7) {
            0 => {
                self.world.set_draining(at, true);
                self.work(10);
                self.world.set_draining(at, false);
            }
            1 => {
                self.leave(at);
                self.work(5);
                self.join(at);
            }
            2 => {
                let id = self.members[&at];
                self.world.with_sub(at, id, |sub| sub.failure = Some(DeliveryFailure::Failed(50)));
                self.work(5);
                self.world.with_sub(at, id, |sub| sub.failure = None);
            }
            3 if at != PUBLISHER => self.world.restart(at, false),
            4 if at > LASTING => {
                if self.entropy.gen_bool(0.5) {
                    self.world.set_draining(at, true);
                    self.work(5);
                }
                self.world.sim.crash(at);
                self.leave(at);
                self.world.restart(at, true);
                self.join(at);
            }
            _ if at == PUBLISHER => {}
            _ => {
                self.world.pause(at);
                self.work(10);
                self.world.resume(at);
            }
        }
    }
}

fn run(seed: u64, bug: Option<PubSubDefect>) -> Result<(), String> {
    let faults = Faults { loss: 0.02, duplication: 0.02, delay_max: ms(10), ..Faults::NONE };
    let (world, entropy) = (World::new(seed, 4, faults), SeededRng::from_seed(seed));
    let mut deploy =
        Deploy { world, entropy, members: <_>::default(), handled: <_>::default(), jobs: 0 };
    if let Some(bug) = bug {
        deploy.world.inject(bug);
    }
    (0..4).for_each(|number| deploy.join(Address(number)));
    let lasting = deploy.world.subscribe(LASTING, "jobs", None, 8_192);
    known(&mut deploy.world, PUBLISHER, "jobs", 2);
    for _ in 0..30 {
        deploy.work(10);
        deploy.fault();
    }
    deploy.world.sim.set_faults(Faults::NONE);
    deploy.world.run(ms(40_000));
    (0..4).for_each(|number| deploy.leave(Address(number)));
    let Deploy { world, handled, jobs, .. } = deploy;
    let report = world.report(PUBLISHER);
    let is_lost = |reason| matches!(reason, &DropReason::NodeLost | &DropReason::NodeGone);
    if report.pending() > 0 || !report.dropped.keys().all(is_lost) {
        return Err(format!("seed {seed}: deliveries have failed: {report:?}"));
    }
    if u64::try_from(handled.len()).unwrap() != jobs {
        return Err(format!("seed {seed}: {} of {jobs} jobs were handled", handled.len()));
    }
    let (seen, gaps) = world.with_sub(LASTING, lasting, |sub| (sub.seen.len(), sub.gaps));
    if u64::try_from(seen).unwrap() + gaps < jobs {
        return Err(format!(
            "seed {seed}: {seen} of {jobs} messages arrived, with {gaps} in notices"
        ));
    }
    Ok(())
}

#[test]
fn every_job_is_handled_and_every_gap_is_reported_during_deploys() {
    for seed in macula_core::sim::seeds(6) {
        run(seed, None).unwrap();
    }
}

fn first_failure(bug: PubSubDefect) -> String {
    (0..20).find_map(|seed| run(seed, Some(bug)).err()).unwrap()
}

#[test]
fn simulation_detects_acknowledgement_of_unread_job() {
    let failure = first_failure(PubSubDefect::AcknowledgesUnread);
    assert!(failure.ends_with("jobs were handled"), "{failure}");
}
