//! A member in a tree, with its files in a folder.

use std::sync::Arc;

use bytes::Bytes;
use macula_core::counters::Counters;
use macula_core::supervision::{Handle, RunningTree, Supervisor, TreeOptions};
use macula_platform_storage::harness::Files;
use macula_platform_storage::media::{Folder, StoreError};

use super::{LOG, Sum, node, open};
use crate::actor::{RaftMsg, RaftNodeStatus, RaftSlot, worker};
use crate::bootstrap::RaftCounters;
use crate::harness::{From, Lane, Wires};
use crate::timer::Ticking;
use crate::{Config, ConsensusNode, ConsensusNodeParts};

/// A bound for the worst machine.
const WITHIN: std::time::Duration = std::time::Duration::from_secs(60);

async fn started(files: &Files) -> (RunningTree, RaftSlot<Sum>, Handle<RaftMsg>) {
    let parts = ConsensusNodeParts {
        medium: Arc::new(Folder(files.0.clone())),
        node: node(),
        new_life: 1,
        call: Arc::new(From(Arc::<Wires>::default(), node(), Lane::Raft)),
        seed: 1,
        config: Config::default(),
        timer: Arc::new(Ticking),
    };
    let (worker, group) =
        worker::<Sum>(parts, true, RaftCounters::new(Counters::in_memory(), 1)).unwrap();
    let (spec, handle) = worker.split();
    let minute = std::time::Duration::from_secs(60);
    let root = Supervisor::new("root").unwrap().intensity(10, minute).child(spec);
    (root.start(TreeOptions::default()).await.unwrap(), group, handle)
}

/// Waits until there is a member that leads, other than one before.
async fn leading(
    group: &RaftSlot<Sum>,
    not: Option<&Arc<ConsensusNode<Sum>>>,
) -> Arc<ConsensusNode<Sum>> {
    let leads = async {
        loop {
            if let Some(member) = group.member()
                && not.is_none_or(|not| !Arc::ptr_eq(&member, not))
                && member.read_index().await.is_ok()
            {
                return member;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(WITHIN, leads).await.expect("no member leads")
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_entries_survive_actor_and_process_restarts() {
    let files = Files::new("outlives");
    let (root, group, handle) = started(&files).await;
    let mut member = leading(&group, None).await;
    let id = member.id();
    for kills in 1..=3_u64 {
        let (_, sum) = member.propose(Bytes::from_static(b"12345")).await.unwrap();
        assert_eq!(sum.as_ref(), (5 * kills).to_be_bytes());
        handle.actor_ref().unwrap().kill();
        member = leading(&group, Some(&member)).await;
        assert_eq!((member.id(), member.state().0), (id, 5 * kills));
    }
    drop(member);
    root.stop().await;
    let (root, group, _handle) = started(&files).await;
    let member = leading(&group, None).await;
    assert_eq!((member.id(), member.state().0), (id, 15));
    root.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn files_in_use_cannot_be_opened_again() {
    let files = Files::new("in-use");
    let folder = Folder(files.0.clone());
    let _first = open(&folder).unwrap();
    assert!(matches!(open(&folder), Err(StoreError::Io { .. })));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_with_damaged_files_stays_inactive_in_healthy_tree() {
    let files = Files::new("damaged");
    let (root, group, _handle) = started(&files).await;
    leading(&group, None).await.propose(Bytes::from_static(b"12345")).await.unwrap();
    root.stop().await;
    let path = files.0.join(LOG);
    let mut bytes = std::fs::read(&path).unwrap();
    let at = bytes.windows(5).position(|window| window == b"12345").unwrap();
    bytes[at] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    let (root, group, _handle) = started(&files).await;
    let standing = group.status();
    assert!(matches!(&*standing, RaftNodeStatus::Damaged(_)), "{standing:?}");
    assert!(root.snapshot().await.is_healthy());
    assert_eq!(std::fs::read(&path).unwrap()[at], bytes[at]);
    root.stop().await;
}
