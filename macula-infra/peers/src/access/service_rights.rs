//! Rights of a caller on one service: on its parts, and on reserved operations.

use std::sync::Arc;

use macula_core::identity::NodeId;
use macula_core::network::{
    CallerRights, GuardedData, OPERATOR, PartPath, ReservedOperation, VotingRight,
};
use macula_infra_transport::PeerHandle;

use super::authorizer::{Authorizer, AuthorizerInternals as _};
use super::principal::{Principal, ProtectedResource, Requester, has_role};
use super::rule_name::{NameBinding, has_placeholder};
use super::rules::{Action, PermissionRule, names_part_of};

/// Maximum length of a name in the audit, in bytes. Keys can be longer.
const AUDITED_NAME_LEN_MAX: usize = 255;

/// Rights of a peer, of this node itself, or of a client of this node, on one service.
#[derive(Debug)]
pub struct ServiceRights {
    access: Authorizer,
    /// Path of the service.
    service: Arc<str>,
    holder: RightsHolder,
}

#[derive(Debug)]
enum RightsHolder {
    Peer(Arc<PeerHandle>),
    OwnNode,
    /// Roles of an admin token. The admin interface audits its denials.
    Token(Vec<String>),
}

impl ServiceRights {
    /// Creates the rights of a peer, or of this node if `peer` is `None`.
    pub fn new(access: Authorizer, service: Arc<str>, peer: Option<Arc<PeerHandle>>) -> Self {
        Self { access, service, holder: peer.map_or(RightsHolder::OwnNode, RightsHolder::Peer) }
    }

    /// Creates the rights of an admin token with these roles.
    #[must_use]
    pub fn of_token(access: Authorizer, service: &str, roles: &[String]) -> Self {
        Self { access, service: service.into(), holder: RightsHolder::Token(roles.to_vec()) }
    }

    fn node(&self) -> Option<NodeId> {
        match &self.holder {
            RightsHolder::Peer(peer) => Some(peer.node),
            RightsHolder::OwnNode => Some(self.access.node()),
            RightsHolder::Token(_) => None,
        }
    }

    fn with_requester<T>(&self, decide: impl FnOnce(Requester<'_>) -> T) -> T {
        match &self.holder {
            RightsHolder::Peer(peer) => decide(Principal::peer(peer).requester()),
            RightsHolder::OwnNode => self.access.with_own_principal(|own| decide(own.requester())),
            RightsHolder::Token(roles) => decide(Requester::token(roles)),
        }
    }

    /// Checks the call of a name by the rules that match it. A denial is audited.
    fn check(
        &self,
        name: &str,
        matches: impl Fn(&PermissionRule, NameBinding<'_>) -> bool,
    ) -> Result<(), String> {
        let rules = self.access.rules();
        let decided = self.with_requester(|requester| {
            rules.decide_among(requester, |rule| matches(rule, requester.name))
        });

        decided.map_err(|reason| {
            self.report(name, &reason.to_string());
            let holder = self
                .node()
                .map_or_else(|| "the roles of the token".to_owned(), |node| node.short());
            format!("{holder} may not call {:?}: {reason}", shortened(name))
        })
    }

    fn check_name(&self, name: &str) -> Result<(), String> {
        self.check(name, |rule, binding| {
            rule.matches_request(binding, Action::Call, ProtectedResource::Dotted(name))
        })
    }
}

impl CallerRights for ServiceRights {
    fn has_part_rules(&self) -> bool {
        self.access.names_part_of(ProtectedResource::Path(&self.service))
    }

    fn check_part(&self, part: &str) -> Result<(), String> {
        self.check_name(&format!("{}.{part}", self.service.replace('/', ".")))
    }

    fn check_path(&self, path: PartPath<'_>) -> Result<(), String> {
        let service = self.service.replace('/', ".");
        let name = format!("{service}.{}", path.dotted());
        self.check(&name, |rule, binding| rule.matches_path(binding, &service, path, &name))
    }

    fn has_rules_for(&self, service: &str) -> bool {
        self.access.rules().rules.iter().any(|rule| rule.guards(service))
    }

    fn check_guarded(
        &self,
        GuardedData { service, part, name }: GuardedData<'_>,
    ) -> Result<(), String> {
        let is_exempt = self.with_requester(|requester| {
            let names_data = |rule: &PermissionRule| {
                rule.matches_calls()
                    && rule.names_for(requester.name).any(|pattern| pattern.mentions(name))
            };
            has_role(requester.roles, &[OPERATOR])
                || self.access.rules().first_decision(requester, names_data) == Some(Ok(()))
        });

        if is_exempt {
            Ok(())
        } else if self.access.names_part_of(ProtectedResource::Dotted(service)) {
            self.check_name(&format!("{service}.{part}"))
        } else {
            self.check_name(service)
        }
    }

    fn is_separated_from(&self, other: NodeId) -> bool {
        let rules = self.access.rules();
        let subject = self.access.subject_of(other);
        let theirs = subject
            .as_ref()
            .map_or_else(|| Requester::unproved(other), |subject| subject.requester(other));
        let service = ProtectedResource::Path(&self.service);
        let dotted = self.service.replace('/', ".");

        let names_parts = |rule: &&PermissionRule| {
            rule.matches_calls()
                && (rule.mentions(&dotted)
                    || rule.names.iter().any(|name| names_part_of(name, service)))
        };
        let differs = |ours: Requester<'_>, rule: &PermissionRule| {
            let applies = rule.matches_node(ours);
            let depends_on_unknown_roles = subject.is_none() && !rule.roles.is_empty();
            // An unknown name differs from each known one, and from the lack of one.
            let names_other_parts = applies
                && ours.name != theirs.name
                && rule
                    .names
                    .iter()
                    .any(|name| has_placeholder(name) && names_part_of(name, service));
            depends_on_unknown_roles || names_other_parts || applies != rule.matches_node(theirs)
        };

        self.has_part_rules()
            && self.with_requester(|ours| {
                rules.rules.iter().filter(names_parts).any(|rule| differs(ours, rule))
            })
    }

    fn voting_right(&self) -> VotingRight {
        self.node().and_then(|node| self.access.voting_right(node)).unwrap_or(VotingRight::Unproven)
    }

    fn is_issuer(&self) -> bool {
        self.node().is_some_and(|node| self.access.0.credentials.revocations().is_issuer(node))
    }

    fn denial_of(&self, operation: ReservedOperation<'_>) -> Option<String> {
        self.with_requester(|requester| self.access.denial_of(requester, operation))
    }

    fn report(&self, operation: &str, reason: &str) {
        if let Some(node) = self.node() {
            self.access.audit_denial(node, Action::Call, shortened(operation), reason);
        }
    }
}

impl Authorizer {
    /// Returns true if the rules deny a peer a service, or a part of it. Denials are not audited.
    ///
    /// Nothing is denied to a node whose roles are unknown, because a node proves its roles only when it is contacted.
    #[doc(hidden)]
    pub fn denies_part(&self, node: NodeId, service: &str, path: PartPath<'_>) -> bool {
        let rules = self.rules();
        if rules.allows_all() {
            return false;
        }
        let Some(subject) = self.subject_of(node) else { return false };
        let requester = subject.requester(node);

        let resource = ProtectedResource::Path(service);
        if rules.decide(requester, Action::Call, resource).is_err() {
            return true;
        }
        if !self.names_part_of(resource) {
            return false;
        }

        let service = service.replace('/', ".");
        let name = format!("{service}.{}", path.dotted());
        let matches =
            |rule: &PermissionRule| rule.matches_path(requester.name, &service, path, &name);
        rules.decide_among(requester, matches).is_err()
    }

    /// Returns why a requester may not do a reserved operation, or `None` if it may.
    pub(super) fn denial_of(
        &self,
        requester: Requester<'_>,
        operation: ReservedOperation<'_>,
    ) -> Option<String> {
        let name = ProtectedResource::Dotted(operation.name);
        let matches =
            |rule: &PermissionRule| rule.matches_request(requester.name, Action::Call, name);
        if let Some(decided) = self.rules().first_decision(requester, matches) {
            return decided.err().map(|reason| reason.to_string());
        }

        let is_allowed = !self.0.credentials.reserves_operations()
            || operation.is_exempt
            || has_role(requester.roles, operation.roles);
        if is_allowed {
            return None;
        }
        let roles: Vec<String> = operation.roles.iter().map(|role| format!("{role:?}")).collect();
        Some(format!("the realm reserves this for nodes with the role {}", roles.join(" or ")))
    }
}

fn shortened(name: &str) -> &str {
    name.get(..name.floor_char_boundary(AUDITED_NAME_LEN_MAX)).unwrap_or(name)
}

#[cfg(test)]
mod tests;
