//! Decisions about requests of connected peers and of this node.

use std::fmt::Debug;
use std::sync::Arc;

use arc_swap::ArcSwap;
use macula_core::audit::{ChangeRecorder as _, RequestOrigin, RequestedChange};
use macula_core::conditions::ConditionSet;
use macula_core::identity::{Keypair, NodeId};
use macula_core::topic::Pattern;
use macula_infra_transport::PeerHandle;
use macula_infra_transport::audit::Audit;
use macula_infra_transport::tls::Credentials;

use super::principal::{Principal, ProtectedResource};
use super::rules::{Action, DenyReason, PermissionRule, RuleEffect, RuleSet, names_part_of};
use super::verdict::NodeCache;

/// Denial of an action, with the reason as text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{} may not {action} {name:?}: {reason}", node.short())]
pub struct Forbidden {
    node: NodeId,
    action: Action,
    name: String,
    reason: String,
}

/// Current access rules, and the audit of denials. Clones share them.
#[derive(derive_more::Debug, Clone)]
#[debug("Authorizer {{ rules: {:?}, .. }}", self.rules())]
pub struct Authorizer(pub(super) Arc<Shared>);

pub(super) struct Shared {
    pub(super) credentials: Credentials,
    /// Realm whose names this node uses.
    realm: [u8; 32],
    rules: ArcSwap<RuleSet>,
    /// Patterns of the rules that can name a part of a service.
    part_patterns: ArcSwap<Vec<Pattern>>,
    pub(super) cache: NodeCache,
}

impl Authorizer {
    #[doc(hidden)]
    pub fn new(credentials: Credentials, realm: [u8; 32], rules: RuleSet) -> Self {
        let part_patterns = ArcSwap::from_pointee(rules.part_patterns());
        Self(Arc::new(Shared {
            credentials,
            realm,
            rules: ArcSwap::from_pointee(rules),
            part_patterns,
            cache: NodeCache::default(),
        }))
    }

    /// Returns the current rules.
    #[must_use]
    pub fn rules(&self) -> Arc<RuleSet> {
        self.0.rules.load_full()
    }

    /// Replaces the rules. Operations in progress continue, even if the new rules deny them. The audit
    /// has an entry if the rules differ.
    pub fn replace(&self, rules: RuleSet) {
        let rules = Arc::new(rules);
        self.0.part_patterns.store(Arc::new(rules.part_patterns()));
        let old = self.0.rules.swap(Arc::clone(&rules));
        if old != rules {
            let origin = RequestOrigin::Node(self.node());
            let name = format!("{} rules, default {:?}", rules.rules.len(), rules.default);
            self.audit().record(RequestedChange {
                origin,
                action: "access_rules",
                name: name.to_lowercase(),
                refusal: None,
            });
        }
    }

    /// Returns true if an access rule or the realm restricts a [reserved operation](crate::access#reserved-operations).
    /// Otherwise any node may do it.
    #[doc(hidden)]
    pub fn restricts(&self, operation: &str) -> bool {
        self.0.credentials.reserves_operations()
            || self.0.rules.load().restricts_calls_of(ProtectedResource::Dotted(operation))
    }

    /// Checks whether a client of this node, which has these roles and is no node itself, may perform an action.
    ///
    /// # Errors
    ///
    /// The reason of the denial, which is not audited.
    #[doc(hidden)]
    pub fn check_roles(&self, roles: &[String], action: Action, name: &str) -> Result<(), String> {
        let decided =
            self.0.rules.load().decide(None, roles, action, ProtectedResource::Dotted(name));
        decided.map_err(|reason| reason.to_string())
    }

    /// Returns true if a rule names a [part of a service](crate::access#parts-of-a-service), such as `macula.kv`.
    pub(super) fn names_part_of(&self, service: ProtectedResource<'_>) -> bool {
        self.0.part_patterns.load().iter().any(|pattern| names_part_of(pattern, service))
    }

    /// Returns true if only authenticated peers can connect. With `tls.enforcement = "report"` any node can.
    #[doc(hidden)]
    pub fn requires_authentication(&self) -> bool {
        self.0.credentials.enforces()
    }

    /// Returns the audit of denials.
    #[must_use]
    pub fn audit(&self) -> &Audit {
        self.0.credentials.audit()
    }

    /// Returns the conditions that the health check of this node shows.
    #[doc(hidden)]
    #[must_use]
    pub fn conditions(&self) -> &ConditionSet {
        self.0.credentials.conditions()
    }

    /// Returns the id of this node.
    #[doc(hidden)]
    pub fn node(&self) -> NodeId {
        self.0.credentials.node()
    }

    /// Returns the key of this node, which signs its messages.
    #[doc(hidden)]
    pub fn keypair(&self) -> &Keypair {
        self.0.credentials.keypair()
    }

    /// Returns true if a peer uses the names of this node's realm.
    #[doc(hidden)]
    pub fn is_of_this_realm(&self, peer: &PeerHandle) -> bool {
        peer.uses_realm == self.0.realm
    }

    /// Checks whether a node may perform an action.
    ///
    /// # Errors
    ///
    /// [`Forbidden`], which is audited.
    #[doc(hidden)]
    pub fn authorize(
        &self,
        principal: Principal<'_>,
        action: Action,
        name: ProtectedResource<'_>,
    ) -> Result<(), Forbidden> {
        let decided = if principal.realm != self.0.realm {
            Err(DenyReason::Realm)
        } else if !principal.is_trusted && name.is_internal() {
            Err(DenyReason::Unauthenticated)
        } else {
            self.0.rules.load().decide(Some(principal.node), principal.roles, action, name)
        };

        decided.map_err(|reason| {
            let reason = reason.to_string();
            let (name, _separator) = name.parts();
            self.audit_denial(principal.node, action, name, &reason);
            Forbidden { node: principal.node, action, name: name.to_owned(), reason }
        })
    }

    /// Returns true if this node or a peer may perform an action with a topic, or with any topic that a pattern
    /// matches. A peer whose roles are unknown may not, unless the rules deny nothing. Denials are not audited.
    #[doc(hidden)]
    pub fn allows_any(&self, node: NodeId, action: Action, pattern: &str) -> bool {
        let rules = self.0.rules.load();
        let name = ProtectedResource::Dotted(pattern);
        let decides = |rule: &PermissionRule| {
            // One allowed topic is enough, so a denial decides only if it covers the whole pattern.
            let matches_name = |of_rule: &Pattern| match rule.effect {
                RuleEffect::Allow => of_rule.meets(name.segments()),
                RuleEffect::Deny => of_rule.covers_all(name.segments()),
            };
            (rule.actions.is_empty() || rule.actions.contains(&action))
                && (rule.names.is_empty() || rule.names.iter().any(matches_name))
        };

        rules.allows_all()
            || self
                .roles_of(node)
                .is_some_and(|roles| rules.decide_among(Some(node), &roles, decides).is_ok())
    }

    /// Adds a denial to the audit that other code has decided.
    #[doc(hidden)]
    pub fn audit_denial(
        &self,
        node: NodeId,
        action: impl Into<&'static str>,
        name: &str,
        reason: &str,
    ) {
        self.0.credentials.audit_denial(Some(node), action.into(), name, reason);
    }

    /// Checks whether this node itself may perform an action.
    ///
    /// # Errors
    ///
    /// As [`authorize`](Self::authorize).
    #[doc(hidden)]
    pub fn authorize_self(
        &self,
        action: Action,
        name: ProtectedResource<'_>,
    ) -> Result<(), Forbidden> {
        if self.0.rules.load().allows_all() {
            return Ok(());
        }
        let roles = self.0.credentials.own_roles();
        self.authorize(self.own_principal(&roles), action, name)
    }

    /// Returns this node with its roles.
    fn own_principal<'a>(&self, roles: &'a [String]) -> Principal<'a> {
        Principal { node: self.node(), roles, realm: self.0.realm, is_trusted: true }
    }
}

#[cfg(test)]
mod tests {
    use macula_infra_transport::harness::{authority, credentials, node_id};

    use super::{Action, Authorizer, PermissionRule, RuleEffect, RuleSet};

    #[test]
    fn authorizer_allows_pattern_if_any_of_its_topics_is_allowed() {
        let rule = |effect, name: &str| PermissionRule {
            effect,
            actions: vec![Action::Publish],
            names: vec![name.parse().unwrap()],
            ..PermissionRule::default()
        };
        let rules = vec![rule(RuleEffect::Deny, "a.b.c"), rule(RuleEffect::Allow, "a.b.*")];
        let rules = RuleSet { default: RuleEffect::Deny, rules };
        let access = Authorizer::new(credentials(&authority(), 1), [0; 32], rules);
        let allows = |pattern| access.allows_any(node_id(1), Action::Publish, pattern);
        assert_eq!(["a.**", "a.b.d", "a.b.c", "b.**"].map(allows), [true, true, false, false]);
        assert!(!access.allows_any(node_id(1), Action::Subscribe, "a.b.d"));
        assert!(!access.allows_any(node_id(2), Action::Publish, "a.b.d"), "its roles are unknown");
    }
}
