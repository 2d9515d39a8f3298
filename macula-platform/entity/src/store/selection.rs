//! Choice of the store: all nodes of a cluster use the one that its marker names.

use std::sync::Arc;

use bytes::Bytes;
use macula_core::wire;
use macula_platform_store::kv::Kv;
use macula_platform_store::kv::command::{Compare, Txn, TxnCondition, TxnOp};
use macula_platform_store::kv::limits::{PLACEMENT, RESTORING, ROW_STORE};

use super::EntityStore;
use super::embedded::EmbeddedStore;
use super::ownership::{check_owner, check_unclaimed, claim};
use crate::error::Error;
use crate::wire::StoreMarker;

/// Name of the [`EmbeddedStore`].
pub(crate) const EMBEDDED: &str = "embedded";

/// Stores that a node can reach, by name. A cluster without entities begins with the last one.
#[derive(Debug, Clone)]
pub struct EntityStores {
    named: Vec<(&'static str, Arc<dyn EntityStore>)>,
    kv: Kv,
}

impl EntityStores {
    /// Returns the store named `embedded`, and no other.
    #[must_use]
    pub fn new(kv: &Kv) -> Self {
        Self { named: vec![(EMBEDDED, Arc::new(EmbeddedStore::new(kv)))], kv: kv.clone() }
    }

    /// Adds a store.
    #[must_use]
    pub fn with(mut self, name: &'static str, store: Arc<dyn EntityStore>) -> Self {
        self.named.push((name, store));
        self
    }

    pub(crate) fn find(&self, name: &str) -> Result<Arc<dyn EntityStore>, Error> {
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
        Ok((store, StoreMarker { name: name.to_owned(), id }))
    }

    /// Returns the store of a marker, after checking that it has the same data, and belongs to this cluster.
    pub(crate) async fn open_marked(
        &self,
        marker: &StoreMarker,
    ) -> Result<Arc<dyn EntityStore>, Error> {
        let (store, found) = self.open_named(&marker.name).await?;
        if found != *marker {
            // An adoption changes the id too.
            check_owner(&*store, &self.kv).await?;
            return Err(Error::Conflict(format!(
                "the entities of this cluster are in the {} database with the id {}, and this node reaches the one with the id {}: \
                 correct its URL, or delete the key {ROW_STORE} to begin without them",
                marker.name, marker.id, found.id
            )));
        }
        claim(store, &self.kv).await
    }

    /// Chooses the store of a cluster, unless another node has done so. The right to a hosted kind allows that.
    pub(crate) async fn choose(&self, kv: &Kv, kind: Option<&Arc<str>>) -> Result<(), Error> {
        let (store, marker) =
            self.open_named(self.named.last().map_or(EMBEDDED, |(name, _)| name)).await?;
        check_unclaimed(&*store).await?;
        claim(store, kv).await?;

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
