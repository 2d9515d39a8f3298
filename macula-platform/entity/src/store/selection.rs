//! Choice of the store: all nodes of a cluster use the one that its marker names.

use std::sync::Arc;

use bytes::Bytes;
use macula_core::wire;
use macula_platform_store::kv::Kv;
use macula_platform_store::kv::command::{Compare, Txn, TxnCondition, TxnOp};
use macula_platform_store::kv::limits::{ENTITY_STORE, PLACEMENT, RESTORING};

use super::EntityStore;
use super::embedded::EmbeddedStore;
use crate::error::Error;
use crate::table::StoreMarker;

/// Name of the [`EmbeddedStore`].
const EMBEDDED: &str = "embedded";

/// Stores that a node can reach, by name. A cluster without entities begins with the last one.
#[derive(Debug, Clone)]
pub struct EntityStores(Vec<(&'static str, Arc<dyn EntityStore>)>);

impl EntityStores {
    /// Returns the store named `embedded`, and no other.
    #[must_use]
    pub fn new(kv: &Kv) -> Self {
        Self(vec![(EMBEDDED, Arc::new(EmbeddedStore::new(kv)))])
    }

    /// Adds a store.
    #[must_use]
    pub fn with(mut self, name: &'static str, store: Arc<dyn EntityStore>) -> Self {
        self.0.push((name, store));
        self
    }

    /// Returns a store, and its marker.
    pub(crate) async fn open_named(
        &self,
        name: &str,
    ) -> Result<(Arc<dyn EntityStore>, StoreMarker), Error> {
        let Some((_, store)) = self.0.iter().find(|(known, _)| *known == name) else {
            let known = self.0.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(", ");
            return Err(Error::Conflict(format!(
                "this node has no entity store {name:?}, only: {known}. For PostgreSQL, set entities.postgres_url_file"
            )));
        };
        Ok((Arc::clone(store), StoreMarker { name: name.to_owned(), id: store.id().await? }))
    }

    /// Returns the store of a marker, after checking that it has the same data.
    pub(crate) async fn open_marked(
        &self,
        marker: &StoreMarker,
    ) -> Result<Arc<dyn EntityStore>, Error> {
        let (store, found) = self.open_named(&marker.name).await?;
        if found != *marker {
            return Err(Error::Conflict(format!(
                "the entities of this cluster are in the {} database with the id {}, and this node reaches the one with the id {}: \
                 correct its URL, or delete the key {ENTITY_STORE} to begin without them",
                marker.name, marker.id, found.id
            )));
        }
        Ok(store)
    }

    /// Chooses the store of a cluster, unless another node has done so. The right to a hosted kind allows that.
    pub(crate) async fn choose(&self, kv: &Kv, kind: Option<&Arc<str>>) -> Result<(), Error> {
        let (_, marker) = self.open_named(self.0.last().map_or(EMBEDDED, |(name, _)| name)).await?;
        let absent =
            |key: &str| TxnCondition { key: key.to_owned().into(), holds: Compare::Absent };
        let mut conditions = vec![absent(ENTITY_STORE), absent(RESTORING)];
        conditions.extend(kind.map(|kind| absent(&format!("{PLACEMENT}kinds/{kind}/"))));
        kv.txn(Txn { conditions, then: vec![put_marker(&marker)?], ..Txn::default() }).await?;
        Ok(())
    }
}

pub(super) fn put_marker(marker: &StoreMarker) -> Result<TxnOp, Error> {
    let value = wire::encode(marker).map_err(|error| Error::Invalid(error.to_string()))?;
    Ok(TxnOp::Put { key: Bytes::from(ENTITY_STORE), value, lease: None })
}
