//! Messages between an entity that is deleted and the [keepers](crate::system_kind) of its items. Both are stored formats.

use macula_core::wire;
use serde::{Deserialize, Serialize};

use super::EntityMessage;

/// Name of the message that asks a keeper to remove all earlier items of the sender.
pub const ERASE_ITEMS_REQUEST: &str = "macula.erase-jobs";

/// Name of the message with an [`ErasureReceipt`], which the host handles itself.
pub const ERASURE_RECEIPT: &str = "macula.erasure-receipt";

/// Answer of a keeper to [`ERASE_ITEMS_REQUEST`]. No report of an earlier item follows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasureReceipt {
    /// Stamp of the request.
    pub stamp: u64,
    /// True if the items are gone. Otherwise another receipt follows.
    pub is_complete: bool,
}

impl ErasureReceipt {
    /// Returns the receipt in a message; `None` for any other message.
    pub(crate) fn in_message(message: &EntityMessage) -> Option<Self> {
        if message.name == ERASURE_RECEIPT { wire::decode(&message.body).ok() } else { None }
    }
}
