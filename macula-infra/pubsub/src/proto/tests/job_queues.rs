//! Waiting jobs, and the windows of the members that get them.

use std::sync::Arc;

use macula_core::clock::{Clock as _, TokioClock};

use super::super::flow::{JobAttempts, QueuedDelivery};
use super::super::ids::TopicId;
use super::super::jobs::{MemberLoads, WaitingJobs};
use super::scripted::{FEED, for_workers, peer, stored};
use super::world::ms;

fn job(sequence: u64, len: usize) -> QueuedDelivery {
    QueuedDelivery::new(Arc::new(stored("feed", sequence, len)), for_workers())
}

fn load(loads: &MemberLoads, members: u32, job: &QueuedDelivery) -> (u64, bool) {
    loads.load(peer(1), &"workers".into(), members, job)
}

/// Assigns jobs to a node while it has capacity, and returns their number.
fn fill(loads: &mut MemberLoads, members: u32) -> usize {
    let assign = |sequence: &u64| {
        let mut job = job(*sequence, 0);
        let (_, is_free) = load(loads, members, &job);
        if is_free {
            loads.assign(TokioClock.now(), peer(1), &mut job);
        }
        is_free
    };
    (0..20).take_while(assign).count()
}

#[test]
fn waiting_jobs_of_topic_have_capacity_below_either_limit() {
    for (count, len) in [(8_192, 0), (16, (1 << 20) - job(1, 0).len())] {
        let (mut jobs, job, now) = (WaitingJobs::default(), job(1, len), TokioClock.now());
        (1..count).for_each(|_| jobs.delay(job.clone(), now + ms(1)));
        jobs.push(job);
        assert_eq!((jobs.count(), jobs.has_capacity(FEED)), (count, false));
        assert!(jobs.has_capacity(TopicId(2)));
        let queues = jobs.due_queues(now);
        jobs.pop(&queues[0]).unwrap();
        assert_eq!((jobs.count(), jobs.has_capacity(FEED)), (count - 1, true));
    }
}

#[test]
fn waiting_jobs_keep_those_that_are_not_taken() {
    let (mut jobs, now) = (WaitingJobs::default(), TokioClock.now());
    for sequence in [4, 3] {
        jobs.push(job(sequence, 0));
    }
    for sequence in [2, 1] {
        jobs.delay(job(sequence, 0), now + ms(sequence));
    }
    assert_eq!(jobs.take_if(|job| job.run.stored.sequence % 2 == 1).len(), 2);
    assert_eq!((jobs.has(FEED), jobs.next_due()), (true, Some(now + ms(2))));
    let queues = jobs.due_queues(now + ms(2));
    let left = [(); 3].map(|()| jobs.pop(&queues[0]).map(|job| job.run.stored.sequence));
    assert_eq!((left, jobs.has(FEED)), ([Some(2), Some(4), None], false));
}

#[test]
fn member_window_begins_with_two_jobs_for_each_member() {
    let mut loads = MemberLoads::default();
    assert_eq!(fill(&mut loads, 3), 6);
    assert_eq!(load(&loads, 4, &job(1, 0)), (1_500, true));
}

#[test]
fn member_window_grows_with_quick_receipts_and_shrinks_with_others() {
    for (last, window) in [(Some(499), 5), (Some(500), 3), (None, 3)] {
        let (mut loads, mut job, now) = (MemberLoads::default(), job(1, 0), TokioClock.now());
        for handled_after in [Some(0), Some(0), last] {
            loads.assign(now, peer(1), &mut job);
            let handled_at = handled_after.map(|after| now + ms(after));
            assert_eq!(loads.release(&mut job, handled_at), Some(peer(1)));
        }
        assert_eq!(fill(&mut loads, 1), window, "{last:?}");
    }
}

#[test]
fn member_gets_one_job_at_a_time_that_four_members_were_lost_with() {
    let [usual, mut suspect] = [3, 4].map(|moves| {
        let attempts = Some(Box::new(JobAttempts { moves, ..<_>::default() }));
        QueuedDelivery { attempts, ..job(1, 0) }
    });
    let mut loads = MemberLoads::default();
    loads.assign(TokioClock.now(), peer(1), &mut suspect);
    loads.forget_idle();
    assert_eq!(load(&loads, 1, &usual), (1_000, true));
    assert_eq!(load(&loads, 1, &suspect), (1_000, false));
    loads.release(&mut suspect, None);
    assert_eq!(load(&loads, 1, &suspect), (0, true));
    loads.forget_idle();
    assert_eq!(loads.len(), 0);
}
