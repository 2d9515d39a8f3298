//! Followers and labels in simulated clusters: under all kinds of fault, and beside hosts without labels.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::random::SeededRng;
use macula_core::wire;
use parking_lot::Mutex;
use test_needs::needs;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::account::{Account, AccountOp, Accounts, KIND, LogEnd, address, call, request};
use crate::bug::EntityDefect;
use crate::harness::{ClusterSetup, HostProgram, SimulatedCluster, millis, pick};
use crate::record::{EntityRecord, encode};
use crate::{
    Config, EntityAddress, EntityBehavior, EntityInstance, EntityPage, EntityRepair, EntityRuntime,
    Error, LabelValue,
};

const IDS: [&str; 4] = ["a", "b", "c", "d"];

type ViewCluster = SimulatedCluster<ViewProgram>;

#[derive(Default)]
struct ViewProgram {
    /// True if hosts that start have no labels.
    is_old: bool,
}

/// Accounts with the length of their log as a label.
#[derive(Debug)]
struct LabelledAccounts(Accounts);

impl HostProgram for ViewProgram {
    fn kinds(&self, runtime: &EntityRuntime) -> Vec<(&'static str, Box<dyn EntityBehavior>)> {
        let accounts = Accounts { runtime: runtime.clone(), probe: Arc::default() };
        vec![(
            KIND,
            if self.is_old { Box::new(accounts) } else { Box::new(LabelledAccounts(accounts)) },
        )]
    }
}

impl EntityBehavior for LabelledAccounts {
    fn instantiate(&self) -> Box<dyn EntityInstance> {
        self.0.instantiate()
    }

    fn label_names(&self) -> BTreeSet<String> {
        ["len".to_owned()].into()
    }

    fn labels(&self, _: &EntityAddress, state: &[u8]) -> Result<Vec<(&str, LabelValue)>, Error> {
        Ok(vec![("len", wire::decode::<Account>(state).unwrap().log.len().into())])
    }
}

async fn find(cluster: &ViewCluster) -> Result<EntityPage, Error> {
    cluster.caller.find(KIND.to_owned(), "len".to_owned()).max(1_000).await
}

/// Waits for a list that is not partial.
async fn complete(cluster: &ViewCluster) -> Vec<String> {
    for _ in 0..600 {
        match find(cluster).await {
            Ok(page) if !page.is_partial => return page.ids,
            _ => sleep(Duration::from_millis(200)).await,
        }
    }
    panic!("the list stays partial in the world {}", cluster.setup.seed)
}

/// Checks that the rows of the labels are exactly those of the states.
async fn check_labels(cluster: &ViewCluster) -> Result<(), String> {
    let rows = cluster.rows().await.unwrap();
    let needed = rows.iter().filter_map(|(key, state)| {
        let id = key.strip_prefix("state/account/")?;
        let len = wire::decode::<Account>(state).unwrap().log.len();
        Some(format!("label/account/len/i8{len:031x}\t{id}"))
    });
    let found = BTreeSet::from_iter(rows.keys().filter(|key| key.starts_with("label/")).cloned());
    let wrong = &found ^ &needed.collect();
    if wrong.is_empty() { Ok(()) } else { Err(format!("wrong labels: {wrong:?}")) }
}

/// Removes the labels from all records, as the commits of a release without labels do.
fn drop_labels_of_records(cluster: &ViewCluster) {
    let mut rows = cluster.memory.rows.lock();
    for (_, row) in rows.iter_mut().filter(|(key, _)| key.starts_with("state/")) {
        let mut record: EntityRecord = wire::decode(row).unwrap();
        record.labels.clear();
        *row = encode(&record);
    }
}

async fn strike_host(cluster: &mut ViewCluster, rng: &mut SeededRng, tasks: &mut JoinSet<()>) {
    let victim = pick(rng, cluster.hosts.keys().copied());
    match rng.gen_range(4) {
        0 | 1 => cluster.kill(victim),
        2 => cluster.stop(victim).await,
        _ => {
            let (runtime, to) = (cluster.caller.clone(), pick(rng, ["kv", "memory"]));
            return drop(tasks.spawn(async move { drop(runtime.copy_to(to, true).await) }));
        }
    }
    cluster.probe.is_old = rng.gen_bool(0.5);
    if cluster.probe.is_old {
        drop_labels_of_records(cluster);
    }
    cluster.add_host().await;
}

async fn run(seed: u64, bug: Option<EntityDefect>) -> Result<(), String> {
    let setup = ClusterSetup { seed, bug, is_embedded: seed % 2 == 1, ..ClusterSetup::default() };
    let (mut cluster, mut rng) = (ViewCluster::start(2, setup).await, SeededRng::from_seed(seed));
    let [mut followers, mut writers, mut tasks] = [(); 3].map(|()| JoinSet::new());
    let replies = IDS.map(|id| {
        let (caller, mut rng) = (cluster.caller.clone(), rng.split());
        let mut follower = caller.follow(address(id), &request(id, &AccountOp::Read).message);
        let replies = Arc::new(Mutex::new(Vec::<LogEnd>::new()));
        let seen = Arc::clone(&replies);
        followers.spawn(async move {
            while let Ok(reply) = follower.next_reply(Duration::MAX).await {
                seen.lock().push(wire::decode(&reply).unwrap());
            }
        });
        writers.spawn(async move {
            for token in 0..1_000 {
                drop(call(&caller, id, AccountOp::Append(token)).await);
                sleep(millis(&mut rng, 800)).await;
            }
        });
        (id, replies)
    });
    for _ in 0..20 {
        sleep(millis(&mut rng, 1_200)).await;
        if cluster.strike(&mut rng, &mut tasks).await {
            strike_host(&mut cluster, &mut rng, &mut tasks).await;
        }
    }
    drop(writers);
    cluster.heal().await;
    while tasks.join_next().await.is_some() {}
    sleep(Duration::from_secs(25)).await;
    for is_healed in [false, true] {
        for (id, replies) in &replies {
            if is_healed {
                call(&cluster.caller, id, AccountOp::Append(0)).await.unwrap();
                sleep(Duration::from_millis(500)).await;
            }
            let state = cluster.caller.stored(&address(id)).await.unwrap().and_then(|it| it.state);
            let log = state.map(|it| wire::decode::<Account>(&it).unwrap().log).unwrap_or_default();
            let seen = replies.lock();
            if !seen.is_sorted_by(|a, b| a.0 < b.0)
                || seen.last().map(|last| last.0) != Some(log.len())
                || seen.iter().any(|(len, last)| log[..*len].last() != last.as_ref())
            {
                return Err(format!("the follower of {id} has seen {seen:?} of {log:?}"));
            }
        }
    }
    cluster.probe.is_old = false;
    for host in Vec::from_iter(cluster.hosts.keys().copied()) {
        cluster.add_host().await;
        cluster.stop(host).await;
    }
    complete(&cluster).await;
    check_labels(&cluster).await
}

fn world(seed: u64, bug: Option<EntityDefect>) -> Result<(), String> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(Box::pin(run(seed, bug))).map_err(|why| format!("seed {seed}: {why}"))
}

#[needs(MACULA_SLOW)]
#[test]
fn followers_and_labels_are_right_under_faults() {
    macula_core::sim::seeds(4).for_each(|seed| world(seed, None).unwrap());
}

#[needs(MACULA_SLOW)]
#[test]
fn view_worlds_detect_missing_notice_and_orphaned_label() {
    for (bug, text) in
        [(EntityDefect::ForgetsFollowers, "follower"), (EntityDefect::TrustsLabelRows, "labels")]
    {
        let found = (0..30).find_map(|seed| world(2 * seed, Some(bug)).err());
        assert!(found.as_ref().is_some_and(|why| why.contains(text)), "{bug:?}: {found:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn thousands_of_followers_starve_no_call_and_delay_no_drain() {
    let config = Config { calls_max: 400, ..Config::default() };
    let mut cluster =
        ViewCluster::start(1, ClusterSetup { config, ..ClusterSetup::default() }).await;
    let (caller, commits) = (cluster.caller.clone(), cluster.rates.lock().commits);
    let follow = |number: u32| {
        let mut read =
            request(&(number % 40).to_string(), &AccountOp::Slow(20, AccountOp::Read.into()));
        read.message.name = (number % 800).to_string();
        caller.follow(read.to, &read.message)
    };
    // Without the placement, the first read would fail.
    caller.0.directory.subscribe().wait_for(Result::is_ok).await.unwrap();
    let mut followers: Vec<_> = (0..4_000).map(follow).collect();
    for follower in &mut followers {
        follower.next_reply(Duration::ZERO).await.unwrap();
    }
    assert_eq!(cluster.rates.lock().commits, commits);
    let (new, began) = (cluster.add_host().await, TokioClock.now());
    sleep(Duration::from_millis(200)).await;
    cluster.drain(new - 1).await;
    call(&caller, "0", AccountOp::Append(1)).await.unwrap();
    followers[0].next_reply(Duration::MAX).await.unwrap();
    assert!(TokioClock.now() - began < Duration::from_secs(3));
    drop(followers);
    assert!(!format!("{:?}", caller.0.followed).contains(KIND));
}

#[tokio::test(start_paused = true)]
async fn follower_finds_a_change_whose_notice_is_lost() {
    let setup =
        ClusterSetup { bug: Some(EntityDefect::ForgetsFollowers), ..ClusterSetup::default() };
    let cluster = ViewCluster::start(1, setup).await;
    let mut follower = cluster.caller.follow(address("a"), &request("a", &AccountOp::Read).message);
    follower.next_reply(Duration::MAX).await.unwrap();
    call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap();
    timeout(Duration::from_secs(16), follower.next_reply(Duration::MAX)).await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn labels_heal_after_repairs_without_a_host_and_after_a_copy_that_lacks_them() {
    let mut cluster = ViewCluster::of(0).await;
    let host = cluster.add_host().await;
    for id in 0..300 {
        call(&cluster.caller, &id.to_string(), AccountOp::Append(1)).await.unwrap();
    }
    call(&cluster.caller, "0", AccountOp::Expire { delay_ms: 1 }).await.unwrap();
    sleep(Duration::from_millis(100)).await;
    assert_eq!(complete(&cluster).await.len(), 299);
    cluster.stop(host).await;
    let replace = EntityRepair::ReplaceState(encode(&Account::default()));
    for (id, repair) in [("1", EntityRepair::Delete), ("2", replace)] {
        cluster.caller.repair(&address(id), repair).await.unwrap();
    }
    assert_eq!(find(&cluster).await.map(|page| (page.ids.len(), page.is_partial)), Ok((297, true)));
    cluster.memory.rows.lock().retain(|key, _| !key.contains("\t9"));
    cluster.memory.rows.lock().insert("state/account/!".to_owned(), "damaged".into());
    let host = cluster.add_host().await;
    sleep(Duration::from_secs(5)).await;
    assert_eq!(find(&cluster).await.map(|page| (page.ids.len(), page.is_partial)), Ok((298, true)));
    assert_eq!(cluster.hosts[&host].runtime.local_kinds()[0].active, 0);
    cluster.caller.repair(&address("!"), EntityRepair::Delete).await.unwrap();
    complete(&cluster).await;
    check_labels(&cluster).await.unwrap();

    cluster.rates.lock().rows_read = 0;
    let page = cluster.caller.find(KIND.to_owned(), "len".to_owned()).equals(0).await.unwrap();
    assert_eq!((page.ids, cluster.rates.lock().rows_read), (vec!["2".to_owned()], 2));
}
