//! System kind of the simulated programs that host no keepers.

use bytes::Bytes;
use macula_core::network::BoxedFuture;

use crate::rows::record::encode;
use crate::wire::erasure::ERASE_ITEMS_REQUEST;
use crate::{
    EntityAddress, EntityMessage, Error, KeeperContent, KeeperRequest, KeeperText, SystemKind,
};

/// Name of a message whose item belongs to no entity.
const DETACHED: &str = "detached";

/// System kind for which each message is an item, and no state tells its senders.
#[derive(Debug)]
pub(super) struct PlainSystemKind;

impl SystemKind for PlainSystemKind {
    fn is_item(&self, message: &EntityMessage) -> bool {
        ![ERASE_ITEMS_REQUEST, DETACHED].contains(&message.name.as_str())
    }

    fn detach(&self, message: &mut EntityMessage) {
        DETACHED.clone_into(&mut message.name);
    }

    fn content(&self, _state: &[u8]) -> KeeperContent {
        KeeperContent::Unknown
    }

    fn encode(&self, request: KeeperRequest<'_>) -> EntityMessage {
        EntityMessage { name: "deletion".to_owned(), body: encode(&format!("{request:?}")) }
    }

    fn may_follow(&self, _request: &EntityMessage) -> bool {
        false
    }

    fn serve(
        &self,
        _keeper: EntityAddress,
        request: Bytes,
    ) -> BoxedFuture<'_, Result<Bytes, Error>> {
        Box::pin(std::future::ready(Ok(request)))
    }

    fn describe(&self, text: KeeperText<'_>) -> String {
        format!("{text:?}")
    }
}
