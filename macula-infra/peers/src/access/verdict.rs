//! Decisions about nodes that need not be connected, such as the author of a stored entry.
//!
//! Node ids are always known, but roles are proved by a certificate when a node connects. A node's
//! roles are remembered while it is known. Without them, some rules leave the decision open.
//!
//! These decisions are about actions that earlier releases did not check. So that a node with older
//! rules keeps working, the default does not apply to them, nor does a rule for all nodes and names.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::network::{JOIN_CLUSTER, VotingRight};
use macula_infra_transport::PeerHandle;
use parking_lot::Mutex;

use super::authorizer::Authorizer;
use super::principal::ProtectedResource;
use super::rules::{Action, PermissionRule, RuleEffect, RuleSet};
use super::service_rights::has_role;

/// Name under which voters announce themselves.
const VOTERS: &str = "macula.consensus";

/// Maximum number of nodes whose roles are remembered. Roles of further nodes replace others.
const NODES_MAX: usize = 65_536;

/// Minimum interval between audit entries about the same node.
const REPORT_INTERVAL: Duration = Duration::from_secs(600);

/// Maximum number of audit entries about different nodes in that time.
const REPORTED_MAX: usize = 256;

/// Decision about an action of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The rules allow the action, or do not mention it.
    Allowed,
    /// A rule denies the action, for this reason.
    Denied(String),
    /// The decision depends on the roles of the node, which are unknown.
    Unknown,
}

/// Nodes that were connected, and nodes that were reported.
#[derive(Debug, Default)]
pub(super) struct NodeCache {
    roles: Mutex<BTreeMap<NodeId, Arc<[String]>>>,
    reported: Mutex<AuditedNodes>,
}

/// Nodes with a recent audit entry. Each refusal for lack of memory looks here, so no step visits all nodes.
#[derive(Debug, Default)]
struct AuditedNodes {
    nodes: BTreeSet<NodeId>,
    /// The same nodes, the oldest entry first.
    by_age: VecDeque<AuditedNode>,
}

#[derive(Debug)]
struct AuditedNode {
    node: NodeId,
    until: Instant,
}

impl AuditedNodes {
    /// Adds a node. Returns false if the node has a recent entry, or if too many nodes have one.
    fn insert(&mut self, now: Instant, node: NodeId) -> bool {
        while let Some(expired) = self.by_age.pop_front_if(|oldest| oldest.until <= now) {
            self.nodes.remove(&expired.node);
        }

        if self.nodes.len() >= REPORTED_MAX || !self.nodes.insert(node) {
            return false;
        }
        self.by_age.push_back(AuditedNode { node, until: now + REPORT_INTERVAL });
        true
    }
}

#[doc(hidden)]
impl Authorizer {
    /// Remembers the roles of a connected peer.
    pub fn remember(&self, peer: &PeerHandle) {
        // A peer that failed verification and was only reported has no roles.
        let roles = if peer.trusted { peer.roles.as_slice() } else { &[] };
        let mut known = self.0.cache.roles.lock();
        if known.len() >= NODES_MAX && !known.contains_key(&peer.node) {
            known.pop_first();
        }
        known.insert(peer.node, roles.into());
    }

    /// Forgets the roles of unknown nodes, and returns the number of the remaining nodes.
    pub fn retain_roles(&self, is_known: &dyn Fn(NodeId) -> bool) -> usize {
        let mut roles = self.0.cache.roles.lock();
        roles.retain(|node, _| is_known(*node));
        roles.len()
    }

    /// Decides on an action of any node of this realm. Denials are not audited.
    pub fn verdict(&self, node: NodeId, action: Action, name: ProtectedResource<'_>) -> Verdict {
        let rules = self.rules();
        if rules.rules.is_empty() {
            return Verdict::Allowed;
        }
        rules.verdict(node, self.roles_of(node).as_deref(), action, name)
    }

    /// Returns the roles of this node, or those that another node has proved.
    pub(super) fn roles_of(&self, node: NodeId) -> Option<Arc<[String]>> {
        if node == self.node() {
            return Some(self.0.credentials.own_roles());
        }
        self.0.cache.roles.lock().get(&node).cloned()
    }

    /// Returns the right of a node to be a voter, or `None` if that depends on its roles, which are unknown.
    pub fn voting_right(&self, node: NodeId) -> Option<VotingRight> {
        let rules = self.rules();
        let roles = self.roles_of(node);
        let name = ProtectedResource::Dotted(VOTERS);
        if let Verdict::Denied(_) = rules.verdict(node, roles.as_deref(), Action::Advertise, name) {
            return Some(VotingRight::Denied);
        }

        let roles = roles?;
        let names_voters = |rule: &PermissionRule| {
            rule.mentions(VOTERS) && rule.matches_request(Action::Advertise, name)
        };
        let is_proven = has_role(&roles, JOIN_CLUSTER.roles)
            || rules.first_decision(Some(node), &roles, names_voters) == Some(Ok(()))
            || self.denial_of(Some(node), &roles, JOIN_CLUSTER).is_none();
        Some(if is_proven { VotingRight::Proven } else { VotingRight::Unproven })
    }

    /// Adds a denial to the audit, unless there was an entry about the same node lately.
    pub fn report(&self, node: NodeId, action: Action, name: ProtectedResource<'_>, reason: &str) {
        let is_due = self.0.cache.reported.lock().insert(TokioClock.now(), node);
        if is_due {
            self.audit_denial(node, action, name.parts().0, reason);
        }
    }
}

impl RuleSet {
    /// Decides on an action of a node whose roles may be unknown.
    fn verdict(
        &self,
        node: NodeId,
        roles: Option<&[String]>,
        action: Action,
        name: ProtectedResource<'_>,
    ) -> Verdict {
        let applies = |rule: &PermissionRule| {
            let is_specific = match action {
                // No rule of an earlier release has meant this action.
                Action::Store => rule.actions.contains(&action),
                _ => !(rule.nodes.is_empty() && rule.roles.is_empty() && rule.names.is_empty()),
            };
            is_specific && rule.matches_request(action, name)
        };

        // The first matching rule decides. While the roles are unknown, each earlier rule that names roles may be that
        // one. So a verdict is certain only if none of them has the opposite effect.
        let mut may_allow = false;
        let mut may_deny = false;
        for (index, rule) in self.rules.iter().enumerate().filter(|(_, rule)| applies(rule)) {
            if rule.matches_node(Some(node), roles.unwrap_or_default()) {
                return match rule.effect {
                    RuleEffect::Allow if !may_deny => Verdict::Allowed,
                    RuleEffect::Deny if !may_allow => {
                        Verdict::Denied(format!("denied by rule {}", index + 1))
                    }
                    RuleEffect::Allow | RuleEffect::Deny => Verdict::Unknown,
                };
            }
            if roles.is_none() && !rule.roles.is_empty() {
                may_allow |= rule.effect == RuleEffect::Allow;
                may_deny |= rule.effect == RuleEffect::Deny;
            }
        }
        if may_deny { Verdict::Unknown } else { Verdict::Allowed }
    }
}

#[cfg(test)]
mod tests {
    use macula_core::identity::{Keypair, NodeId};

    use super::Verdict;
    use crate::access::{Action, PermissionRule, ProtectedResource, RuleEffect, RuleSet};

    const RELAY: ProtectedResource<'static> = ProtectedResource::Dotted("macula.relay");

    fn node(number: u8) -> NodeId {
        Keypair::from_seed([number; 32]).node_id()
    }

    fn rule(effect: RuleEffect, actions: &[Action], role: &str, name: &str) -> PermissionRule {
        let texts = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
        let names = texts(name).iter().map(|name| name.parse().unwrap()).collect();
        let (actions, roles) = (actions.to_vec(), texts(role));
        PermissionRule { effect, actions, nodes: Vec::new(), roles, names }
    }

    #[test]
    fn verdict_depends_on_roles_only_where_rules_do() {
        let rules = RuleSet {
            default: RuleEffect::Allow,
            rules: vec![
                PermissionRule {
                    nodes: vec![node(7)],
                    ..rule(RuleEffect::Deny, &[Action::Advertise], "", "macula.**")
                },
                rule(RuleEffect::Allow, &[Action::Advertise], "relay", "macula.relay"),
                rule(RuleEffect::Deny, &[Action::Advertise], "", "macula.relay"),
            ],
        };
        let judge = |number, roles: Option<&[&str]>| {
            let roles: Option<Vec<String>> =
                roles.map(|roles| roles.iter().map(|role| (*role).to_owned()).collect());
            rules.verdict(node(number), roles.as_deref(), Action::Advertise, RELAY)
        };
        assert_eq!(judge(7, None), Verdict::Denied("denied by rule 1".to_owned()));
        assert_eq!(judge(1, None), Verdict::Unknown);
        assert_eq!(judge(1, Some(&["relay"])), Verdict::Allowed);
        assert_eq!(judge(1, Some(&[])), Verdict::Denied("denied by rule 3".to_owned()));
        let other = ProtectedResource::Dotted("macula.consensus");
        assert_eq!(rules.verdict(node(1), None, Action::Advertise, other), Verdict::Allowed);
    }

    #[test]
    fn rules_of_earlier_releases_forbid_neither_store_nor_relays() {
        let closed = [RuleEffect::Deny, RuleEffect::Allow].map(|default| RuleSet {
            default,
            rules: vec![
                rule(RuleEffect::Allow, &[Action::Call], "", "game.**"),
                rule(RuleEffect::Deny, &[], "", ""),
            ],
        });
        for rules in closed {
            let judge = |action, name| rules.verdict(node(1), Some(&[]), action, name);
            assert_eq!(judge(Action::Advertise, RELAY), Verdict::Allowed);
            let name = ProtectedResource::Dotted("bank.rates");
            assert_eq!(judge(Action::Store, name), Verdict::Allowed);
        }
        let rules = RuleSet {
            default: RuleEffect::Allow,
            rules: vec![rule(RuleEffect::Deny, &[Action::Store], "", "")],
        };
        let name = ProtectedResource::Dotted("bank.rates");
        let denied = rules.verdict(node(1), Some(&[]), Action::Store, name);
        assert_eq!(denied, Verdict::Denied("denied by rule 1".to_owned()));
    }
}
