//! Elections as candidates, observers and operators see them.

use macula_platform_raft::harness::until;

use super::world::{NAME, Nodes, TTL, options};
use crate::election::fence::GuardError;
use crate::election::observation::LeaderUpdate;
use crate::election::{Error, Event, Leadership, LossReason, Options};
use crate::kv::command::{Compare, Txn, TxnCondition, TxnOp};

async fn leadership(candidacy: &mut crate::election::Candidacy) -> Leadership {
    match candidacy.next().await {
        Some(Event::Elected(leadership)) => leadership,
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn second_candidate_leads_after_leader_resigns() {
    let mut nodes = Nodes::new(1, None).await;
    let (one, other) = (nodes.boot(11), nodes.boot(12));
    let mut observed = other.observe(NAME).unwrap();
    assert_eq!(observed.next().await.unwrap().leader, None);
    let mut first = one.campaign(NAME, options()).unwrap();
    let held = leadership(&mut first).await;
    let seen = observed.next().await.unwrap();
    assert_eq!(seen.leader.unwrap().token, held.token());
    assert_eq!(held.check(), Ok(held.token()));
    let mut second = other.campaign(NAME, options()).unwrap();
    // For longer than a lease.
    let early = tokio::time::timeout(TTL * 3, second.next()).await;
    assert!(early.is_err() && held.is_valid() && second.leads().is_none());
    let resigned = tokio::spawn(first.resign());
    until(|| !held.is_valid()).await;
    // A clone of the leadership remains, so another node leads only after the lease has expired.
    tokio::time::sleep(TTL / 4).await;
    assert!(second.leads().is_none() && !resigned.is_finished());
    drop(held);
    let began = macula_platform_raft::timer::now();
    let next = leadership(&mut second).await;
    assert!(macula_platform_raft::timer::now() - began < TTL / 2);
    resigned.await.unwrap();
    assert!(next.token() > seen.leader.unwrap().token);
    assert_eq!(observed.next().await.unwrap().leader, None);
    assert_eq!(observed.next().await.unwrap().leader.unwrap().token, next.token());
    // A dropped candidacy resigns, too.
    drop((second, next));
    assert_eq!(observed.next().await.unwrap().leader, None);
}

#[tokio::test(start_paused = true)]
async fn leader_resigns_on_operator_request_and_skips_next_turn() {
    let mut nodes = Nodes::new(2, None).await;
    let (one, other) = (nodes.boot(11), nodes.boot(12));
    assert_eq!(other.resign(NAME).await, Ok(None));
    let mut first = one.campaign(NAME, options()).unwrap();
    let held = leadership(&mut first).await;
    // Names may begin with one another.
    let longer = format!("{NAME}/longer");
    let mut beside = other.campaign(&longer, options()).unwrap();
    let beside = leadership(&mut beside).await;
    let page = other.list(None).await.unwrap();
    let listed: Vec<_> = page.elections.iter().map(|(name, it)| (name, it.token)).collect();
    assert_eq!(listed, [(&NAME.to_owned(), held.token()), (&longer, beside.token())]);
    assert_eq!(other.list(Some(NAME)).await.unwrap().elections.len(), 1);
    let mut second = other.campaign(NAME, options()).unwrap();
    assert_eq!(other.resign(NAME).await, Ok(Some(held.token())));
    let why = held.lost().await;
    let token = held.token();
    drop(held);
    assert_eq!(why, LossReason::Asked);
    let told = first.next().await;
    assert!(
        matches!(told, Some(Event::Deposed { why: LossReason::Asked, token: it }) if it == token)
    );
    assert!(leadership(&mut second).await.token() > token);
    assert!(beside.is_valid());
}

#[tokio::test(start_paused = true)]
async fn guarded_write_fails_after_leadership_loss() {
    let mut nodes = Nodes::new(3, None).await;
    let one = nodes.boot(11);
    let kv = nodes.world.client();
    let mut candidacy = one.campaign(NAME, options()).unwrap();
    let token = leadership(&mut candidacy).await.token();
    let guarded = kv.guarded(NAME, token);
    guarded.put("a", "1").await.unwrap();
    // A false condition is not an error of the guard.
    let holds = Compare::Absent;
    let conditions = vec![TxnCondition { key: "a".into(), holds }];
    let otherwise = vec![TxnOp::Get("a".into())];
    let done = guarded.txn(Txn { conditions, then: Vec::new(), otherwise }).await.unwrap();
    assert!(!done.held && done.found.len() == 1);
    let otherwise = vec![TxnOp::Delete("a".into())];
    let told = guarded.txn(Txn { otherwise, ..Txn::default() }).await;
    assert_eq!(told.unwrap_err(), GuardError::Otherwise);
    candidacy.step_down();
    assert!(matches!(
        candidacy.next().await,
        Some(Event::Deposed { why: LossReason::Resigned, .. })
    ));
    let next = leadership(&mut candidacy).await.token();
    let stale = guarded.put("a", "2").await.unwrap_err();
    assert!(matches!(stale, GuardError::Stale(stale) if stale.newest == Some(next)), "{stale}");
    assert!(kv.guarded(NAME, next).delete("a").await.unwrap());
    candidacy.resign().await;
    let stale = kv.guarded(NAME, next).delete("b").await.unwrap_err();
    assert_eq!(stale.to_string(), format!("token {next} is stale: there is no leader"));
}

#[tokio::test(start_paused = true)]
async fn guarded_map_refuses_all_writes_of_deposed_leader() {
    let mut nodes = Nodes::new(3, None).await;
    let one = nodes.boot(11);
    let map = nodes.world.client().map::<u32>("m/");
    let mut candidacy = one.campaign(NAME, options()).unwrap();
    let held = leadership(&mut candidacy).await;
    let guarded = map.guarded(&held);
    guarded.insert("a", &1).await.unwrap();
    let live = guarded.live().await.unwrap();
    // An entry that another client has changed is no error of the guard.
    let mut entry = live.get("a").unwrap();
    map.insert("a", &2).await.unwrap();
    assert_eq!(entry.save().await, Ok(false));
    let mut entry = guarded.get("a").await.unwrap().unwrap();
    assert_eq!(entry.save().await, Ok(true));
    let token = held.token().0;
    drop(held);
    candidacy.step_down();
    assert!(matches!(candidacy.next().await, Some(Event::Deposed { .. })));
    let newest = Some(leadership(&mut candidacy).await.token().0);
    let deposed = crate::kv::Error::Deposed { token, newest };
    *entry = 3;
    assert_eq!(entry.save().await, Err(deposed.clone()));
    assert_eq!(entry.remove().await, Err(deposed.clone()));
    assert_eq!(guarded.insert("a", &3).await, Err(deposed.clone()));
    assert_eq!(guarded.create("b", &3).await, Err(deposed.clone()));
    assert_eq!(guarded.remove("a").await, Err(deposed.clone()));
    assert_eq!(guarded.update("a", |value| *value = 3).await.unwrap_err(), deposed);
    let all = map.entries().all().await.unwrap();
    assert_eq!(all.iter().map(|entry| **entry).collect::<Vec<_>>(), [2]);
}

#[tokio::test(start_paused = true)]
async fn candidacy_skips_outdated_events() {
    let mut nodes = Nodes::new(4, None).await;
    let one = nodes.boot(11);
    let mut candidacy = one.campaign(NAME, options()).unwrap();
    let watching = candidacy.leads();
    assert_eq!(watching, None);
    tokio::time::sleep(TTL).await;
    let first = candidacy.leads().unwrap();
    // The node leads and is deposed while no caller reads its events.
    nodes.cut(11);
    tokio::time::sleep(TTL).await;
    assert_eq!(candidacy.leads(), None);
    nodes.world.mend();
    let next = leadership(&mut candidacy).await;
    assert!(next.token() > first && next.is_valid());
    // The deadline is reported even while the driver is suspended.
    nodes.nodes.get_mut(&11).unwrap().elections.gate().stop();
    let token = next.token();
    assert!(matches!(
        candidacy.next().await,
        Some(Event::Deposed { token: it, why: LossReason::Expired }) if it == token
    ));
}

#[tokio::test(start_paused = true)]
async fn campaign_rejects_invalid_name_ttl_and_excess_candidacies() {
    let mut nodes = Nodes::new(5, None).await;
    let one = nodes.boot(11);
    assert!(matches!(one.campaign("", options()), Err(Error::Name(_))));
    assert!(matches!(one.campaign("a", Options { ttl_ms: 10 }), Err(Error::Ttl(10))));
    assert!(one.observe("\n").is_err());
    let all: Vec<_> = (0..crate::election::limits::CANDIDACIES_MAX)
        .map(|number| one.campaign(&format!("e/{number}"), options()).unwrap())
        .collect();
    assert!(matches!(one.campaign("a", options()), Err(Error::TooMany(_))));
    drop(all);
    until(|| one.campaign("a", options()).is_ok()).await;
}

#[tokio::test(start_paused = true)]
async fn campaigns_of_concurrent_threads_are_all_registered() {
    const THREADS: usize = 4;
    const EACH: usize = 256;
    let mut nodes = Nodes::new(5, None).await;
    let one = nodes.boot(11);
    // The runtime does not run meanwhile, so no candidacy is removed.
    for round in 0..50 {
        let start = std::sync::Barrier::new(THREADS);
        std::thread::scope(|scope| {
            for _ in 0..THREADS {
                scope.spawn(|| {
                    start.wait();
                    (0..EACH).for_each(|_| drop(one.campaign("a", options()).unwrap()));
                });
            }
        });
        let registered = std::mem::take(&mut *one.0.candidacies.lock());
        assert_eq!(registered.len(), THREADS * EACH, "round {round}");
    }
}

#[tokio::test(start_paused = true)]
async fn observer_reports_gap_when_leaders_may_be_missed() {
    let mut nodes = Nodes::new(6, None).await;
    let (one, kv) = (nodes.boot(11), nodes.world.client());
    let mut observed = one.observe(NAME).unwrap();
    assert!(!observed.next().await.unwrap().has_gap);
    for _ in 0..2 {
        let mut candidacy = one.campaign(NAME, options()).unwrap();
        drop(leadership(&mut candidacy).await);
        candidacy.resign().await;
    }
    // Each leader is observed, and the gap between the two.
    let elected = observed.next().await.unwrap();
    let gone = observed.next().await.unwrap();
    assert!(elected.leader.is_some() && gone.leader.is_none() && !gone.has_gap);
    let mut late = one.observe(NAME).unwrap();
    late.next().await.unwrap();
    let mut candidacy = one.campaign(NAME, options()).unwrap();
    let held = leadership(&mut candidacy).await;
    let last = kv.put("other", "x").await.unwrap();
    kv.compact(last).await.unwrap();
    // A voter that has not applied the compaction still has the events.
    nodes.world.group.all_applied(nodes.world.leader().await).await;
    let seen = late.next().await.unwrap();
    assert!(seen.has_gap && seen.leader.unwrap().token == held.token());
}

#[tokio::test(start_paused = true)]
async fn next_candidate_leads_immediately_after_orderly_stop_of_leader() {
    let mut nodes = Nodes::new(6, None).await;
    let (one, other) = (nodes.boot(11), nodes.boot(12));
    let mut first = one.campaign(NAME, options()).unwrap();
    let held = leadership(&mut first).await;
    let mut second = other.campaign(NAME, options()).unwrap();
    tokio::time::sleep(TTL).await;
    let began = macula_platform_raft::timer::now();
    nodes.nodes[&11].stop.send_replace(true);
    // The holder is notified before another node can lead.
    assert!(matches!(first.next().await, Some(Event::Deposed { why: LossReason::Resigned, .. })));
    tokio::time::sleep(TTL / 4).await;
    assert!(second.leads().is_none(), "a holder had not let go");
    drop(held);
    let next = leadership(&mut second).await;
    let took = macula_platform_raft::timer::now() - began;
    assert!(took < TTL / 2, "nobody led for {took:?}");
    // The candidacy goes on when something looks after it again, and waits for its turn.
    let again = one.clone();
    let (_stop, stopping) = tokio::sync::watch::channel(false);
    nodes
        .nodes
        .get_mut(&11)
        .unwrap()
        .tasks
        .spawn(async move { again.run_candidacies(stopping).await });
    drop((second, next));
    assert!(leadership(&mut first).await.is_valid());
}

#[tokio::test(start_paused = true)]
async fn observation_continues_after_revision_or_reports_gap() {
    let mut nodes = Nodes::new(1, None).await;
    let (elections, kv) = (nodes.boot(11), nodes.world.client());
    let mut observation = elections.observe(NAME).unwrap();
    let first = observation.next().await.unwrap().revision;
    let other = kv.put("other", "1").await.unwrap();
    assert_eq!(observation.next_update().await, Ok(LeaderUpdate::Progress(other)));
    kv.compact(other).await.unwrap();
    let mut candidacy = elections.campaign(NAME, options()).unwrap();
    let token = leadership(&mut candidacy).await.token();
    candidacy.resign().await;

    let mut resumed = elections.observe(NAME).unwrap().after(other);
    let seen = resumed.next().await.unwrap();
    assert_eq!((seen.leader.map(|leader| leader.token), seen.has_gap), (Some(token), false));
    assert_eq!(resumed.next().await.unwrap().leader, None);
    let late = elections.observe(NAME).unwrap().after(first).next().await.unwrap();
    assert_eq!((late.leader, late.has_gap), (None, true));
}
