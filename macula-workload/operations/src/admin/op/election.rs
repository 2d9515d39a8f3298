//! Operations on elections.

use macula_core::error_code::ErrorCode;
use macula_platform::election::observation::{Leader, LeaderUpdate, Observation, Observed};
use macula_platform::election::{
    Candidacy, Error, Event, FencingToken, Leadership, LossReason, Options, Replaced,
};
use macula_platform::kv;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::timeout;
use crate::admin::context::NodeContext;
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::{Handler, StreamHandler};
use crate::admin::stream::{EventSource, Resumption, StreamItem};

/// Leader of an election.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ElectionLeader {
    pub node: String,
    /// Fencing token of the leadership.
    #[schemars(with = "u64")]
    pub token: FencingToken,
    pub asked_to_resign: bool,
}

impl From<&Leader> for ElectionLeader {
    fn from(leader: &Leader) -> Self {
        Self {
            node: leader.node.to_string(),
            token: leader.token,
            asked_to_resign: leader.is_asked_to_resign,
        }
    }
}

/// Elections and their leaders.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ElectionList {
    /// Last name of the previous page; by default the first page is sent.
    pub after: Option<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ElectionListPage {
    pub elections: Vec<ListedElection>,
    pub has_more: bool,
}

/// Leader of an election.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ListedElection {
    pub election: String,
    pub node: String,
    /// Fencing token of the leadership.
    #[schemars(with = "u64")]
    pub token: FencingToken,
    pub asked_to_resign: bool,
}

impl Handler for ElectionList {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let page = call.node.consensus.elections.list(self.after.as_deref()).await?;
        let elections = page.elections.iter().map(|(name, leader)| ListedElection {
            election: name.to_string(),
            node: leader.node.to_string(),
            token: leader.token,
            asked_to_resign: leader.is_asked_to_resign,
        });
        Ok(ElectionListPage { elections: elections.collect(), has_more: page.has_more })
    }
}

/// Ask the leader of an election to resign.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ElectionResign {
    /// The election.
    pub name: String,
    /// Time to wait for the end of the leadership, in milliseconds, at most 50000; by default none.
    pub within_ms: Option<u64>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ResignResult {
    /// Fencing token of the leadership; `null` if there is no leader.
    #[schemars(with = "Option<u64>")]
    pub token: Option<FencingToken>,
    /// True if the leadership has ended in time.
    pub resigned: bool,
}

impl Handler for ElectionResign {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let elections = &call.node.consensus.elections;
        let within = self.within_ms.map(timeout).transpose()?;
        let token = elections.resign(&self.name).await?;
        let (Some(token), Some(within)) = (token, within) else {
            return Ok(ResignResult { token, resigned: false });
        };

        let ended = async {
            let mut observation = elections.observe(&self.name)?;
            loop {
                if let Ok(LeaderUpdate::State(state)) = next_update(&mut observation).await?
                    && state.leader.is_none_or(|leader| leader.token != token)
                {
                    return Ok::<_, RequestFailure>(());
                }
            }
        };

        let ended = tokio::time::timeout(within, ended).await.ok().transpose();
        // The leader has been asked, so the code of a failure must say that the request may have run.
        let ended =
            ended.map_err(|failure| RequestFailure::new(ErrorCode::Failed, failure.message))?;
        Ok(ResignResult { token: Some(token), resigned: ended.is_some() })
    }
}

/// Leaders of an election as they change. The id of an event is its revision.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ElectionObserve {
    /// The election.
    pub name: String,
}

#[derive(Debug, Serialize, JsonSchema)]
pub(crate) struct ElectionBegin {
    election: String,
}

#[derive(Debug, Serialize, JsonSchema)]
#[serde(untagged)]
pub(crate) enum ObservationEvent {
    State(ElectionState),
    Replaced(ElectionEvent),
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ElectionState {
    pub revision: u64,
    pub leader: Option<ElectionLeader>,
    /// True if earlier leaders may have been missed.
    pub gap: bool,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema, Default)]
pub struct ElectionEvent {
    /// `elected`, `deposed` or `cluster_replaced`.
    pub event: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<u64>")]
    pub token: Option<FencingToken>,
    #[serde(rename = "why", skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_cluster: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub found_cluster: Option<String>,
}

impl ElectionEvent {
    fn of_replacement(Replaced { used, found }: &Replaced) -> Self {
        Self {
            event: "cluster_replaced".into(),
            used_cluster: Some(used.to_string()),
            found_cluster: Some(found.to_string()),
            ..Self::default()
        }
    }
}

impl StreamHandler for ElectionObserve {
    type Begin = ElectionBegin;
    type Source = Observation;

    async fn open(
        self,
        node: &NodeContext,
        resumption: &Resumption,
    ) -> Result<(StreamItem<Self::Begin>, Self::Source), RequestFailure> {
        let observation = node.consensus.elections.observe(&self.name)?;
        let first = StreamItem::event(&ElectionBegin { election: self.name });
        Ok(match resumption.last_number()? {
            Some(revision) => (first.with_id(revision), observation.after(revision)),
            None => (first, observation),
        })
    }
}

impl EventSource for Observation {
    type Event = ObservationEvent;

    async fn next_item(&mut self) -> Option<Result<StreamItem<Self::Event>, RequestFailure>> {
        loop {
            return Some(match next_update(self).await {
                Ok(Ok(LeaderUpdate::State(Observed { revision, leader, has_gap }))) => {
                    let state = ElectionState {
                        revision,
                        leader: leader.as_ref().map(Into::into),
                        gap: has_gap,
                    };
                    Ok(StreamItem::event(&ObservationEvent::State(state)).with_id(revision))
                }
                Ok(Ok(LeaderUpdate::Progress(revision))) => Ok(StreamItem::progress(revision)),
                Ok(Ok(_)) => continue,
                Ok(Err(replaced)) => Ok(StreamItem::event(&ObservationEvent::Replaced(
                    ElectionEvent::of_replacement(&replaced),
                ))),
                Err(failure) => Err(failure),
            });
        }
    }
}

/// Returns the next state, or the replacement of the cluster. Retries while no voter responds.
async fn next_update(
    observation: &mut Observation,
) -> Result<Result<LeaderUpdate, Replaced>, RequestFailure> {
    loop {
        match observation.next_update().await {
            Ok(update) => return Ok(Ok(update)),
            Err(Error::Kv(kv::Error::ClusterReplaced { used, found, .. })) => {
                return Ok(Err(Replaced { used, found }));
            }
            Err(Error::Kv(error))
                if !matches!(error, kv::Error::Refused(_) | kv::Error::Forbidden(_)) =>
            {
                tracing::warn!(%error, "no voter responded to an election observer; retrying");
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// Campaign in an election, until the client disconnects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ElectionCampaign {
    /// The election.
    pub name: String,
    /// TTL of the leadership without contact to the voters, in milliseconds.
    pub ttl_ms: u64,
}

/// Candidacy of a client.
pub(crate) struct CampaignSource {
    candidacy: Candidacy,
    /// Leadership that is held until the client has received the event of its end. Before that no
    /// other candidate is elected, unless the lease expires.
    leadership: Option<Leadership>,
    is_deposed: bool,
    obstacle: watch::Receiver<Option<kv::Error>>,
}

impl StreamHandler for ElectionCampaign {
    type Begin = ElectionBegin;
    type Source = CampaignSource;

    async fn open(
        self,
        node: &NodeContext,
        _resumption: &Resumption,
    ) -> Result<(StreamItem<Self::Begin>, Self::Source), RequestFailure> {
        let candidacy =
            node.consensus.elections.campaign(&self.name, Options { ttl_ms: self.ttl_ms })?;
        let mut obstacle = candidacy.obstacle();
        obstacle.mark_changed();
        let source = CampaignSource { candidacy, leadership: None, is_deposed: false, obstacle };
        Ok((StreamItem::event(&ElectionBegin { election: self.name }), source))
    }
}

impl EventSource for CampaignSource {
    type Event = ElectionEvent;

    async fn next_item(&mut self) -> Option<Result<StreamItem<Self::Event>, RequestFailure>> {
        if std::mem::take(&mut self.is_deposed) {
            // The event of the end has been sent.
            self.leadership = None;
        }

        let event = loop {
            tokio::select! {
                biased;
                event = self.candidacy.next() => break event?,
                Ok(()) = self.obstacle.changed() => {
                    if let Some(error) = self.obstacle.borrow_and_update().as_ref() {
                        return Some(Ok(StreamItem::blocked(error)));
                    }
                }
            }
        };

        let event = match event {
            Event::Elected(leadership) => {
                let token = Some(self.leadership.insert(leadership).token());
                ElectionEvent { event: "elected".into(), token, ..ElectionEvent::default() }
            }
            Event::Deposed { token, why: reason } => {
                self.is_deposed = true;
                let clusters = match &reason {
                    LossReason::ClusterReplaced(replaced) => {
                        ElectionEvent::of_replacement(replaced)
                    }
                    _ => ElectionEvent::default(),
                };
                ElectionEvent {
                    event: "deposed".into(),
                    token: Some(token),
                    reason: Some(reason.name().into()),
                    ..clusters
                }
            }
        };
        Some(Ok(StreamItem::event(&event)))
    }
}
