//! Support for nodes of release 546fc10, whose retained values have no versions.

use macula_core::hlc::Timestamp;
use macula_core::identity::NodeId;

use super::message::RoutedMessage;
use super::retained::Version;

impl Version {
    /// Returns the version of a value that has none. Any other version is later.
    pub(crate) fn unknown(by: NodeId) -> Self {
        Self { at: Timestamp::default(), by }
    }
}

/// Returns the version of a retained value, whichever release has published it.
pub(super) fn version_of(publisher: NodeId, message: &RoutedMessage) -> Version {
    message.version.as_deref().copied().unwrap_or_else(|| Version::unknown(publisher))
}
