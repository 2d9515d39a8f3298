//! Node that requests an action, and the resource that the action applies to.

use std::sync::Arc;

use macula_core::identity::NodeId;
use macula_core::topic::Segment;

use macula_infra_transport::PeerHandle;

use super::rule_name::NameBinding;

/// First segment of the names of Macula's own services.
const INTERNAL: &str = "macula";

/// Node that requests an action.
#[derive(Debug, Clone, Copy)]
pub struct Principal<'a> {
    pub(crate) node: NodeId,
    /// Roles in the node's certificate.
    pub(crate) roles: &'a [String],
    /// Name in the node's certificate.
    pub(crate) name: Option<&'a str>,
    /// Realm whose names the node uses.
    pub(crate) realm: [u8; 32],
    /// False for a peer that failed verification and was only reported.
    pub(crate) is_trusted: bool,
}

impl<'a> Principal<'a> {
    /// Returns the principal of a connected peer.
    pub fn peer(peer: &'a PeerHandle) -> Self {
        let roles = if peer.trusted { peer.roles.as_slice() } else { &[] };
        let name = if peer.trusted { peer.name.as_deref() } else { None };
        Self { node: peer.node, roles, name, realm: peer.uses_realm, is_trusted: peer.trusted }
    }

    pub(super) fn requester(self) -> Requester<'a> {
        Requester::node(self.node, self.roles, self.name)
    }
}

/// Node or admin token, as far as rules can refer to it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Requester<'a> {
    pub(super) node: Option<NodeId>,
    pub(super) roles: &'a [String],
    pub(super) name: NameBinding<'a>,
}

impl<'a> Requester<'a> {
    /// Returns a node with the roles and the name in its certificate.
    pub(super) fn node(node: NodeId, roles: &'a [String], name: Option<&'a str>) -> Self {
        // Otherwise `{name}.**` would give a node called `macula` all of Macula's own services.
        let name = name.filter(|name| *name != INTERNAL);
        Self {
            node: Some(node),
            roles,
            name: name.map_or(NameBinding::Unnamed, NameBinding::Certified),
        }
    }

    /// Returns a node whose certificate this node has not seen.
    pub(super) const fn unproved(node: NodeId) -> Self {
        Self { node: Some(node), roles: &[], name: NameBinding::Anyone }
    }

    /// Returns a client of this node, which has only roles.
    pub(super) const fn token(roles: &'a [String]) -> Self {
        Self { node: None, roles, name: NameBinding::Unnamed }
    }
}

/// Roles and name that a node has proved with its certificate.
#[derive(Debug, Clone)]
pub(super) struct ProvedSubject {
    pub(super) roles: Arc<[String]>,
    pub(super) name: Option<Arc<str>>,
}

impl ProvedSubject {
    pub(super) fn requester(&self, node: NodeId) -> Requester<'_> {
        Requester::node(node, &self.roles, self.name.as_deref())
    }
}

/// Resource that an action applies to.
#[derive(Debug, Clone, Copy)]
pub enum ProtectedResource<'a> {
    /// A procedure, a topic or a pattern.
    Dotted(&'a str),
    /// The path of an actor.
    Path(&'a str),
}

impl<'a> ProtectedResource<'a> {
    /// Returns the name as it is written.
    #[doc(hidden)]
    pub const fn text(self) -> &'a str {
        let (Self::Dotted(text) | Self::Path(text)) = self;
        text
    }

    /// Returns the segments of the name as it is written.
    pub(super) fn segments(self) -> impl Iterator<Item = Segment<'a>> {
        let separator = match self {
            Self::Dotted(_) => '.',
            Self::Path(_) => '/',
        };
        self.text().split(separator).map(Segment::from)
    }

    /// Returns true if the name belongs to a service of Macula itself.
    pub(super) fn is_internal(self) -> bool {
        self.text().split(['.', '/']).next() == Some(INTERNAL)
    }
}

pub(super) fn has_role(roles: &[String], any_of: &[&str]) -> bool {
    roles.iter().any(|role| any_of.contains(&role.as_str()))
}
