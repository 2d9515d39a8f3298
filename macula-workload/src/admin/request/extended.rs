//! Requests that [`Request`] does not have. That enum is exhaustive, so it cannot grow.

use serde::{Deserialize, Serialize};

use super::super::exact_value::ExactValue;
use super::Request;

/// Request of the `macula` command that nodes of release 0.1.0 do not know.
#[doc(hidden)]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case", deny_unknown_fields)]
#[non_exhaustive]
pub enum ExtendedRequest {
    /// Deletes all keys with a prefix.
    KvDeletePrefix {
        /// The prefix.
        prefix: String,
        /// If true, the prefix may be empty.
        #[serde(default)]
        force: bool,
        /// Timeout of each request to the voters, in milliseconds.
        within_ms: Option<u64>,
    },
    /// Lists a page of the leases.
    KvLeases {
        /// Last lease of the previous page.
        after: Option<u64>,
        /// Maximum number of leases; without it, all.
        max: Option<usize>,
    },
    /// Makes a backup. The response has its length, and its bytes follow.
    KvBackup {},
    /// Restores a backup, whose bytes follow the request.
    KvRestore {
        /// Length of the backup, in bytes.
        len: u64,
        /// If true, all keys of the store are deleted first.
        force: bool,
    },
    /// Undoes the drain of the node.
    CancelDrain {},
    /// Drains the node or changes the cluster, without a check of the state that this leads to.
    Forced {
        /// Request for the drain or the change.
        request: Request,
    },
    /// Publishes a message that is no text. The other fields are those of [`Request::Publish`].
    PublishBytes {
        /// The topic.
        topic: String,
        /// Payload in hexadecimal.
        value_hex: String,
        /// If true, the message is delivered to all subscribers at least once.
        at_least_once: bool,
        /// If true, the message becomes the retained message of its topic.
        retain: bool,
        /// If true, the message is stored for later subscribers.
        keep: bool,
    },
    /// Opens the stream of a request. Its events have an `event_id`, and notices come between them.
    Follow {
        /// Request that starts a stream.
        request: Request,
        /// Id of the last event that the client has.
        last_event_id: Option<String>,
    },
}

/// Any request to a running node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub(crate) enum AdminRequest {
    Basic(Request),
    Extended(ExtendedRequest),
}

/// Name of a request, without its parameters.
#[derive(Deserialize)]
struct RequestName {
    command: String,
}

impl AdminRequest {
    /// Parses the JSON of a request.
    pub(crate) fn parse(json: &[u8]) -> serde_json::Result<Self> {
        ExactValue::check_integers(json).map_err(serde::de::Error::custom)?;
        serde_json::from_slice(json).map(Self::Basic).or_else(|error| {
            let name = serde_json::from_slice::<RequestName>(json).map(|name| name.command);
            match name.as_deref() {
                Ok(
                    "kv_delete_prefix" | "kv_leases" | "kv_backup" | "kv_restore" | "forced"
                    | "follow" | "cancel_drain" | "publish_bytes",
                ) => serde_json::from_slice(json).map(Self::Extended),
                _ => Err(error),
            }
        })
    }

    /// Returns true if events follow the response.
    pub(crate) const fn is_followed(&self) -> bool {
        match self {
            Self::Basic(request) => request.is_followed(),
            Self::Extended(request) => matches!(request, ExtendedRequest::Follow { .. }),
        }
    }

    /// Returns true if the bytes of a backup follow the request or the response.
    pub(crate) const fn has_backup(&self) -> bool {
        use ExtendedRequest::{KvBackup, KvRestore};
        matches!(self, Self::Extended(KvBackup {} | KvRestore { .. }))
    }

    /// Returns the name of an action of operators, which is logged and audited. `None` for all other requests.
    pub(crate) const fn action(&self) -> Option<&'static str> {
        match self {
            Self::Basic(request) => request.action(),
            Self::Extended(request) => match request {
                ExtendedRequest::KvDeletePrefix { .. } => Some("kv_delete_prefix"),
                ExtendedRequest::Forced { request } => request.action(),
                ExtendedRequest::CancelDrain {} => Some("cancel_drain"),
                ExtendedRequest::KvBackup {} => Some("kv_backup"),
                ExtendedRequest::KvRestore { .. } => Some("kv_restore"),
                ExtendedRequest::KvLeases { .. }
                | ExtendedRequest::PublishBytes { .. }
                | ExtendedRequest::Follow { .. } => None,
            },
        }
    }
}
