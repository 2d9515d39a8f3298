//! Reports of voters about themselves, on which changes of the cluster depend.

use std::time::Duration;

use macula_core::identity::NodeId;
use macula_core::network::{RequestClient, RequestClientError};
use macula_platform_raft::round_trips;

pub(crate) use super::VoterReport;
use super::{KvErrorResponse, KvRequest, KvResponse, read, record_denial, write};

impl VoterReport {
    /// Returns true if the member leads, and a majority has acknowledged that.
    pub(crate) fn leads(&self) -> bool {
        self.status.is_in_touch && self.status.leader == Some(self.status.member)
    }
}

/// Response of a node whose voter was retired.
pub(in crate::kv) const RETIRED: &str = "the node is a client, and its voter was retired";

/// Reason why a node has sent no report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum NoReport {
    /// The node has no voter that this node may ask.
    NoVoter,
    /// The node does not respond, or its voter does not run.
    Silent,
}

/// Asks a node for the report of its member.
pub(crate) async fn report_of(
    call: &dyn RequestClient,
    node: NodeId,
    timeout: Duration,
) -> Result<VoterReport, NoReport> {
    let send = async |request| {
        let encoded =
            write(&request).map_err(|error| RequestClientError::Refused(error.to_string()))?;
        let response = call.call(node, encoded, timeout + round_trips(call, node)).await?;
        Ok(read(&response).ok())
    };

    // A voter of release 0.1.0 knows only the request for its status.
    let response = match send(KvRequest::Report).await {
        Err(RequestClientError::Refused(_unknown_request)) => send(KvRequest::Status).await,
        response => response,
    };
    record_denial(call, node, response.as_ref().err());

    let report = match response {
        Ok(Some(KvResponse::Report(report))) => *report,
        Ok(Some(KvResponse::Status(status))) => VoterReport::legacy(*status),
        Err(RequestClientError::NotServed(_) | RequestClientError::Forbidden(_)) => {
            return Err(NoReport::NoVoter);
        }
        Ok(Some(KvResponse::Declined(KvErrorResponse::Unavailable(reason))))
            if reason == RETIRED =>
        {
            return Err(NoReport::NoVoter);
        }
        _ => return Err(NoReport::Silent),
    };
    if report.status.member.node() == Ok(node) { Ok(report) } else { Err(NoReport::NoVoter) }
}
