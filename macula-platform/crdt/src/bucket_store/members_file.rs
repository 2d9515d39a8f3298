//! File with the buckets that a node shares with others, and their members.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use macula_core::identity::file::write_public;
use macula_core::os::FileVersion;
use macula_core::wire::{decode, encode};
use serde::{Deserialize, Serialize};

use crate::replication::RememberedMembers;

/// Entries of the file, by bucket.
pub(crate) type MembersByBucket = BTreeMap<Arc<str>, RememberedBucket>;

/// Entry of a bucket in the file.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub(crate) struct RememberedBucket {
    /// Other members.
    #[serde(flatten)]
    pub(super) others: RememberedMembers,
    /// Node for which the bucket was adopted. Earlier releases skip this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) inviter: Option<u64>,
}

#[derive(Debug)]
pub(super) struct MembersFile {
    path: PathBuf,
    /// Content of the file.
    pub(super) saved: MembersByBucket,
    /// True once the node has stored the members for its next start.
    pub(super) is_final: bool,
    /// True if the last write failed. Only the first failure is logged.
    has_failed: bool,
    /// Version of the file with that content.
    version: Option<FileVersion>,
}

impl MembersFile {
    /// Reads the file. An unreadable file is logged, and replaced by the next write.
    pub(super) fn open(path: PathBuf) -> Self {
        let saved = match std::fs::read(&path) {
            Ok(bytes) => decode(&bytes).map_err(|error| error.to_string()),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeMap::new()),
            Err(error) => Err(error.to_string()),
        };
        let saved = saved.unwrap_or_else(|error| {
            tracing::warn!(
                error,
                path = %path.display(),
                "cannot read the members of the buckets: levels count only the members that this node learns of"
            );
            BTreeMap::new()
        });

        Self {
            version: FileVersion::of(&path).ok(),
            path,
            saved,
            is_final: false,
            has_failed: false,
        }
    }

    /// Replaces the content, if it differs. Waits for the disk.
    pub(super) fn save(&mut self, members: MembersByBucket) {
        if !self.is_final && (members != self.saved || self.is_displaced()) {
            self.write(members);
        }
    }

    /// Writes the file again, if another program has deleted or changed it.
    pub(super) fn restore(&mut self) {
        if self.is_displaced() {
            self.write(self.saved.clone());
        }
    }

    fn is_displaced(&self) -> bool {
        FileVersion::of(&self.path).ok() != self.version
    }

    fn write(&mut self, members: MembersByBucket) {
        let written = encode(&members)
            .map_err(|error| error.to_string())
            .and_then(|bytes| write_public(&self.path, &bytes).map_err(|error| error.to_string()));
        match &written {
            Ok(()) => {
                self.saved = members;
                self.version = FileVersion::of(&self.path).ok();
            }
            Err(_logged) if self.has_failed => {}
            Err(error) => tracing::warn!(
                error,
                "cannot save the members of the buckets, so levels may count too few after a restart: make node.data_folder writable"
            ),
        }
        self.has_failed = written.is_err();
    }
}
