//! Wire format of the bare frames of ports.

use macula_core::wire::MessageKind;
use serde::{Deserialize, Serialize};

/// The first of the kinds of frames that belong to ports.
pub(crate) const FIRST_KIND: u8 = 0x80;

/// Request: the body is a [`PortFrame`].
pub(crate) const REQUEST: MessageKind = MessageKind(0x80);
/// Message without a response: the body is a [`PortFrame`].
pub(crate) const NOTICE: MessageKind = MessageKind(0x81);
/// Response: the body has the bytes of the port.
pub(crate) const RESPONSE: MessageKind = MessageKind(0x82);
/// Report that a request gets no response. The body is empty.
pub(crate) const DECLINED: MessageKind = MessageKind(0x83);
/// Cancellation of a request by its sender. The body is empty.
pub(crate) const CANCEL: MessageKind = MessageKind(0x84);

/// Request or notice to a port.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct PortFrame<'a> {
    /// Path of the port.
    pub(crate) to: &'a str,
    #[serde(with = "serde_bytes")]
    pub(crate) body: &'a [u8],
}
