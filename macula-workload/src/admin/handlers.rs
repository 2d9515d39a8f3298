//! Handlers of admin requests.

pub(super) mod crdt;
mod dht;
pub(super) mod election;
pub(super) mod kv;
mod naming;
mod raft;
mod rpc;
pub(super) mod status;
mod tree;

use std::time::Duration;

use macula_core::audit::{ChangeRecorder as _, RequestOrigin, RequestedChange};
use macula_core::clock::{Clock as _, TokioClock};
use macula_infra::access::DenialRecord;
use macula_infra::mesh::Mesh;
use macula_infra::nat::RelayReason;
use macula_infra::transport::Side;
use macula_platform::consensus::Consensus;
use macula_platform::kv::Backup;
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};

use super::context::NodeContext;
use super::request::{
    AdminRequest, ExtendedRequest, Request, RequestFailure, Response, WITHIN_MAX, no_answer,
    waited, with,
};
use super::topics;
use crate::telemetry;
use crdt::ReplicationLevel;
use raft::ClusterOperation;

/// Handles a request of the operator `by`. Nodes may be given by name.
pub(super) async fn answer(
    about: &NodeContext,
    by: &str,
    request: AdminRequest,
) -> Result<Value, RequestFailure> {
    let (request, is_forced) = match request {
        AdminRequest::Basic(request) => (request, false),
        AdminRequest::Extended(ExtendedRequest::Forced { request }) => (request, true),
        AdminRequest::Extended(ExtendedRequest::CancelDrain {}) => {
            return audited(about, by, action_of(&request), tree::cancel_drain(about)).await;
        }
        AdminRequest::Extended(ExtendedRequest::PublishBytes {
            topic,
            value_hex,
            at_least_once,
            retain,
            keep,
        }) => {
            let (value, options) =
                (kv::bytes_of(&value_hex)?, topics::options(at_least_once, retain, keep));
            return Box::pin(topics::publish(&about.mesh, &topic, value, options)).await;
        }
        AdminRequest::Extended(extended) => {
            let action = action_of(&AdminRequest::Extended(extended.clone()));
            let kv = about.agreement.kv.for_new_user();
            let answer = audited(about, by, action, Box::pin(kv::answer_extended(&kv, extended)));
            return Ok(naming::named(about, answer.await?));
        }
    };
    let request = Box::pin(naming::resolved(about, request)).await?;
    let action = request.action().map(|action| {
        let fields = serde_json::to_value(&request).unwrap_or_default();
        (action, with(fields, "force", is_forced.then_some(true)))
    });
    audited(about, by, action, respond(about, request, is_forced)).await
}

/// Handles a request for a backup or its restore, whose bytes follow the response or the request.
pub(super) async fn transfer_backup(
    about: &NodeContext,
    by: &str,
    request: AdminRequest,
    read: impl AsyncRead + Unpin,
    mut write: impl AsyncWrite + Unpin,
) -> std::io::Result<()> {
    let (kv, mut turn, mut saved) = (about.agreement.kv.for_new_user(), None, None);
    let handling = async {
        turn = Some(kv::backup::turn().await?);
        if let AdminRequest::Extended(ExtendedRequest::KvRestore { len, force }) = request {
            return kv::backup::restore(&kv, read, len, force).await;
        }
        Ok(json!({ "len": saved.insert(kv.backup().await?).as_bytes().len() }))
    };
    let answer = audited(about, by, action_of(&request), handling).await;
    let mut line = serde_json::to_vec(&answer.map_or_else(Response::from, Response::Ok))?;
    line.push(b'\n');
    let sending = async {
        write.write_all(&line).await?;
        write.write_all(saved.as_ref().map(Backup::as_bytes).unwrap_or_default()).await
    };
    tokio::time::timeout(kv::backup::TRANSFER_WITHIN, sending).await?
}

/// Returns the name and the fields of an action of operators. `None` for all other requests.
fn action_of(request: &AdminRequest) -> Option<(&'static str, Value)> {
    Some((request.action()?, serde_json::to_value(request).unwrap_or_default()))
}

/// Handles a request. An action is recorded in the log, the events and the audit.
async fn audited(
    about: &NodeContext,
    by: &str,
    action: Option<(&'static str, Value)>,
    handling: impl Future<Output = Result<Value, RequestFailure>>,
) -> Result<Value, RequestFailure> {
    let Some((action, fields)) = action else { return handling.await };
    tracing::info!(action = %fields, "operator requested an action");
    let name = parameters(&fields);
    about.events.push("action", fields.clone());
    let answer = handling.await;
    let refusal = answer
        .as_ref()
        .err()
        .map(|(RequestFailure::Failed(why) | RequestFailure::Wrong(why))| why.clone());
    if let Some(why) = &refusal {
        about.events.push("action", with(fields, "error", Some(why.as_str())));
    }
    let origin = RequestOrigin::Operator(by.to_owned());
    about.mesh.access().audit().record(RequestedChange { origin, action, name, refusal });
    answer
}

/// Records in the audit that a client of an admin interface was refused.
pub(super) fn deny(mesh: &Mesh, action: &'static str, by: &str, why: &str) {
    let (at, name, why) = (TokioClock.since_epoch(), by.to_owned(), why.to_owned());
    mesh.access().audit().record_denial(DenialRecord { at, node: None, action, name, why });
}

/// Formats the parameters of an action for the audit.
fn parameters(fields: &Value) -> String {
    let fields = fields.as_object().into_iter().flatten();
    let fields = fields.filter(|(name, value)| *name != "command" && !value.is_null());
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    fields.map(|(name, value)| format!("{name}={}", text(value))).collect::<Vec<_>>().join(" ")
}

async fn respond(
    about: &NodeContext,
    request: Request,
    is_forced: bool,
) -> Result<Value, RequestFailure> {
    // Responses of procedures and CRDT values are user data, to which no node names are added.
    let is_own = matches!(request, Request::RpcCall { .. } | Request::CrdtGet { .. });
    let answer = Box::pin(answered(about, request, is_forced)).await?;
    Ok(if is_own { answer } else { naming::named(about, answer) })
}

async fn answered(
    about: &NodeContext,
    request: Request,
    is_forced: bool,
) -> Result<Value, RequestFailure> {
    let NodeContext { mesh, agreement, crdts, .. } = about;
    let Consensus { kv, elections, .. } = agreement;
    match request {
        Request::Peers {} => Ok(peers(mesh)),
        Request::DhtGet { space, name } => dht::get(mesh, &space, &name).await,
        Request::DhtPut { space, name, value, ttl_s, expected, quorum } => {
            let (place, ttl) = ((space.as_str(), name.as_bytes()), Duration::from_secs(ttl_s));
            dht::put(mesh, place, value, ttl, expected, &quorum).await
        }
        Request::DhtProviders { space, name, max } => {
            dht::providers(mesh, &space, &name, max).await
        }
        Request::DhtLookup { space, name } => dht::lookup(mesh, &space, &name).await,
        Request::DhtTable {} => Ok(dht::table(mesh)),
        Request::Audit {} => Ok(audit(mesh)),
        Request::RpcList {} => Ok(rpc::list(mesh)),
        Request::RpcProviders { procedure } => rpc::providers(mesh, &procedure).await,
        Request::RpcCall { procedure, question, within_ms } => {
            let within = waited(Some(within_ms))?.unwrap_or(WITHIN_MAX);
            rpc::call(mesh, &procedure, &question, within).await
        }
        Request::Publish { topic, value, at_least_once, retain, keep } => {
            let options = topics::options(at_least_once, retain, keep);
            topics::publish(mesh, &topic, value.into(), options).await
        }
        Request::KvGet { .. }
        | Request::KvPut { .. }
        | Request::KvDelete { .. }
        | Request::KvTxn { .. }
        | Request::KvGrant { .. }
        | Request::KvKeepAlive { .. }
        | Request::KvRevoke { .. }
        | Request::KvLeases {}
        | Request::KvRange { .. } => kv::answer(&kv.for_new_user(), request).await,
        Request::CrdtGet { key, level, within_ms } => {
            crdt::get(crdts, &key, ReplicationLevel::read(&level, within_ms)?).await
        }
        Request::CrdtKeys { bucket, prefix } => crdt::keys(crdts, bucket, &prefix).await,
        Request::CrdtUpdate { key, kind, deed, level, within_ms } => {
            let terms = ReplicationLevel::read(&level, within_ms)?;
            crdt::update(crdts, (&key, kind.as_deref()), deed, terms).await
        }
        Request::CrdtRelease { bucket, level, within_ms } => {
            crdt::release(crdts, &bucket, ReplicationLevel::read(&level, within_ms)?).await
        }
        Request::CrdtRetire { bucket, node, even_if_alive } => {
            crdt::retire(about, &bucket, (&node, even_if_alive)).await
        }
        Request::ElectionList { after } => election::list(elections, after.as_deref()).await,
        Request::ElectionResign { name, within_ms } => {
            election::resign(elections, &name, waited(within_ms)?).await
        }
        Request::RaftStatus { node } => raft::status(about, node).await,
        Request::Drain { within_ms } => tree::drain(about, within_ms, is_forced).await,
        Request::RaftRebuild {} => raft::rebuild(about).await,
        Request::RaftRecover { confirmed } => raft::recover(about, confirmed).await,
        request => match cluster_operation(request) {
            Ok(operation) => raft::operate(about, operation, is_forced).await,
            Err(request) => operate(about, *request).await,
        },
    }
}

/// Returns the change of the Raft cluster that a request asks for. Other requests are returned as errors.
fn cluster_operation(request: Request) -> Result<ClusterOperation, Box<Request>> {
    Ok(match request {
        Request::RaftAddVoter { node } => ClusterOperation::AddVoter(node),
        Request::RaftAddLearner { node } => ClusterOperation::AddLearner(node),
        Request::RaftRemove { node } => ClusterOperation::Remove(node),
        Request::RaftReplace { old, new } => ClusterOperation::Replace(old, new),
        Request::RaftTransfer { node } => ClusterOperation::Transfer(node),
        Request::RaftSnapshot { node } => ClusterOperation::Snapshot(node),
        request => return Err(Box::new(request)),
    })
}

/// Handles requests of operators about the node itself. All other requests start a stream, and have
/// no single response.
async fn operate(about: &NodeContext, request: Request) -> Result<Value, RequestFailure> {
    match request {
        Request::Status {} => Ok(status::status(about).await),
        Request::Tree {} => tree::tree(about).await,
        Request::Connections {} => Ok(connections(&about.mesh)),
        Request::Topics {} => Ok(topics::list(&about.mesh)),
        Request::Metrics {} => Ok(json!({ "text": metrics(about).await })),
        Request::RecentEvents {} => Ok(json!({ "events": about.events.after(0) })),
        Request::RestartActor { path } => tree::restart(about, &path).await,
        Request::StopActor { path } => tree::stop(about, &path).await,
        Request::Config {} => Ok(json!({ "settings": about.settings })),
        Request::LogLevel { filter } => log_level(&filter),
        _ => Err(no_answer()),
    }
}

fn log_level(filter: &str) -> Result<Value, RequestFailure> {
    match telemetry::set_log_level(filter) {
        Some(Ok(())) => Ok(json!({ "filter": filter })),
        Some(Err(why)) => {
            Err(RequestFailure::Wrong(format!("invalid log filter {filter:?}: {why}")))
        }
        None => Err(RequestFailure::failed(
            "the program of this node does not support changes of the log level: start its log with macula_workload::telemetry::start_log",
        )),
    }
}

fn audit(mesh: &Mesh) -> Value {
    let refused = mesh.access().audit().recent().into_iter().map(|entry| {
        json!({
            "at_s": entry.at.as_secs(),
            "node": entry.node.map(|node| node.to_string()),
            "action": entry.action,
            "name": entry.name,
            "why": entry.why,
        })
    });
    let changes = mesh.access().audit().changes().into_iter().map(|entry| {
        let RequestedChange { origin, action, name, refusal } = entry.change;
        let (node, operator) = match origin {
            RequestOrigin::Node(node) => (Some(node.to_string()), None),
            RequestOrigin::Operator(operator) => (None, Some(operator)),
        };
        json!({
            "at_s": entry.at.as_secs(),
            "node": node,
            "operator": operator,
            "action": action,
            "name": name,
            "allowed": refusal.is_none(),
            "why": refusal,
        })
    });
    json!({ "refused": refused.collect::<Vec<_>>(), "changes": changes.collect::<Vec<_>>() })
}

/// The metrics of this process, unless the program records them elsewhere.
pub(super) async fn metrics(about: &NodeContext) -> Option<String> {
    let tree = about.snapshot().await;
    let is_ready = status::findings_in(about, tree.as_ref()).is_empty();
    telemetry::render(&about.mesh, tree.as_ref(), is_ready)
}

fn connections(mesh: &Mesh) -> Value {
    let links = mesh.links().into_iter().map(|link| {
        let (peer, path) = (link.peer(), mesh.nat().path(&link));
        json!({
            "node": link.node().to_string(),
            "path": path.kind.name(),
            "path_reason": path.reason.map(RelayReason::name),
            "address": peer.address.to_string(),
            "via": mesh.relay_of(link.node()).map(|relay| relay.to_string()),
            "round_trip_ms": peer.round_trip().map(|took| took.as_secs_f64() * 1_000.0),
            "dialled": peer.side == Side::Dialler,
            "in_flight": link.in_flight(),
            "leaving": link.is_draining(),
        })
    });
    json!({ "connections": links.collect::<Vec<_>>() })
}

fn peers(mesh: &Mesh) -> Value {
    let (links, paths) = (mesh.links(), mesh.paths());
    let peers: Vec<Value> = mesh
        .membership()
        .members()
        .into_iter()
        .map(|member| {
            let node = member.contact.node;
            let is_connected = links.iter().any(|link| link.node() == node);
            json!({
                "node": node.to_string(),
                "status": format!("{:?}", member.status).to_lowercase(),
                "role": format!("{:?}", member.role).to_lowercase(),
                "life": member.life,
                "version": mesh.membership().version_of(node).as_deref(),
                "connected": is_connected,
                "via": mesh.relay_of(node).map(|relay| relay.to_string()),
                "path": paths.get(&node).map(|path| path.kind.name()),
                "path_reason": paths.get(&node).and_then(|path| path.reason).map(RelayReason::name),
                "addresses": member.contact.addresses,
            })
        })
        .collect();
    let carried = mesh.relay().carried();
    let places: Vec<String> = mesh.relay().places().iter().map(ToString::to_string).collect();
    json!({
        "node": mesh.node().to_string(),
        "version": mesh.membership().version_of(mesh.node()).as_deref(),
        "known": *mesh.membership().is_known().borrow(),
        "peers": peers,
        "nat": mesh.nat().reachability().nat.name(),
        "relays": places,
        "relayed_nodes": carried.reservations,
        "relayed_circuits": carried.circuits,
    })
}
