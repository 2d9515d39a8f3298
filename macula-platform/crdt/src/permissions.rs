//! Rights to buckets, and to the eviction of members.

use std::sync::OnceLock;

use macula_core::identity::NodeId;
use macula_core::network::{Caller, OPERATOR, PartPath, ReservedOperation};

use super::error::Error;

/// Name for evictions of other nodes' replicas in access rules.
const RETIRE: &str = "macula.replica.retire";

/// Checks whether a caller may use a bucket.
pub(super) fn check_bucket(caller: &Caller, bucket: &str) -> Result<(), Error> {
    caller.check_path(PartPath::One(bucket.as_bytes())).map_err(Error::Forbidden)
}

/// Returns the operation of evicting a member. Voters need no role for it on their own node. Other nodes
/// do not know who votes: for them, only the role counts.
const fn eviction(is_exempt: bool) -> ReservedOperation<'static> {
    ReservedOperation { name: RETIRE, roles: &[OPERATOR], is_exempt }
}

/// Returns true if others apply an eviction that this caller reports, even if the member is connected.
pub(super) fn may_evict(caller: &Caller) -> bool {
    caller.may(eviction(false))
}

/// Function that returns true if the access rules deny another node a bucket.
type IsDenied = dyn Fn(NodeId, &str) -> bool + Send + Sync;

/// Rights of this node itself, including to whom it may send. Until they are connected, it may do everything.
#[derive(Default)]
pub(super) struct OwnRights {
    caller: OnceLock<Caller>,
    votes: OnceLock<Box<dyn Fn() -> bool + Send + Sync>>,
    is_denied: OnceLock<Box<IsDenied>>,
}

impl OwnRights {
    /// Connects the access rules of this node. Only the first call has an effect.
    pub(super) fn connect(&self, caller: Caller) {
        drop(self.caller.set(caller));
    }

    /// Sets how to find out whether this node votes. Only the first call has an effect.
    pub(super) fn set_votes(&self, votes: impl Fn() -> bool + Send + Sync + 'static) {
        drop(self.votes.set(Box::new(votes)));
    }

    /// Sets how to find out whether another node is denied a bucket. Only the first call has an effect.
    pub(super) fn set_denials(&self, is_denied: Box<IsDenied>) {
        drop(self.is_denied.set(is_denied));
    }

    pub(super) fn may_send(&self, to: NodeId, bucket: &str) -> bool {
        self.is_denied.get().is_none_or(|is_denied| !is_denied(to, bucket))
    }

    pub(super) fn check_bucket(&self, bucket: &str) -> Result<(), Error> {
        self.caller.get().map_or(Ok(()), |caller| check_bucket(caller, bucket))
    }

    pub(super) fn check_eviction(&self) -> Result<(), Error> {
        let votes = self.votes.get().is_some_and(|votes| votes());
        let Some(caller) = self.caller.get() else { return Ok(()) };
        caller.check_operation(eviction(votes)).map_err(Error::Forbidden)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use macula_core::network::{
        Caller, CallerRights, PartPath, RequestHandler as _, RequestRefusal, ReservedOperation,
    };
    use macula_platform_storage::harness::node;

    use crate::bucket_store::{BucketStore, ReplicaOrigin};
    use crate::config::ReplicationConfig;
    use crate::replication::Replica;
    use crate::service::{BucketFrameHandler, request};
    use crate::state::Kinds;
    use crate::{Crdts, Error};

    /// Rights to the buckets `app` and `app/more` only, without any role.
    #[derive(Debug)]
    struct AppOnly;

    impl CallerRights for AppOnly {
        fn has_part_rules(&self) -> bool {
            true
        }

        fn check_part(&self, part: &str) -> Result<(), String> {
            if ["app", "app.more"].contains(&part) { Ok(()) } else { Err(part.to_owned()) }
        }

        fn check_path(&self, path: PartPath<'_>) -> Result<(), String> {
            if path.is_within("app.") {
                Err("a dot".to_owned())
            } else {
                self.check_part(&path.dotted())
            }
        }

        fn denial_of(&self, operation: ReservedOperation<'_>) -> Option<String> {
            (!operation.is_exempt).then(|| "no role".to_owned())
        }

        fn report(&self, _operation: &str, _why: &str) {}
    }

    fn store() -> BucketStore {
        let origin = ReplicaOrigin { node: node(1), new_life: 1, seed: 1 };
        BucketStore::new(ReplicationConfig::default(), Kinds::default(), origin).unwrap()
    }

    #[tokio::test]
    async fn frames_for_forbidden_bucket_are_refused() {
        let store = store();
        for bucket in ["app", "app/more", "secret"] {
            store.open(&bucket.into()).await.unwrap();
        }
        let handler = BucketFrameHandler(store);
        let send = |bucket| {
            let caller = Caller::new(node(2), Arc::new(AppOnly));
            handler.serve_caller(caller, request(bucket, &Replica::not_member_frame()))
        };
        assert!(send("app").await.is_ok() && send("app/more").await.is_ok());
        assert_eq!(send("secret").await, Err(RequestRefusal::Forbidden("secret".to_owned())));
    }

    #[test]
    fn bucket_rules_tell_slashes_from_dots() {
        let caller = Caller::new(node(2), Arc::new(AppOnly));
        assert_eq!(super::check_bucket(&caller, "app/more"), Ok(()));
        assert_eq!(super::check_bucket(&caller, "app.more"), Err(Error::Forbidden("a dot".into())));
    }

    #[tokio::test]
    async fn own_use_of_bucket_and_eviction_follow_own_rules() {
        let store = store();
        store.own_rights().connect(Caller::new(node(1), Arc::new(AppOnly)));
        let crdts = Crdts(store.clone());
        crdts.open("app").await.unwrap();
        assert_eq!(crdts.open("secret").await, Err(Error::Forbidden("secret".to_owned())));
        let players = crdts.or_set::<u64>("secret/players");
        assert!(matches!(players.insert(&1).await, Err(Error::Forbidden(_))));
        assert!(matches!(crdts.evict_member("app", 2).await, Err(Error::Forbidden(_))));
        // A voter needs no role.
        store.own_rights().set_votes(|| true);
        assert!(!matches!(crdts.evict_member("app", 2).await, Err(Error::Forbidden(_))));
    }
}
