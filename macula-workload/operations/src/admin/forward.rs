//! Admin requests that one node passes to another, so that one console shows any node.
//!
//! The first node checks the token of its client. The second one sees only the certificate of the first, and checks that
//! against the right for the scope of the operation. Only operations about a node's own state are passed on.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::error_code::ErrorCode;
use macula_core::escape;
use macula_core::identity::NodeId;
use macula_core::network::{
    BoxedFuture, Caller, OPERATOR, RequestClient as _, RequestClientError, RequestHandler,
    RequestRefusal, ReservedOperation, VOTER,
};
use macula_infra::access::Authorizer;
use macula_infra::remote::{ServeError, ServiceRegistration};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use tokio::sync::Semaphore;

use super::context::NodeContext;
use super::dispatch::{AdminCall, AdminResponse, ParsedRequest, SingleRequest};
use super::failure::{RequestFailure, shortened};
use super::limits::too_many_requests;
use super::naming;
use super::operation::OperationEntry;
use super::scope::{AdminScope, Grant};

/// Name of the port, which access rules know as `macula.admin`.
const PORT: &str = "macula/admin";

/// Maximum number of requests of other nodes that a node handles at the same time.
const REQUESTS_MAX: usize = 16;

/// Maximum length of a request in bytes.
const REQUEST_LEN_MAX: usize = 16 << 10;

/// Maximum length of the description of a client in bytes.
const CLIENT_LEN_MAX: usize = 200;

/// Time limit for the other node. The restart of an actor may take ten seconds.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Request to the port, as JSON.
#[derive(Debug, Serialize, Deserialize)]
struct ForwardedRequest {
    command: String,
    fields: Map<String, Value>,
    /// Description of the client, for the audit.
    client: String,
    sees_entity_ids: bool,
}

/// Response of the port, as JSON.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum ForwardedResponse {
    Ok(Value),
    Failed { code: ErrorCode, message: String },
}

/// Handler of the port.
#[derive(Debug, Clone)]
struct AdminPort {
    node: Arc<NodeContext>,
    permits: Arc<Semaphore>,
}

/// Serves the admin requests of other nodes, until the result is dropped.
///
/// # Errors
///
/// If the node serves them already.
pub fn serve_other_nodes(node: &NodeContext) -> Result<ServiceRegistration, ServeError> {
    let permits = Arc::new(Semaphore::new(REQUESTS_MAX));
    node.mesh.serve_port(PORT, Arc::new(AdminPort { node: Arc::new(node.clone()), permits }))
}

/// Returns the node that a client names for a request, or `None` for this node.
pub(super) async fn other_node(
    call: &AdminCall<'_>,
    mut name: String,
) -> Result<Option<NodeId>, RequestFailure> {
    if !call.entry.is_forwarded() {
        return Err(RequestFailure::invalid("this operation runs only on the node that gets it"));
    }

    naming::resolve_all(call.node, call.entry.command, vec![&mut name]).await?;
    let node: NodeId = name.parse().map_err(RequestFailure::invalid)?;
    Ok((node != call.node.mesh.node()).then_some(node))
}

/// Checks the rights of the client to a request, and has another node handle it.
pub(super) async fn send(
    call: &AdminCall<'_>,
    to: NodeId,
    request: Box<dyn SingleRequest>,
    fields: Map<String, Value>,
) -> Result<AdminResponse, RequestFailure> {
    call.check_data(&request.used_data(), false)?;

    let request = ForwardedRequest {
        command: call.entry.command.to_owned(),
        fields,
        client: call.client.clone(),
        sees_entity_ids: call.sees_entity_ids(),
    };
    let request = serde_json::to_vec(&request).map_err(RequestFailure::invalid)?;
    let port = call.node.mesh.port_client(PORT);
    let response = port.call(to, request.into(), RESPONSE_TIMEOUT).await;
    let response = response.map_err(|error| unanswered(call, to, error))?;
    decode_response(to, &response)
}

fn decode_response(from: NodeId, response: &[u8]) -> Result<AdminResponse, RequestFailure> {
    match serde_json::from_slice(response) {
        Ok(ForwardedResponse::Ok(json)) => Ok(AdminResponse { json, shortfall: None }),
        Ok(ForwardedResponse::Failed { code, message }) => Err(RequestFailure::new(code, message)),
        Err(error) => {
            let reason = format!("cannot decode the response of {}: {error}", from.short());
            Err(RequestFailure::new(ErrorCode::Unknown, reason))
        }
    }
}

/// Explains why another node has not handled a request.
fn unanswered(call: &AdminCall<'_>, node: NodeId, error: RequestClientError) -> RequestFailure {
    let membership = call.node.mesh.membership();
    let name = membership.names().get(&node).map_or_else(|| node.short(), ToString::to_string);

    let (code, reason) = match error {
        RequestClientError::NotServed(_) => not_served(membership.version_of(node).as_deref()),
        RequestClientError::Forbidden(reason) => (
            ErrorCode::Forbidden,
            format!(
                "is closed to this node: {reason}. Use the console of an operator or a voter, or add an access rule"
            ),
        ),
        RequestClientError::Unreachable(reason) => {
            (ErrorCode::Unavailable, format!("cannot be reached: {reason}"))
        }
        RequestClientError::Refused(reason) => (ErrorCode::Failed, format!("refuses: {reason}")),
        error if call.entry.scope == AdminScope::Operate => {
            (ErrorCode::Unknown, format!("has not confirmed the action: {error}"))
        }
        error => (ErrorCode::Unavailable, format!("has sent {error}")),
    };
    RequestFailure::new(code, format!("the node {name} {reason}"))
}

/// Explains why a node with this release does not serve the port.
fn not_served(release: Option<&str>) -> (ErrorCode, String) {
    match release {
        Some(release) if release != env!("CARGO_PKG_VERSION") => (
            ErrorCode::Unsupported,
            format!(
                "runs Macula {release}, and only 0.5.0 or later shows itself to other nodes: open its own console, or upgrade it"
            ),
        ),
        _ => (ErrorCode::Unavailable, "is starting or stopping: try again later".to_owned()),
    }
}

impl RequestHandler for AdminPort {
    fn serve(&self, _from: NodeId, _request: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        Box::pin(std::future::ready(Err("the rights of the caller are unknown".to_owned())))
    }

    fn serve_caller(
        &self,
        caller: Caller,
        request: Bytes,
    ) -> BoxedFuture<'static, Result<Bytes, RequestRefusal>> {
        let port = self.clone();
        Box::pin(async move {
            let (entry, request) = admit(port.node.mesh.access(), &caller, &request)?;
            let response = match port.respond(caller.node(), entry, request).await {
                Ok(json) => ForwardedResponse::Ok(json),
                Err(RequestFailure { code, message, .. }) => {
                    ForwardedResponse::Failed { code, message }
                }
            };
            let json = serde_json::to_vec(&response);
            json.map(Bytes::from).map_err(|error| RequestRefusal::Failed(error.to_string()))
        })
    }
}

/// Parses a request, and checks that its operation is open to the caller.
fn admit(
    access: &Authorizer,
    caller: &Caller,
    request: &[u8],
) -> Result<(&'static OperationEntry, ForwardedRequest), RequestRefusal> {
    if request.len() > REQUEST_LEN_MAX {
        return Err(RequestRefusal::Failed(format!(
            "a request has at most {REQUEST_LEN_MAX} bytes"
        )));
    }
    let request: ForwardedRequest = serde_json::from_slice(request)
        .map_err(|error| RequestRefusal::Failed(format!("invalid request: {error}")))?;

    let entry = OperationEntry::find(&request.command).filter(|entry| entry.is_forwarded());
    let entry = entry.ok_or_else(|| {
        let command = shortened(&request.command);
        RequestRefusal::Failed(format!("other nodes cannot request {command:?}"))
    })?;

    let name = format!("macula.admin.{}", entry.scope.name());
    let right = ReservedOperation { name: &name, roles: &[OPERATOR, VOTER], is_exempt: false };
    caller.check_operation(right).map_err(RequestRefusal::Forbidden)?;

    // Without roles or a rule, each member has each reserved right. An upgrade must not open the log to all of them.
    if !access.restricts(&name) {
        let reason = "no realm and no rule reserves this for operators, so no node may do it";
        return Err(RequestRefusal::Forbidden(caller.deny(&name, reason)));
    }

    // The caller's word on its client counts only if the caller itself may see the ids.
    let data = ReservedOperation { name: "macula.admin.data", ..right };
    let sees_entity_ids =
        request.sees_entity_ids && access.restricts(data.name) && caller.may(data);
    Ok((entry, ForwardedRequest { sees_entity_ids, ..request }))
}

impl AdminPort {
    async fn respond(
        &self,
        from: NodeId,
        entry: &'static OperationEntry,
        request: ForwardedRequest,
    ) -> Result<Value, RequestFailure> {
        let _permit =
            self.permits.try_acquire().map_err(|_full| too_many_requests(REQUESTS_MAX))?;
        let parsed = (entry.parse)(request.fields.into()).map_err(RequestFailure::invalid)?;
        let ParsedRequest::Single(parsed) = parsed else {
            return Err(RequestFailure::invalid("streams are not passed on"));
        };

        // The proven part comes first in the audit.
        let client = format!("{from} for {}", escape::truncated(&request.client, CLIENT_LEN_MAX));
        let is_restricted = entry.scope == AdminScope::Read && !request.sees_entity_ids;
        let grant = if is_restricted { Grant::reader() } else { Grant::All };

        let node = &*self.node;
        let mut call =
            AdminCall { node, entry, client, grant: &grant, upload: None, download: None };
        Ok(parsed.respond(&mut call).await?.json)
    }
}

#[cfg(test)]
mod tests;
