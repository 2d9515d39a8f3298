//! The configuration file with which a new node begins.

use std::fmt::Display;
use std::net::SocketAddr;

use macula_core::identity::NodeId;
use macula_infra::bootstrap::Seed;

use crate::identity::{NODE_CERTIFICATE, NODE_KEY, REALM_CERTIFICATES};

/// Content of a new node's configuration file. No value has a quote or a line break, so none is escaped.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct InitialConfig {
    /// Id of the node.
    pub node: NodeId,
    /// Name of the node.
    pub name: String,
    /// Address to listen on.
    pub listen: SocketAddr,
    /// Seeds of the mesh.
    pub seeds: Vec<Seed>,
    /// Value of `mesh.realm`, unless it has its default.
    pub mesh_realm: Option<String>,
    /// Further tables, as TOML.
    pub tables: String,
    /// Another node with its addresses.
    pub peer: Option<(NodeId, Vec<SocketAddr>)>,
}

impl InitialConfig {
    /// Creates the configuration of a node without seeds.
    #[must_use]
    pub const fn new(node: NodeId, name: String, listen: SocketAddr) -> Self {
        Self {
            node,
            name,
            listen,
            seeds: Vec::new(),
            mesh_realm: None,
            tables: String::new(),
            peer: None,
        }
    }

    /// Returns the text of the file.
    #[must_use]
    pub fn to_toml(&self) -> String {
        let Self { node, name, listen, tables, .. } = self;
        let seeds = quoted(&self.seeds);
        let realm = self.mesh_realm.as_ref().map(|realm| format!("realm = \"{realm}\"\n"));
        let realm = realm.unwrap_or_default();
        let peer = self
            .peer
            .as_ref()
            .map(|(peer, addresses)| format!("\"{peer}\" = [{}]\n", quoted(addresses)));
        let peer = peer.unwrap_or_default();

        format!(
            r#"# Configuration of the node {node}.
# Missing keys have their defaults: `macula config defaults --main` explains the main ones.

[node]
# Name of the node in commands and logs, unique in its mesh.
name = "{name}"

[transport]
# Addresses to listen on. Port 0 selects a free port.
listen = ["{listen}"]

[tls]
# Folder of {NODE_KEY}, {NODE_CERTIFICATE} and {REALM_CERTIFICATES}, relative to this file.
directory = "."

[mesh]
# Seeds: addresses of nodes through which this node joins the mesh, such as ["192.0.2.7:7000"].
seeds = [{seeds}]
{realm}{tables}
[admin.anonymous]
# Without a token, HTTP clients on this machine read only health, metrics and the node's own state.
reads = "node"

# Addresses of other nodes: "<node id>" = ["192.0.2.7:7000"]
[peers]
{peer}"#
        )
    }
}

/// Formats values as the elements of a TOML array.
fn quoted(values: &[impl Display]) -> String {
    values.iter().map(|value| format!("\"{value}\"")).collect::<Vec<_>>().join(", ")
}
