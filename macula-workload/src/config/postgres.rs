//! Store of entities that a configuration names.

use std::sync::Arc;

use macula_platform::entity::EntityStore;

use super::sections::EntitiesSection;

impl EntitiesSection {
    /// Reads the URL of the database, if there is one. The store connects when it is used.
    pub(crate) fn open_postgres(&self) -> Result<Option<Arc<dyn EntityStore>>, String> {
        match &self.postgres_url_file {
            None => Ok(None),
            #[cfg(feature = "postgres")]
            Some(url_file) => {
                let (ca_file, max) = (self.postgres_ca_file.as_deref(), self.postgres_connections_max);
                let store = macula_postgres::PostgresStore::open(url_file, ca_file, max);
                Ok(Some(Arc::new(store.map_err(|error| error.to_string())?)))
            }
            #[cfg(not(feature = "postgres"))]
            Some(_) => Err(
                "the file is not used, because the program was built without the feature `postgres`".to_owned(),
            ),
        }
    }
}
