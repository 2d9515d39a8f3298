//! Decisions about nodes that need not be connected, such as the author of a stored entry.
//!
//! Node ids are always known, but roles are proved by a certificate when a node connects. A node's
//! roles are remembered while it is known. Without them, some rules leave the decision open.
//!
//! These decisions are about actions that earlier releases did not check. So that a node with older
//! rules keeps working, the default does not apply to them, nor does a rule for all nodes and names.

use macula_core::identity::NodeId;

use super::principal::ProtectedResource;
use super::rules::{Action, PermissionRule, RuleEffect, RuleSet};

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

impl RuleSet {
    /// Decides on an action of a node whose roles may be unknown.
    pub(super) fn verdict(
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
