//! Tests of the access rules.

use macula_core::identity::{Keypair, NodeId};
use proptest::prelude::*;

use super::principal::Requester;
use super::rules::{DenyReason, names_part_of};
use super::{Action, PermissionRule, ProtectedResource, RuleEffect, RuleSet};

fn node(number: u8) -> NodeId {
    Keypair::from_seed([number; 32]).node_id()
}

fn rule(effect: RuleEffect, actions: &[Action], names: &[&str]) -> PermissionRule {
    let names = names.iter().map(|name| name.parse().unwrap()).collect();
    PermissionRule { effect, actions: actions.to_vec(), names, ..PermissionRule::default() }
}

fn decide(
    rules: &RuleSet,
    who: (u8, &[&str]),
    action: Action,
    name: ProtectedResource<'_>,
) -> Result<(), DenyReason> {
    let roles: Vec<String> = who.1.iter().map(|role| (*role).to_owned()).collect();
    rules.decide(Requester::node(node(who.0), &roles, None), action, name)
}

#[test]
fn rule_set_applies_default_without_rules() {
    let name = ProtectedResource::Dotted("game.room");
    assert_eq!(decide(&RuleSet::default(), (1, &[]), Action::Call, name), Ok(()));
    let closed = RuleSet { default: RuleEffect::Deny, ..RuleSet::default() };
    assert_eq!(decide(&closed, (1, &[]), Action::Call, name), Err(DenyReason::Default));
    assert!(RuleSet::default().allows_all() && !closed.allows_all());
}

#[test]
fn rule_set_applies_first_matching_rule() {
    let rules = RuleSet {
        default: RuleEffect::Deny,
        rules: vec![
            rule(RuleEffect::Deny, &[Action::Publish], &["game.*.admin"]),
            PermissionRule {
                roles: vec!["player".to_owned()],
                ..rule(RuleEffect::Allow, &[], &["game.**"])
            },
            PermissionRule {
                nodes: vec![node(7)],
                ..rule(RuleEffect::Allow, &[Action::Call], &[])
            },
        ],
    };
    let player: (u8, &[&str]) = (1, &["judge", "player"]);
    let told = [
        (player, Action::Publish, ProtectedResource::Dotted("game.one.chat"), Ok(())),
        (
            player,
            Action::Publish,
            ProtectedResource::Dotted("game.one.admin"),
            Err(DenyReason::Rule(1)),
        ),
        (player, Action::Call, ProtectedResource::Dotted("game.one.admin"), Ok(())),
        (player, Action::Call, ProtectedResource::Path("game/one"), Ok(())),
        (player, Action::Call, ProtectedResource::Dotted("shop.buy"), Err(DenyReason::Default)),
        ((7, &[]), Action::Call, ProtectedResource::Path("shop/buy"), Ok(())),
        (
            (7, &[]),
            Action::Advertise,
            ProtectedResource::Path("shop/buy"),
            Err(DenyReason::Default),
        ),
        (
            (8, &["players"]),
            Action::Call,
            ProtectedResource::Dotted("game.one"),
            Err(DenyReason::Default),
        ),
    ];
    for (who, action, name, expected) in told {
        assert_eq!(decide(&rules, who, action, name), expected, "{who:?} {action} {name:?}");
    }
}

#[test]
fn rule_set_denies_pattern_that_overlaps_denied_topics() {
    let rules = RuleSet {
        default: RuleEffect::Allow,
        rules: vec![rule(RuleEffect::Deny, &[Action::Subscribe], &["game.secret.**"])],
    };
    let subscribe =
        |pattern| decide(&rules, (1, &[]), Action::Subscribe, ProtectedResource::Dotted(pattern));
    for pattern in ["game.**", "**", "*.secret.plan", "game.*.plan", "game.secret.plan"] {
        assert_eq!(subscribe(pattern), Err(DenyReason::Rule(1)), "{pattern}");
    }
    for pattern in ["game.room.**", "game", "*", "shop.**"] {
        assert_eq!(subscribe(pattern), Ok(()), "{pattern}");
    }
    // Nor is more got than is allowed.
    let rules = RuleSet {
        default: RuleEffect::Deny,
        rules: vec![rule(RuleEffect::Allow, &[Action::Subscribe], &["game.*.chat"])],
    };
    let subscribe =
        |pattern| decide(&rules, (1, &[]), Action::Subscribe, ProtectedResource::Dotted(pattern));
    assert_eq!(subscribe("game.*.chat"), Ok(()));
    assert_eq!(subscribe("game.one.chat"), Ok(()));
    for pattern in ["game.**", "game.*.*", "*.one.chat", "game.one.chat.**"] {
        assert_eq!(subscribe(pattern), Err(DenyReason::Default), "{pattern}");
    }
}

#[test]
fn pattern_names_part_only_with_segment_below_service() {
    let cases = [
        ("macula.kv.a", true),
        ("*.kv.*", true),
        ("macula.crdt.a", false),
        ("macula.kv.**", false),
        ("macula", false),
    ];
    for (pattern, is_part) in cases {
        let service = ProtectedResource::Dotted("macula.kv");
        assert_eq!(names_part_of(&pattern.parse().unwrap(), service), is_part, "{pattern}");
    }
}

proptest! {
    /// A node that may subscribe to a pattern may subscribe to each topic of it.
    #[test]
    fn rule_set_allows_pattern_only_when_every_topic_is_allowed(
        effects in prop::collection::vec((any::<bool>(), "(a|b|\\*)(\\.(a|b|\\*)){0,2}(\\.\\*\\*)?"), 0..5),
        is_open in any::<bool>(),
        pattern in "(a|b|\\*)(\\.(a|b|\\*)){0,2}",
        letters in prop::collection::vec("a|b|c", 3),
    ) {
        let effect = |allows| if allows { RuleEffect::Allow } else { RuleEffect::Deny };
        let rules = effects.iter().map(|(allows, name)| rule(effect(*allows), &[], &[name]));
        let rules = RuleSet { default: effect(is_open), rules: rules.collect() };
        let subscribe = |name: &str| decide(&rules, (1, &[]), Action::Subscribe, ProtectedResource::Dotted(name));
        if subscribe(&pattern).is_ok() {
            let parts = pattern.split('.').zip(&letters);
            let topic: Vec<&str> =
                parts.map(|(part, letter)| if part == "*" { letter } else { part }).collect();
            let topic = topic.join(".");
            prop_assert!(subscribe(&topic).is_ok(), "{} of {}", topic, pattern);
        }
    }
}
