//! Requests of arrivals and departures, which a roster delivers for its callers.
//!
//! A roster sends them as messages, which can be private requests. So a caller must not choose them freely.

use std::collections::BTreeMap;

use macula_workload::entity::EntityMessage;
use macula_workload::{Error, Result, User};

use crate::error::ClientResult;

/// Function that returns the request with which an entity learns of a user.
type NoticeFn = dyn Fn(&User) -> ClientResult<EntityMessage> + Send + Sync;

/// Request of an arrival or of a departure.
pub(crate) struct PresenceNotice {
    pub(crate) name: &'static str,
    pub(crate) encode: Box<NoticeFn>,
}

/// Requests that a kind has asked for.
#[derive(derive_more::Debug, Default)]
#[debug("PresenceNotices")]
pub(crate) struct PresenceNotices {
    pub(crate) arrival: Option<PresenceNotice>,
    pub(crate) departure: Option<PresenceNotice>,
}

#[derive(Debug)]
pub(crate) enum AllowedNotices {
    /// All requests of the program.
    Any,
    /// The requests that a gateway lists for each kind.
    Listed(BTreeMap<&'static str, NoticeNames>),
}

#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct NoticeNames {
    arrival: Option<&'static str>,
    departure: Option<&'static str>,
}

impl AllowedNotices {
    pub(crate) fn listed(kinds: &BTreeMap<&'static str, PresenceNotices>) -> Self {
        let name = |notice: &PresenceNotice| notice.name;
        let names = |notices: &PresenceNotices| NoticeNames {
            arrival: notices.arrival.as_ref().map(name),
            departure: notices.departure.as_ref().map(name),
        };
        Self::Listed(kinds.iter().map(|(kind, notices)| (*kind, names(notices))).collect())
    }

    /// Checks the requests of a user who joins an entity of a kind.
    pub(super) fn check(
        &self,
        kind: &str,
        arrival: Option<&EntityMessage>,
        departure: Option<&EntityMessage>,
    ) -> Result<()> {
        let listed = match self {
            Self::Any => NoticeNames::default(),
            Self::Listed(kinds) => kinds.get(kind).copied().unwrap_or_default(),
        };
        self.check_request(kind, arrival, listed.arrival)?;
        self.check_request(kind, departure, listed.departure)
    }

    fn check_request(
        &self,
        kind: &str,
        request: Option<&EntityMessage>,
        listed: Option<&str>,
    ) -> Result<()> {
        let Some(EntityMessage { name, .. }) = request else { return Ok(()) };
        let is_allowed = match self {
            Self::Any => !kind.starts_with("macula-") && !name.starts_with("macula."),
            Self::Listed(_) => listed == Some(name),
        };
        if is_allowed {
            return Ok(());
        }

        Err(Error::other(format!(
            "presence does not deliver the request {name} to the kind {kind}: list it with `on_arrival` or `on_departure` in the gateway whose `spawn_presence` the hosts call"
        )))
    }
}
