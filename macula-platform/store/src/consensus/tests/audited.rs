//! Changes of the cluster and resignations, as the audit of a voter gets them.

use std::sync::Arc;
use std::time::Duration;

use macula_core::audit::{ChangeRecorder, RequestOrigin, RequestedChange};
use macula_platform_raft::harness::until;
use macula_platform_storage::harness::{ReportedChanges, node};

use super::{ClusterRole, Config, Realm};
use crate::election::{Event, Options};

#[tokio::test(start_paused = true)]
async fn cluster_changes_and_resignations_are_reported_with_requester_and_outcome() {
    let realm = Realm::default();
    let founder = realm.start(1, &Config::default(), false).await;
    let reported = Arc::new(ReportedChanges::default());
    founder.consensus.report_changes_to(Arc::clone(&reported) as Arc<dyn ChangeRecorder>);
    let client = realm.start(2, &Config::default(), true).await;
    let voter = Config { role: ClusterRole::Voter, ..Config::default() };
    let second = realm.start(3, &voter, true).await;

    let operator = client.consensus.kv.operator();
    // Node 2 has no member that could vote.
    operator.add_voter(node(2)).await.unwrap_err();
    operator.add_voter(node(3)).await.unwrap();
    operator.remove(node(3)).await.unwrap();
    let elections = &client.consensus.elections;
    let mut candidacy = elections.campaign("a", Options::default()).unwrap();
    assert!(matches!(candidacy.next().await, Some(Event::Elected(_))));
    founder.consensus.elections.resign("a").await.unwrap().unwrap();
    founder.consensus.kv.put("b", "data is no change").await.unwrap();

    let seen: Vec<_> = reported
        .0
        .lock()
        .iter()
        .map(|change| {
            let RequestedChange { origin, action, name, refusal } = change.clone();
            (origin, action, name, refusal.is_none())
        })
        .collect();
    let by = |number| RequestOrigin::Node(node(number));
    let expected = [
        (by(2), "raft_add_voter", node(2).to_string(), false),
        (by(2), "raft_add_voter", node(3).to_string(), true),
        (by(2), "raft_remove", node(3).to_string(), true),
        (by(1), "election_resign", "a".to_owned(), true),
    ];
    assert_eq!(seen, expected);
    drop(candidacy);
    for node in [client, second, founder] {
        node.root.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn change_is_reported_although_its_requester_stops_waiting() {
    let realm = Realm::default();
    let founder = realm.start(1, &Config::default(), false).await;
    let reported = Arc::new(ReportedChanges::default());
    founder.consensus.report_changes_to(Arc::clone(&reported) as Arc<dyn ChangeRecorder>);
    let second =
        realm.start(3, &Config { role: ClusterRole::Voter, ..Config::default() }, true).await;
    let (operator, leader) = (
        second.consensus.kv.operator(),
        founder.consensus.kv.operator().status(None).await.unwrap(),
    );
    // The request takes a millisecond, and the change longer.
    tokio::time::timeout(Duration::from_millis(2), operator.join(leader.member, false))
        .await
        .unwrap_err();
    until(|| !reported.0.lock().is_empty()).await;
    let RequestedChange { origin, action, refusal, .. } = reported.0.lock()[0].clone();
    assert_eq!((origin, action, refusal), (RequestOrigin::Node(node(3)), "raft_add_voter", None));
    second.root.stop().await;
    founder.root.stop().await;
}
