//! Files with secrets that a configuration names.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::sections::Config;
use crate::identity::{NODE_KEY, REALM_KEY};

impl Config {
    /// Returns the files that hold secrets of the node, whether they exist or not.
    #[doc(hidden)]
    pub fn secret_files(&self) -> BTreeSet<PathBuf> {
        let in_directory = |name: &str| self.tls.directory.as_ref().map(|folder| folder.join(name));
        let files = [
            in_directory(NODE_KEY),
            in_directory(REALM_KEY),
            self.tls.join_token_file.clone(),
            self.admin_token_file(),
            self.admin.key.clone(),
            self.entities.postgres_url_file.clone(),
        ];
        let tokens = self.endpoint.tokens.iter().map(|token| token.file.clone());
        files.into_iter().chain(tokens).flatten().collect()
    }
}
