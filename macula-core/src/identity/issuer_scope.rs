//! Limits of an issuer: the roles that its certificates may have.

use std::collections::BTreeSet;

use super::node_id::NodeId;

/// Roles that the realm allows an issuer to give. An issuer can revoke the nodes that it could have issued.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IssuerScope {
    /// Node that issues. Its own key signs the certificates.
    pub node: NodeId,
    /// Roles of the issuing node itself, with which it may renew its own certificate.
    pub own_roles: BTreeSet<String>,
    /// Roles that the issuer may give to other nodes. `None` for all roles.
    pub roles: Option<BTreeSet<String>>,
}

impl IssuerScope {
    /// Returns the first of some roles that the issuer may not give to other nodes.
    #[must_use]
    pub fn first_outside<'a>(&self, roles: &'a [String]) -> Option<&'a str> {
        roles.iter().map(String::as_str).find(|role| !self.gives(role))
    }

    /// Returns the first of some roles that the issuer may not give to a node, which may be the issuer itself.
    #[must_use]
    pub fn forbidden_role<'a>(&self, node: NodeId, roles: &'a [String]) -> Option<&'a str> {
        let is_own = |role: &str| node == self.node && self.own_roles.contains(role);
        roles.iter().map(String::as_str).find(|role| !self.gives(role) && !is_own(role))
    }

    /// Returns true if the issuer may give each role that another one may give.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        match (&self.roles, &other.roles) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(own), Some(other)) => own.is_superset(other),
        }
    }

    fn gives(&self, role: &str) -> bool {
        self.roles.as_ref().is_none_or(|roles| roles.contains(role))
    }
}
