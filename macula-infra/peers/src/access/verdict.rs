//! Decisions about nodes that need not be connected, such as the author of a stored entry.
//!
//! Node ids are always known, but roles and name are proved by a certificate when a node connects.
//! They are remembered while the node is known. Without them, some rules leave the decision open.
//!
//! These decisions are about actions that earlier releases did not check. So that a node with older
//! rules keeps working, the default does not apply to them, nor does a rule for all nodes and names.

use macula_core::identity::NodeId;

use super::principal::{ProtectedResource, ProvedSubject, Requester};
use super::rule_name::{RuleName, has_placeholder};
use super::rules::{Action, PermissionRule, RuleEffect, RuleSet};

/// Decision about an action of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Verdict {
    /// The rules allow the action, or do not mention it.
    Allowed,
    /// A rule denies the action, for this reason.
    Denied(String),
    /// The decision depends on the roles or the name of the node, which are unknown.
    Unknown,
}

impl RuleSet {
    /// Decides on an action of a node whose certificate may be unknown.
    pub(super) fn verdict(
        &self,
        node: NodeId,
        subject: Option<&ProvedSubject>,
        action: Action,
        name: ProtectedResource<'_>,
    ) -> Verdict {
        let requester =
            subject.map_or_else(|| Requester::unproved(node), |subject| subject.requester(node));
        let applies = |rule: &PermissionRule| {
            let is_specific = match action {
                // No rule of an earlier release has meant this action.
                Action::Store => rule.actions.contains(&action),
                _ => !(rule.nodes.is_empty() && rule.roles.is_empty() && rule.names.is_empty()),
            };
            is_specific && rule.matches_request(requester.name, action, name)
        };

        // The first matching rule decides. While the certificate is unknown, each earlier rule that needs a role or a
        // name may be that one. So a verdict is certain only if none of them has the opposite effect.
        let mut may_allow = false;
        let mut may_deny = false;
        for (index, rule) in self.rules.iter().enumerate().filter(|(_, rule)| applies(rule)) {
            let matches_node = rule.matches_node(requester);
            let needs_unknown_name = subject.is_none() && !rule.matches_without_name(name);
            if matches_node && !needs_unknown_name {
                return match rule.effect {
                    RuleEffect::Allow if !may_deny => Verdict::Allowed,
                    RuleEffect::Deny if !may_allow => {
                        Verdict::Denied(format!("denied by rule {}", index + 1))
                    }
                    RuleEffect::Allow | RuleEffect::Deny => Verdict::Unknown,
                };
            }
            if subject.is_none() && (matches_node || !rule.roles.is_empty()) {
                may_allow |= rule.effect == RuleEffect::Allow;
                may_deny |= rule.effect == RuleEffect::Deny;
            }
        }
        if may_deny { Verdict::Unknown } else { Verdict::Allowed }
    }
}

impl PermissionRule {
    /// Returns true if the rule covers a name, whatever `{name}` stands for.
    fn matches_without_name(&self, name: ProtectedResource<'_>) -> bool {
        let fixed = self.names.iter().filter(|pattern| !has_placeholder(pattern));
        self.names.is_empty()
            || fixed.map(RuleName::for_anyone).any(|pattern| self.matches_name(pattern, name))
    }
}

#[cfg(test)]
mod tests {
    use macula_core::identity::{Keypair, NodeId};

    use super::{ProvedSubject, Verdict};
    use crate::access::{Action, PermissionRule, ProtectedResource, RuleEffect, RuleSet};

    const RELAY: ProtectedResource<'static> = ProtectedResource::Dotted("macula.relay");

    fn node(number: u8) -> NodeId {
        Keypair::from_seed([number; 32]).node_id()
    }

    fn unnamed(roles: &[&str]) -> ProvedSubject {
        ProvedSubject { roles: roles.iter().map(|role| (*role).to_owned()).collect(), name: None }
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
            rules.verdict(node(number), roles.map(unnamed).as_ref(), Action::Advertise, RELAY)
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
            let judge = |action, name| rules.verdict(node(1), Some(&unnamed(&[])), action, name);
            assert_eq!(judge(Action::Advertise, RELAY), Verdict::Allowed);
            let name = ProtectedResource::Dotted("bank.rates");
            assert_eq!(judge(Action::Store, name), Verdict::Allowed);
        }
        let rules = RuleSet {
            default: RuleEffect::Allow,
            rules: vec![rule(RuleEffect::Deny, &[Action::Store], "", "")],
        };
        let name = ProtectedResource::Dotted("bank.rates");
        let denied = rules.verdict(node(1), Some(&unnamed(&[])), Action::Store, name);
        assert_eq!(denied, Verdict::Denied("denied by rule 1".to_owned()));
    }
}
