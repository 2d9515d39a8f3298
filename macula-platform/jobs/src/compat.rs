//! Refusal of workers before release 0.4.0, and the flags that nodes of that release expect.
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

/// Flag that all nodes since release 0.4.0 set. Nodes of that release read it as support for reservations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct ReleaseFlag(bool);

impl ReleaseFlag {
    /// Returns the value for a request without the field.
    pub(crate) const fn absent() -> Self {
        Self(false)
    }
}

impl Default for ReleaseFlag {
    fn default() -> Self {
        Self(true)
    }
}

/// Refuses a call that only a worker before release 0.4.0 makes. Its jobs stay, and go to other workers after its lease.
pub(crate) fn check_caller(queue: &str, request: &Request) -> Result<(), Error> {
    let is_too_old = match request {
        Request::Pull(pull) => pull.takes_reserved == ReleaseFlag::absent(),
        Request::Declare(declared) => declared.options.is_some() && declared.named.is_empty(),
        Request::Empty => true,
        _ => false,
    };
    if !is_too_old {
        return Ok(());
    }

    Err(Error::Unsupported(format!(
        "the queue {queue:?} refuses this worker, whose release of Macula is before 0.4.0. The jobs stay in the queue: \
         upgrade all nodes to 0.4.0 first"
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
