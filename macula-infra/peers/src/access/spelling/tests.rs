//! Rules apply to each spelling of a name.

use macula_core::network::PartPath;
use macula_core::topic::{Pattern, Topic};
use proptest::prelude::*;

use crate::access::principal::Requester;
use crate::access::rule_name::NameBinding;
use crate::access::{Action, PermissionRule, ProtectedResource, RuleEffect, RuleSet};

fn rule(effect: RuleEffect, name: &str) -> PermissionRule {
    PermissionRule { effect, names: vec![name.parse().unwrap()], ..PermissionRule::default() }
}

/// Returns rules that deny one name, and allow all others.
fn denying(name: &str) -> RuleSet {
    RuleSet { default: RuleEffect::Allow, rules: vec![rule(RuleEffect::Deny, name)] }
}

/// Returns rules that allow one name, and deny all others.
fn allowing(name: &str) -> RuleSet {
    RuleSet { default: RuleEffect::Deny, rules: vec![rule(RuleEffect::Allow, name)] }
}

fn allows(rules: &RuleSet, action: Action, name: ProtectedResource<'_>) -> bool {
    rules.decide(Requester::token(&[]), action, name).is_ok()
}

fn allows_key(rules: &RuleSet, key: &str) -> bool {
    let path = PartPath::One(key.as_bytes());
    let name = format!("macula.kv.{}", path.dotted());
    rules
        .decide_among(Requester::token(&[]), |rule| {
            rule.matches_path(NameBinding::Unnamed, "macula.kv", path, &name)
        })
        .is_ok()
}

/// Returns the decisions about a name as an actor, as a procedure and as a key, for the rules that `rules_for` makes of a pattern.
fn decisions(rules_for: fn(&str) -> RuleSet, pattern: &str, name: &str) -> [bool; 3] {
    let rules = rules_for(pattern);
    [
        allows(&rules, Action::Call, ProtectedResource::Path(name)),
        allows(&rules, Action::Call, ProtectedResource::Dotted(name)),
        allows_key(&rules_for(&format!("macula.kv.{pattern}")), name),
    ]
}

#[test]
fn rule_applies_to_dots_and_slashes() {
    for pattern in ["bank.**", "bank.*", "bank.ledger", "bank/ledger"] {
        for name in ["bank.ledger", "bank/ledger"] {
            assert_eq!(decisions(denying, pattern, name), [false; 3], "deny {pattern}: {name}");
            assert_eq!(decisions(allowing, pattern, name), [true; 3], "allow {pattern}: {name}");
        }
        assert_eq!(decisions(denying, pattern, "banker.ledger"), [true; 3], "deny {pattern}");
        assert_eq!(decisions(allowing, pattern, "banker/ledger"), [false; 3], "allow {pattern}");
    }
}

#[test]
fn doubtful_spelling_is_denied_and_not_allowed() {
    for name in ["/bank/ledger", "bank//ledger", "bank..ledger", "bank.ledger/"] {
        assert_eq!(decisions(denying, "bank.ledger", name), [false; 3], "{name}");
        assert_eq!(decisions(allowing, "bank.ledger", name), [false; 3], "{name}");
    }

    let of_other_tenant = ProtectedResource::Path("tool/acme.com/run");
    assert!(!allows(&denying("tool.acme.**"), Action::Call, of_other_tenant));
    assert!(!allows(&allowing("tool.acme.**"), Action::Call, of_other_tenant));
    assert!(allows(&allowing("tool.acme.com.**"), Action::Call, of_other_tenant));
}

#[test]
fn wildcard_still_matches_a_segment_with_the_other_separator() {
    let topic = ProtectedResource::Dotted("inbox.auth0/7");
    let actor = ProtectedResource::Path("inbox/acme.com");
    for name in [topic, actor] {
        assert!(allows(&allowing("inbox.*"), Action::Call, name), "{name:?}");
        assert!(!allows(&denying("inbox.*"), Action::Call, name), "{name:?}");
    }
}

#[test]
fn dot_in_the_id_of_an_entity_is_denied_by_a_dot_and_allowed_only_by_a_colon() {
    // The name of the entity `acme.com/7` of the kind `match`.
    let name = ProtectedResource::Dotted("macula.entity.match.acme:com.7");
    for (pattern, applies) in [
        ("match.acme:com.**", true),
        ("match.acme.com.**", true),
        ("*.acme.com.*", true),
        ("match.acme.com/7", true),
        ("match.acme.**", false),
        ("match.acme.*.7", false),
        ("match.acme.org.**", false),
    ] {
        let has_colon = pattern.contains(':');
        let pattern = format!("macula.entity.{pattern}");
        assert_eq!(allows(&allowing(&pattern), Action::Call, name), has_colon, "allow {pattern}");
        assert_eq!(allows(&denying(&pattern), Action::Call, name), !applies, "deny {pattern}");
    }
}

#[test]
fn topic_that_a_wildcard_would_expose_cannot_be_published() {
    let may_publish = |denied: &str, topic| {
        let rule = PermissionRule {
            actions: vec![Action::Subscribe],
            roles: vec!["guest".to_owned()],
            ..rule(RuleEffect::Deny, denied)
        };
        let rules = RuleSet { default: RuleEffect::Allow, rules: vec![rule] };
        let decided =
            rules.decide(Requester::token(&[]), Action::Publish, ProtectedResource::Dotted(topic));
        decided.map_err(|reason| reason.to_string())
    };

    let refusal = may_publish("bank.ledger", "bank/ledger").unwrap_err();
    assert!(refusal.contains("rule 1") && refusal.contains("dots"), "{refusal}");
    assert_eq!(may_publish("bank.ledger", "bank.ledger"), Ok(()));
    assert_eq!(may_publish("bank/ledger", "bank/ledger"), Ok(()));
    assert_eq!(may_publish("bank.**", "bank/ledger"), Ok(()));
    assert_eq!(may_publish("bank.ledger", "shop/ledger"), Ok(()));
}

/// Joins segments by a slash where `slashes` says so, and by a dot elsewhere. A wildcard is valid only between dots.
fn spell(segments: &[String], slashes: &[bool]) -> String {
    let mut text = segments.first().cloned().unwrap_or_default();
    for (pair, is_slash) in segments.windows(2).zip(slashes) {
        let has_wildcard = pair.iter().any(|segment| segment.contains('*'));
        text.push(if *is_slash && !has_wildcard { '/' } else { '.' });
        text.push_str(pair.last().unwrap());
    }
    text
}

fn name_segments() -> impl Strategy<Value = Vec<String>> {
    prop::collection::vec("a|b", 1..5)
}

fn pattern_segments() -> impl Strategy<Value = Vec<String>> {
    let fixed = prop::collection::vec("a|b|\\*", 1..4);
    (fixed, any::<bool>()).prop_map(|(mut segments, has_rest)| {
        if has_rest {
            segments.push("**".to_owned());
        }
        segments
    })
}

fn slashes() -> impl Strategy<Value = Vec<bool>> {
    prop::collection::vec(any::<bool>(), 4)
}

/// Returns true if a pattern matches a name when both are written with dots only.
fn matches_with_dots(pattern: &[String], name: &[String]) -> bool {
    Pattern::new(&pattern.join(".")).unwrap().matches(&Topic::new(&name.join(".")).unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    #[test]
    fn denial_applies_to_every_spelling(
        pattern in pattern_segments(),
        name in name_segments(),
        slashes_of_rule in slashes(),
        slashes_of_name in slashes(),
    ) {
        let decided = decisions(denying, &spell(&pattern, &slashes_of_rule), &spell(&name, &slashes_of_name));
        if matches_with_dots(&pattern, &name) {
            prop_assert_eq!(decided, [false; 3]);
        } else if !pattern.contains(&"*".to_owned()) {
            // Only `*` can match more, because it also stands for a segment with the other separator.
            prop_assert_eq!(decided, [true; 3]);
        }
    }

    #[test]
    fn permission_applies_to_spellings_with_one_separator_and_to_no_other_name(
        pattern in pattern_segments(),
        name in name_segments(),
        slashes_of_rule in slashes(),
        slashes_of_name in slashes(),
    ) {
        let rule = spell(&pattern, &slashes_of_rule);
        if matches_with_dots(&pattern, &name) {
            prop_assert_eq!(decisions(allowing, &rule, &name.join(".")), [true; 3]);
            prop_assert_eq!(decisions(allowing, &rule, &name.join("/")), [true; 3]);
        } else if !pattern.contains(&"*".to_owned()) {
            prop_assert_eq!(decisions(allowing, &rule, &spell(&name, &slashes_of_name)), [false; 3]);
        }
    }

    #[test]
    fn allowed_subscription_gets_no_denied_topic(
        pattern in pattern_segments(),
        name in name_segments(),
        slashes_of_rule in slashes(),
        slashes_of_name in slashes(),
        wildcards in prop::collection::vec(any::<bool>(), 4),
    ) {
        let denial = PermissionRule {
            actions: vec![Action::Subscribe],
            ..rule(RuleEffect::Deny, &spell(&pattern, &slashes_of_rule))
        };
        let rules = RuleSet { default: RuleEffect::Allow, rules: vec![denial] };
        let may = |action, name: &str| allows(&rules, action, ProtectedResource::Dotted(name));

        let topic = spell(&name, &slashes_of_name);
        let segments = topic.split('.').zip(wildcards);
        let subscription: Vec<&str> = segments.map(|(segment, is_any)| if is_any { "*" } else { segment }).collect();
        if may(Action::Publish, &topic) && may(Action::Subscribe, &subscription.join(".")) {
            prop_assert!(may(Action::Subscribe, &topic), "{:?} gets {}", subscription, topic);
        }
    }
}
