//! The elections of the realm, for a client of the socket.

use std::time::Duration;

use macula_platform::election::observation::{Leader, LeaderUpdate, Observation, Observed};
use macula_platform::election::{
    Candidacy, Elections, Error, Event, FencingToken, Leadership, LossReason, Options, Replaced,
};
use macula_platform::kv;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::super::request::{RequestFailure, StreamItem, invalid_event_id, with};

impl From<Error> for RequestFailure {
    fn from(error: Error) -> Self {
        match error {
            Error::Kv(error) => error.into(),
            Error::TooMany(_) => Self::failed(error),
            // The request is invalid.
            _ => Self::wrong(error),
        }
    }
}

fn leading(leader: &Leader) -> Value {
    let Leader { node, token, is_asked_to_resign } = leader;
    json!({ "node": node.to_string(), "token": token, "asked_to_resign": is_asked_to_resign })
}

/// Returns a page of the elections that have a leader, after a name.
pub(super) async fn list(
    elections: &Elections,
    after: Option<&str>,
) -> Result<Value, RequestFailure> {
    let page = elections.list(after).await?;
    let rows = page.elections.iter().map(|(name, leader)| {
        let mut row = leading(leader);
        if let Some(fields) = row.as_object_mut() {
            fields.insert("election".to_owned(), name.as_str().into());
        }
        row
    });
    Ok(json!({ "elections": rows.collect::<Vec<_>>(), "has_more": page.has_more }))
}

/// Requests that the leader resigns, and waits for that if `within` is given.
pub(super) async fn resign(
    elections: &Elections,
    name: &str,
    within: Option<Duration>,
) -> Result<Value, RequestFailure> {
    let Some(token) = elections.resign(name).await? else {
        return Ok(json!({ "token": null, "resigned": false }));
    };
    let has_resigned = match within {
        Some(within) => tokio::time::timeout(within, gone(elections, name, token)).await,
        None => Ok(Ok(false)),
    };
    Ok(json!({ "token": token, "resigned": has_resigned.unwrap_or(Ok(false))? }))
}

/// Waits until the leadership with a token has ended.
async fn gone(
    elections: &Elections,
    name: &str,
    token: FencingToken,
) -> Result<bool, RequestFailure> {
    let mut observation = elections.observe(name)?;
    loop {
        let leader = observed(&mut observation).await?.leader;
        if leader.is_none_or(|leader| leader.token != token) {
            return Ok(true);
        }
    }
}

/// Observes the leader of an election. Returns the election's name with the stream. An event's id is its revision.
pub(crate) fn observe(
    elections: &Elections,
    name: &str,
    last_id: Option<&str>,
) -> Result<(StreamItem, Observation), RequestFailure> {
    let (first, observation) =
        (StreamItem::message(json!({ "election": name })), elections.observe(name)?);
    let Some(id) = last_id else { return Ok((first, observation)) };
    let after = id.parse().map_err(|_no_number| invalid_event_id(id))?;
    Ok((first.with_id(after), observation.after(after)))
}

/// Returns the next state of the election, as JSON for the client.
///
/// # Errors
///
/// If the election can never be observed.
pub(crate) async fn next(observation: &mut Observation) -> Result<StreamItem, RequestFailure> {
    loop {
        return Ok(match next_of(observation).await? {
            Ok(LeaderUpdate::State(Observed { revision, leader, has_gap })) => {
                let leader = leader.as_ref().map(leading);
                let state = json!({ "revision": revision, "leader": leader, "gap": has_gap });
                StreamItem::message(state).with_id(revision)
            }
            Ok(LeaderUpdate::Progress(revision)) => StreamItem::progress(revision),
            Ok(_) => continue,
            Err(Replaced { used, found }) => StreamItem::message(json!({
                "event": "cluster_replaced",
                "used_cluster": used.to_string(),
                "found_cluster": found.to_string(),
            })),
        });
    }
}

/// Returns the next state, also if the cluster was replaced.
async fn observed(observation: &mut Observation) -> Result<Observed, RequestFailure> {
    loop {
        if let Ok(LeaderUpdate::State(observed)) = next_of(observation).await? {
            return Ok(observed);
        }
    }
}

/// Returns the next state, or the replacement of the cluster. Retries while no voter responds.
async fn next_of(
    observation: &mut Observation,
) -> Result<Result<LeaderUpdate, Replaced>, RequestFailure> {
    loop {
        match observation.next_update().await {
            Ok(update) => return Ok(Ok(update)),
            Err(Error::Kv(kv::Error::ClusterReplaced { used, found, .. })) => {
                return Ok(Err(Replaced { used, found }));
            }
            Err(Error::Kv(error)) if !is_final(&error) => {
                tracing::warn!(%error, "no voter responded to an election observer; retrying");
            }
            Err(error) => return Err(error.into()),
        }
    }
}

const fn is_final(error: &kv::Error) -> bool {
    matches!(error, kv::Error::Refused(_) | kv::Error::Forbidden(_))
}

/// A client's part in an election.
#[derive(Debug)]
pub(crate) struct Campaign {
    candidacy: Candidacy,
    /// Leadership that is held until the client has received the event of its end. Before that no
    /// other candidate is elected, unless the lease expires.
    leadership: Option<Leadership>,
    is_over: bool,
    obstacle: watch::Receiver<Option<kv::Error>>,
}

impl Campaign {
    /// Returns the next event as JSON for the client, or `None` after the last one.
    ///
    /// # Cancel safety
    ///
    /// Cancel safe: no event is lost if the future is dropped.
    pub(crate) async fn next(&mut self) -> Option<StreamItem> {
        if self.is_over {
            // The event of the end has been sent.
            (self.is_over, self.leadership) = (false, None);
        }
        let event = loop {
            tokio::select! {
                biased;
                event = self.candidacy.next() => break event?,
                Ok(()) = self.obstacle.changed() => {
                    if let Some(error) = self.obstacle.borrow_and_update().as_ref() {
                        return Some(StreamItem::blocked(error));
                    }
                }
            }
        };
        match &event {
            Event::Elected(leadership) => self.leadership = Some(leadership.clone()),
            Event::Deposed { .. } => self.is_over = true,
        }
        Some(StreamItem::message(told(&event)))
    }
}

/// Campaigns in an election. Returns the election's name with the candidacy.
pub(crate) fn campaign(
    elections: &Elections,
    name: &str,
    ttl_ms: u64,
) -> Result<(Value, Campaign), RequestFailure> {
    let candidacy = elections.campaign(name, Options { ttl_ms })?;
    let mut obstacle = candidacy.obstacle();
    obstacle.mark_changed();
    let campaign = Campaign { candidacy, leadership: None, is_over: false, obstacle };
    Ok((json!({ "election": name }), campaign))
}

/// Converts an event of a candidacy to JSON for the client.
fn told(event: &Event) -> Value {
    match event {
        Event::Elected(leadership) => json!({ "event": "elected", "token": leadership.token() }),
        Event::Deposed { token, why } => {
            let told = json!({ "event": "deposed", "token": token, "why": why.word() });
            let clusters = match why {
                LossReason::ClusterReplaced(Replaced { used, found }) => Some((used, found)),
                _ => None,
            };
            let (used, found) = clusters.map(|(a, b)| (a.to_string(), b.to_string())).unzip();
            with(with(told, "used_cluster", used), "found_cluster", found)
        }
    }
}
