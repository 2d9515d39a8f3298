//! Capabilities of workers. No other module decides what a peer can do.
//!
//! Jobs work beside the previous release only. No node has to ask what such a peer can do: each field that this release adds
//! has a default that means "as before". What earlier releases have stored stays readable in these ways:
//!
//! | release 0.3.0 has stored | so an owner |
//! |---|---|
//! | a record without an index, results, counts of retries or senders | derives them from the rows |
//! | options without their sources | takes each value other than the default as set |
//! | a job with an entity's number and no `arrival` | orders it before all deletions |
//! | a job without a report that does not name its entity | cannot delete it with that entity |

use macula_platform_entity::Error;
use serde::{Deserialize, Serialize};

use crate::wire::Request;

/// Ability of each worker since release 0.4.0, on which an owner relies.
#[derive(Debug, Clone, Copy, derive_more::Display)]
enum WorkerCapability {
    #[display("takes no reserved jobs")]
    Reservations,
    #[display("does not name its options")]
    NamedOptions,
    #[display("waits without its id")]
    IdentifiedWaits,
}

impl WorkerCapability {
    /// Returns a capability without which a worker has made a call.
    fn missing_in(request: &Request) -> Option<Self> {
        match request {
            Request::Pull(pull) if !pull.takes_reserved.0 => Some(Self::Reservations),
            Request::Declare(declared)
                if declared.options.is_some() && declared.named.is_empty() =>
            {
                Some(Self::NamedOptions)
            }
            Request::Empty => Some(Self::IdentifiedWaits),
            _ => None,
        }
    }
}

/// Flag of the capability of reservations. This release always sets it, because nodes of release 0.4.0 read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct ReservationFlag(bool);

impl ReservationFlag {
    /// Returns the value for a request without the field.
    pub(crate) const fn absent() -> Self {
        Self(false)
    }
}

impl Default for ReservationFlag {
    fn default() -> Self {
        Self(true)
    }
}

/// Refuses the call of a worker that lacks a capability. Its jobs stay, and go to other workers after its lease.
pub(crate) fn check_caller(queue: &str, request: &Request) -> Result<(), Error> {
    let Some(lack) = WorkerCapability::missing_in(request) else { return Ok(()) };
    Err(Error::Unsupported(format!(
        "the queue {queue:?} refuses this worker, which {lack}. The jobs stay in the queue: upgrade all nodes to 0.4.0 first"
    )))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;
    use crate::rows::{decode, encode};
    use crate::wire::{JobPull, PullReply};

    #[derive(Deserialize)]
    #[serde(untagged)]
    enum FieldValue {
        Flag(bool),
        Other(serde::de::IgnoredAny),
    }

    fn is_set(value: &impl Serialize, field: &str) -> bool {
        let fields: BTreeMap<String, FieldValue> = decode("a message", &encode(value)).unwrap();
        matches!(fields[field], FieldValue::Flag(true))
    }

    #[test]
    fn pulls_and_replies_have_the_flags_of_the_previous_release() {
        assert!(is_set(&JobPull::default(), "takes_reserved"));
        assert!(is_set(&PullReply::default(), "reserves"));
    }
}
