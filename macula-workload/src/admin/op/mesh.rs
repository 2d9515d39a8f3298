//! Operations about the members of the mesh, and the connections to them.

use std::net::SocketAddr;
use std::sync::Arc;

use macula_infra::nat::RelayReason;
use macula_infra::transport::Side;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::variant_name;
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::Handler;

/// Members of the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Peers {}

#[derive(Serialize, JsonSchema)]
pub(crate) struct PeerList {
    node: String,
    version: Option<Arc<str>>,
    /// False until the node has joined its mesh.
    known: bool,
    peers: Vec<PeerStatus>,
    /// Kind of NAT in front of the node.
    nat: &'static str,
    /// Relays at which the node has a reservation.
    relays: Vec<String>,
    /// Number of nodes that have a reservation at this one.
    relayed_nodes: usize,
    relayed_circuits: usize,
}

#[derive(Serialize, JsonSchema)]
struct PeerStatus {
    node: String,
    /// `alive` or `suspect`.
    status: String,
    role: String,
    #[serde(rename = "life")]
    /// Incarnation of the node.
    incarnation: u64,
    version: Option<Arc<str>>,
    connected: bool,
    /// Relay between the two nodes.
    via: Option<String>,
    path: Option<&'static str>,
    /// Reason why the path is not direct.
    path_reason: Option<&'static str>,
    addresses: Vec<SocketAddr>,
}

impl Handler for Peers {
    type Response = PeerList;

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let mesh = &call.node.mesh;
        let (links, paths) = (mesh.links(), mesh.paths());
        let peers = mesh.membership().members().into_iter().map(|member| {
            let node = member.contact.node;
            PeerStatus {
                node: node.to_string(),
                status: variant_name(member.status),
                role: variant_name(member.role),
                incarnation: member.life,
                version: mesh.membership().version_of(node),
                connected: links.iter().any(|link| link.node() == node),
                via: mesh.relay_of(node).map(|relay| relay.to_string()),
                path: paths.get(&node).map(|path| path.kind.name()),
                path_reason: paths.get(&node).and_then(|path| path.reason).map(RelayReason::name),
                addresses: member.contact.addresses,
            }
        });
        let carried = mesh.relay().carried();
        Ok(PeerList {
            node: mesh.node().to_string(),
            version: mesh.membership().version_of(mesh.node()),
            known: *mesh.membership().is_known().borrow(),
            peers: peers.collect(),
            nat: mesh.nat().reachability().nat.name(),
            relays: mesh.relay().places().iter().map(ToString::to_string).collect(),
            relayed_nodes: carried.reservations,
            relayed_circuits: carried.circuits,
        })
    }
}

/// Connections to other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Connections {}

#[derive(Serialize, JsonSchema)]
pub(crate) struct ConnectionList {
    connections: Vec<ConnectionStatus>,
}

#[derive(Serialize, JsonSchema)]
struct ConnectionStatus {
    node: String,
    path: &'static str,
    /// Reason why the path is not direct.
    path_reason: Option<&'static str>,
    address: String,
    /// Relay between the two nodes.
    via: Option<String>,
    round_trip_ms: Option<f64>,
    /// True if this node has made the connection.
    dialled: bool,
    /// Number of operations that use the connection.
    in_flight: u64,
    leaving: bool,
}

impl Handler for Connections {
    type Response = ConnectionList;

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let mesh = &call.node.mesh;
        let connections = mesh.links().into_iter().map(|link| {
            let (peer, path) = (link.peer(), mesh.nat().path(&link));
            ConnectionStatus {
                node: link.node().to_string(),
                path: path.kind.name(),
                path_reason: path.reason.map(RelayReason::name),
                address: peer.address.to_string(),
                via: mesh.relay_of(link.node()).map(|relay| relay.to_string()),
                round_trip_ms: peer.round_trip().map(|took| took.as_secs_f64() * 1_000.0),
                dialled: peer.side == Side::Dialler,
                in_flight: link.in_flight(),
                leaving: link.is_draining(),
            }
        });
        Ok(ConnectionList { connections: connections.collect() })
    }
}
