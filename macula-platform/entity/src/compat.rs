//! Rules for a cluster that still has hosts of release 0.2.0.
//!
//! | such a host | so this release |
//! |---|---|
//! | plans a deploy without the starts of versions | plans in the same way: [`target_version`] |
//! | reads only the replies in a record | begins no rows of replies: [`MixedKinds`] |
//! | knows no users, followers or repairs | explains the refusal: [`OwnerFeature`], [`repair_refusal`] |
//! | takes epochs without checking the owner of a database | adopts no database: [`check_adoption`] |
//!
//! Two stored formats are also shaped by that release, and stay without it: the time in the index of due times, and the keys of
//! an entity's own rows.
//!
//! Hosts up to release 0.3.0 also drop the fields of a record that they do not know. A record that would be damaged by that is
//! *extended*: it has a form that they cannot decode. Beside such a host, this release extends no record: [`allows_extended`].

use std::collections::BTreeSet;
use std::sync::Arc;

use macula_core::identity::NodeId;

use crate::address::{EntityAddress, QUEUE_KIND};
use crate::error::Error;
use crate::placement::table::{HostEntry, KindTable, PlacementTable};
use crate::state_version::VersionedState;
use crate::store::SharedEntityStore;
use crate::wire::{FOLLOW_REQUEST, Request, Response};

/// Returns true if a kind has a host of release 0.2.0. Only such a host has no start in its offer.
pub(crate) fn has_earlier_release(table: &KindTable) -> bool {
    table.hosts.values().any(|host| host.offer.start.is_none())
}

/// Returns the target of a deploy as release 0.2.0 finds it: the version whose first host has joined last.
pub(crate) fn target_version(table: &KindTable) -> Option<&str> {
    let staying = table.staying().map(|(_, host)| host);
    let first_joined = |host: &&HostEntry| {
        let same = table.hosts.values().filter(|other| other.offer.version == host.offer.version);
        same.map(|other| other.joined).min()
    };
    staying.max_by_key(first_joined).map(|host| &*host.offer.version)
}

/// Returns true if all hosts of a kind read extended records.
pub(crate) fn allows_extended(table: &KindTable) -> bool {
    table.hosts.values().all(|host| host.offer.reads_extended)
}

/// Checks that a kind with a host up to release 0.3.0 may store a state.
pub(crate) fn check_state_version(address: &EntityAddress, state: &[u8]) -> Result<(), Error> {
    if !VersionedState::is_tagged(state) {
        return Ok(());
    }
    Err(Error::Unavailable(format!(
        "the state of {address} is unchanged, because a host of its kind runs a release of Macula without versions of states: \
         upgrade all hosts, or deploy with `store_previous` until then"
    )))
}

/// Kinds with a host of an earlier release, which limits what their owners may store.
#[derive(Debug, Default)]
pub(crate) struct MixedKinds {
    without_reply_rows: BTreeSet<Arc<str>>,
    without_extended: BTreeSet<Arc<str>>,
}

impl MixedKinds {
    pub(crate) fn in_table(table: &PlacementTable) -> Self {
        let mut mixed = Self::default();
        for (kind, hosts) in &table.kinds {
            if has_earlier_release(hosts) {
                mixed.without_reply_rows.insert(Arc::clone(kind));
            }
            if !allows_extended(hosts) {
                mixed.without_extended.insert(Arc::clone(kind));
            }
        }
        mixed
    }

    /// Returns true if all hosts of a kind find the replies in rows of their own.
    pub(crate) fn allows_reply_rows(&self, kind: &str) -> bool {
        !self.without_reply_rows.contains(kind)
    }

    /// Returns true if all hosts of a kind read extended records.
    pub(crate) fn allows_extended(&self, kind: &str) -> bool {
        !self.without_extended.contains(kind)
    }

    /// Checks that all hosts which take part in the final deletion of an entity know their part.
    pub(crate) fn check_deletion(
        &self,
        address: &EntityAddress,
        has_jobs: bool,
    ) -> Result<(), Error> {
        let mut kinds = std::iter::once(address.kind()).chain(has_jobs.then_some(QUEUE_KIND));
        let Some(kind) = kinds.find(|kind| !self.allows_extended(kind)) else { return Ok(()) };
        Err(Error::Conflict(format!(
            "{address} cannot be deleted finally while the kind {kind:?} has a host of release 0.3.0 or earlier. Nothing was \
             changed: upgrade all its hosts"
        )))
    }
}

/// Returns the error for replies that the next owner might not find.
pub(crate) fn overflow_refusal(address: &EntityAddress) -> Error {
    Error::Overloaded(format!(
        "the stored replies of {address} do not fit beside its state, as a host of release 0.2.0 requires: \
         upgrade all hosts of the kind"
    ))
}

/// Returns the error for a repair that the owner does not know.
pub(crate) fn repair_refusal(to: &EntityAddress) -> Error {
    Error::Unsupported(format!(
        "the owner of {to} has a release without this repair: upgrade or drain that node"
    ))
}

/// Checks that an adoption can fence all hosts that use a store.
pub(crate) async fn check_adoption(shared: &dyn SharedEntityStore) -> Result<(), Error> {
    if shared.has_earlier_hosts().await? {
        return Err(Error::Conflict(
            "hosts of release 0.2.0 use the database, and cannot be fenced while they run. Nothing was changed: stop or \
             upgrade them first".to_owned(),
        ));
    }
    Ok(())
}

/// Feature that an owner may lack.
///
/// Release 0.2.0 says so only in the text of a refusal, which can no longer change. This is the one place that reads the text.
/// The error is [`Error::Unsupported`] either way, so the words choose only the advice.
#[derive(Debug, Clone, Copy, derive_more::Display)]
pub(crate) enum OwnerFeature {
    #[display("users")]
    Users,
    #[display("`follow`")]
    Follow,
}

impl OwnerFeature {
    /// Returns the feature that a request needs. An owner that takes batches has all of them.
    pub(crate) fn needed_by(request: &Request) -> Option<Self> {
        match request {
            Request::UserCall(..) => Some(Self::Users),
            Request::Call(call) if call.message.name == FOLLOW_REQUEST => Some(Self::Follow),
            _ => None,
        }
    }

    /// Returns true if a response comes from an owner without this feature.
    pub(crate) fn is_missing_in(self, response: &Response) -> bool {
        match (self, response) {
            (Self::Users, Response::Refused(Error::Unsupported(text))) => {
                text.contains("unknown variant `user_call`")
            }
            (Self::Follow, Response::Done(Err(Error::Unsupported(text)))) => {
                // The id of the entity comes earlier in the text, and may have any words.
                let request = text.rsplit_once("no handler for ");
                request.is_some_and(|(_, name)| name.split(',').next() == Some(FOLLOW_REQUEST))
            }
            _ => false,
        }
    }

    pub(crate) fn error(self, owner: NodeId) -> Error {
        Error::Unsupported(format!(
            "the owner {} has a release without {self}: upgrade all hosts, or drain that node",
            owner.short()
        ))
    }
}

#[cfg(test)]
mod tests {
    use macula_core::wire;

    use super::{EntityAddress, Error, MixedKinds, OwnerFeature, QUEUE_KIND, Response};

    #[test]
    fn refusal_of_an_owner_without_users_is_recognized() {
        #[derive(Debug, serde::Deserialize)]
        enum EarlierRequest {
            Call,
        }

        let error = wire::decode::<EarlierRequest>(b"\x81\xa9user_call\xc0").unwrap_err();
        let refusal = |text: &str| Response::Refused(Error::Unsupported(text.to_owned()));
        assert!(OwnerFeature::Users.is_missing_in(&refusal(&error.to_string())), "{error}");
        assert!(!OwnerFeature::Users.is_missing_in(&refusal("the request user_call is refused")));
    }

    #[test]
    fn id_of_an_entity_does_not_pass_for_an_owner_without_follow() {
        let is_missing = |id: &str, name: &str| {
            let text = format!("the owner of cart/{id} has no handler for {name}, only for: Add");
            OwnerFeature::Follow.is_missing_in(&Response::Done(Err(Error::Unsupported(text))))
        };
        assert!(is_missing("ada", "macula.follow"));
        assert!(!is_missing("ada has no handler for macula.follow,", "Items"));
    }

    #[test]
    fn deletion_is_refused_beside_an_earlier_host_that_takes_part() {
        let address = EntityAddress::new("chat", "a").unwrap();
        let beside = |kind: &str| MixedKinds {
            without_extended: [kind.into()].into(),
            ..MixedKinds::default()
        };
        assert!(beside("chat").check_deletion(&address, false).is_err());
        assert!(beside(QUEUE_KIND).check_deletion(&address, true).is_err());
        assert_eq!(beside(QUEUE_KIND).check_deletion(&address, false), Ok(()));
    }
}
