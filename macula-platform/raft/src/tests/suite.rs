//! openraft's own tests of a store.

use macula_platform_storage::media::Memory;
use openraft::storage::RaftStateMachine as _;
use openraft::testing::{StoreBuilder, Suite};
use test_needs::needs;

use super::{Sum, open};
use crate::log::LogStore;
use crate::machine::StateMachineStore;
use crate::snapshots::Snapshots;
use crate::types::{StorageError, Types};

struct Builder;

impl StoreBuilder<Types, LogStore, StateMachineStore<Sum>> for Builder {
    async fn build(&self) -> Result<((), LogStore, StateMachineStore<Sum>), StorageError> {
        let machine =
            StateMachineStore::open(Snapshots::open(&Memory::default()).unwrap(), None).unwrap();
        Ok(((), open(&Memory::default()).unwrap(), machine))
    }
}

#[needs(slow_tier)]
#[test]
fn store_passes_openraft_test_suite() {
    Suite::test_all(Builder).unwrap();
}

#[tokio::test]
async fn state_without_snapshot_has_no_applied_entry() {
    let (_, _, mut machine) = Builder.build().await.unwrap();
    assert_eq!(machine.applied_state().await.unwrap().0, None);
}
