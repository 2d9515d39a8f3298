//! Choice of the store: all nodes of a cluster use the one that its marker names.

use std::sync::Arc;

use bytes::Bytes;
use macula_core::wire;
use macula_platform_store::kv::Kv;
use macula_platform_store::kv::command::{Compare, Txn, TxnCondition, TxnOp};
use macula_platform_store::kv::limits::{PLACEMENT, RESTORING, ROW_STORE};
use parking_lot::Mutex;

use super::EntityStore;
use super::embedded::EmbeddedStore;
use super::ownership::{check_earlier_use, check_owner, take_ownership};
use crate::error::Error;
use crate::wire::StoreMarker;

/// Name of the [`EmbeddedStore`].
pub(crate) const EMBEDDED: &str = "embedded";

/// End of the name of a [`NextStore`].
pub(crate) const NEXT_SUFFIX: &str = "-next";

/// Stores that a node can reach, by name. A cluster without entities begins with the last one.
#[derive(Debug, Clone)]
pub struct EntityStores {
    named: Vec<(&'static str, Arc<dyn EntityStore>)>,
    next: Option<NextStore>,
    kv: Kv,
}

/// Database to which the entities can be copied from another one. Only their ids tell the two apart in a marker, so a node
/// may later reach this database under the other one's name.
#[derive(Debug, Clone)]
struct NextStore {
    /// Name of the database that this one replaces.
    replaces: &'static str,
    store: Arc<dyn EntityStore>,
    /// Id of this database, once it is known to differ from that of the other one.
    own_id: Arc<Mutex<Option<String>>>,
}

impl EntityStores {
    /// Returns the store named `embedded`, and no other.
    #[must_use]
    pub fn new(kv: &Kv) -> Self {
        let embedded = Arc::new(EmbeddedStore::new(kv));
        Self { named: vec![(EMBEDDED, embedded)], next: None, kv: kv.clone() }
    }

    /// Adds a store.
    #[must_use]
    pub fn with(mut self, name: &'static str, store: Arc<dyn EntityStore>) -> Self {
        self.named.push((name, store));
        self
    }

    /// Adds the store `NAME-next`, which can replace the store `NAME` by a copy.
    #[must_use]
    pub fn with_next(mut self, name: &'static str, store: Arc<dyn EntityStore>) -> Self {
        self.next = Some(NextStore { replaces: name, store, own_id: Arc::default() });
        self
    }

    /// Returns the store that can replace the one with this name.
    pub(crate) fn next_of(&self, name: &str) -> Option<Arc<dyn EntityStore>> {
        let next = self.next.as_ref().filter(|next| next.replaces == name)?;
        Some(Arc::clone(&next.store))
    }

    pub(crate) fn find(&self, name: &str) -> Result<Arc<dyn EntityStore>, Error> {
        if let Some(replaced) = name.strip_suffix(NEXT_SUFFIX) {
            return self.next_of(replaced).ok_or_else(|| {
                Error::Conflict(format!(
                    "this node has no entity store {name:?}: set entities.postgres_next_url_file"
                ))
            });
        }

        let Some((_, store)) = self.named.iter().find(|(known, _)| *known == name) else {
            let known = self.named.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
            return Err(Error::Conflict(format!(
                "this node has no entity store {name:?}, only: {known}. For PostgreSQL, set entities.postgres_url_file"
            )));
        };
        Ok(Arc::clone(store))
    }

    /// Returns a store and its marker, whichever cluster owns it.
    pub(crate) async fn open_named(
        &self,
        name: &str,
    ) -> Result<(Arc<dyn EntityStore>, StoreMarker), Error> {
        let store = self.find(name)?;
        let id = store.id().await?;
        let name = name.strip_suffix(NEXT_SUFFIX).unwrap_or(name).to_owned();
        Ok((store, StoreMarker { name, id }))
    }

    /// Returns the store that should have the entities of a marker, and the marker of that store.
    pub(crate) async fn open_candidate(
        &self,
        marker: &StoreMarker,
    ) -> Result<(Arc<dyn EntityStore>, StoreMarker), Error> {
        let Some(next) = self.next.as_ref().filter(|next| next.replaces == marker.name) else {
            return self.open_named(&marker.name).await;
        };

        // A database that was restored from a dump of the first one has the same id. So the next one counts only after the
        // first has responded with another id. From then on, the first may be stopped.
        let is_known = next.own_id.lock().as_ref() == Some(&marker.id);
        if !is_known {
            let (store, found) = self.open_named(&marker.name).await?;
            if found == *marker {
                return Ok((store, found));
            }
        }

        let (store, found) = self.open_named(&[next.replaces, NEXT_SUFFIX].concat()).await?;
        if found == *marker {
            *next.own_id.lock() = Some(found.id.clone());
        }
        Ok((store, found))
    }

    /// Returns the store of a marker, after checking that it has the same data, and belongs to this cluster.
    pub(crate) async fn open_marked(
        &self,
        marker: &StoreMarker,
    ) -> Result<Arc<dyn EntityStore>, Error> {
        let (store, found) = self.open_candidate(marker).await?;
        if found != *marker {
            // An adoption changes the id too.
            check_owner(&*store, &self.kv).await?;
            return Err(Error::Conflict(format!(
                "the entities of this cluster are in the {} database with the id {}, and this node reaches the one with the id {}: \
                 correct its URL, also in `entities.postgres_next_url_file` during a copy, or delete the key {ROW_STORE} to begin without them",
                marker.name, marker.id, found.id
            )));
        }
        take_ownership(store, &self.kv).await
    }

    /// Chooses the store of a cluster, unless another node has done so. The right to a hosted kind allows that.
    pub(crate) async fn choose(&self, kv: &Kv, kind: Option<&Arc<str>>) -> Result<(), Error> {
        let (store, marker) =
            self.open_named(self.named.last().map_or(EMBEDDED, |(name, _)| name)).await?;
        check_earlier_use(&*store).await?;
        take_ownership(store, kv).await?;

        let absent =
            |key: &str| TxnCondition { key: key.to_owned().into(), holds: Compare::Absent };
        let mut conditions = vec![absent(ROW_STORE), absent(RESTORING)];
        conditions.extend(kind.map(|kind| absent(&format!("{PLACEMENT}kinds/{kind}/"))));
        kv.txn(Txn { conditions, then: vec![put_marker(&marker)?], ..Txn::default() }).await?;
        Ok(())
    }
}

pub(crate) fn put_marker(marker: &StoreMarker) -> Result<TxnOp, Error> {
    let value = wire::encode(marker).map_err(|error| Error::Invalid(error.to_string()))?;
    Ok(TxnOp::Put { key: Bytes::from(ROW_STORE), value, lease: None })
}
