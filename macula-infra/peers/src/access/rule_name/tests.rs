//! Rules with `{name}`, in each place where rules decide.

use std::sync::Arc;
use std::time::Duration;

use macula_core::identity::{Authority, Keypair, NodeId, NodeSubject, Validity};
use macula_core::network::{CallerRights as _, GuardedData, JOIN_CLUSTER, PartPath};
use macula_core::topic::{Pattern, Topic};
use macula_infra_transport::tls::{Credentials, Enforcement, KeyAndChain, RealmAuthorities, Trust};
use proptest::prelude::*;

use crate::access::principal::{ProvedSubject, Requester};
use crate::access::{
    Action, Authorizer, AuthorizerInternals as _, PermissionRule, ProtectedResource, RuleEffect,
    RuleSet, ServiceRights, Verdict,
};

const NOW: Duration = Duration::from_secs(1_800_000_000);

fn node(number: u8) -> NodeId {
    Keypair::from_seed([number; 32]).node_id()
}

fn rule(effect: RuleEffect, name: &str) -> PermissionRule {
    let names = vec![Pattern::for_rule(name).unwrap()];
    PermissionRule { effect, actions: Action::ALL.into(), names, ..PermissionRule::default() }
}

/// Returns rules with this effect on one name, and the opposite effect on all others.
fn only(effect: RuleEffect, name: &str) -> RuleSet {
    let default = if effect == RuleEffect::Allow { RuleEffect::Deny } else { RuleEffect::Allow };
    RuleSet { default, rules: vec![rule(effect, name)] }
}

/// Returns the authorizer of a node with this certified name.
fn access(name: Option<&str>, rules: RuleSet) -> Authorizer {
    let valid = Validity::from_now(NOW, Duration::from_secs(86_400));
    let realm_key = Keypair::from_seed([99; 32]);
    let authority = Authority::with_reserved_operations("home", realm_key, valid).unwrap();
    let subject = NodeSubject { node: node(1), name: name.map(str::to_owned), roles: Vec::new() };
    let chain = vec![authority.issue_for(&subject, valid).unwrap()];

    let own = KeyAndChain { key: Keypair::from_seed([1; 32]), chain };
    let authorities = vec![authority.certificate().clone()];
    let trust = Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() });
    let credentials = Credentials::new(&own, trust, Enforcement::Enforce, || NOW).unwrap();
    Authorizer::new(credentials, [0; 32], rules)
}

fn own_rights(access: &Authorizer, service: &str) -> ServiceRights {
    ServiceRights::new(access.clone(), service.into(), None)
}

/// Returns the keys that a text stands for: one key, or with `*` at the end all keys with that prefix.
fn keys(text: &str) -> PartPath<'_> {
    let prefix = text.strip_suffix('*').map(str::as_bytes);
    prefix.map_or(PartPath::One(text.as_bytes()), PartPath::Prefix)
}

#[test]
fn placeholder_is_valid_only_as_a_segment_of_a_rule() {
    for text in ["device.{name}.**", "{name}", "macula.kv.a/{name}/**", "macula.kv.{name}.b/**"] {
        assert!(Pattern::for_rule(text).is_ok(), "{text}");
        assert!(Pattern::new(text).is_err() && Topic::new(text).is_err(), "{text}");
    }
    for text in ["site-{name}", "a.{name}s.b", "a/{name}", "macula.kv.a{name}/**"] {
        let error = Pattern::for_rule(text).unwrap_err().to_string();
        assert!(error.ends_with("as a whole segment between dots"), "{error}");
    }
    assert!(Pattern::for_rule("a.{id}").is_err() && Pattern::for_rule("a.{name").is_err());
}

#[test]
fn named_node_is_allowed_only_its_own_names() {
    let access = access(Some("site1"), only(RuleEffect::Allow, "device.{name}.**"));
    for action in Action::ALL {
        let allows = |name| access.authorize_self(action, name).is_ok();
        assert!(allows(ProtectedResource::Dotted("device.site1.status")));
        assert!(allows(ProtectedResource::Dotted("device.site1.*")));
        assert!(allows(ProtectedResource::Path("device/site1/status")));
        for name in
            ["device.site2.a", "device.site10", "device.*.a", "device.**", "device.{name}.a"]
        {
            assert!(!allows(ProtectedResource::Dotted(name)), "{action} {name}");
            assert!(!access.allows(node(1), action, ProtectedResource::Dotted(name)), "{name}");
        }

        assert!(access.allows(node(1), action, ProtectedResource::Dotted("device.site1")));
        assert!(access.allows_any(node(1), action, "device.*.status"));
        assert!(!access.allows_any(node(1), action, "device.site2.*"));
    }
}

#[test]
fn requester_without_a_name_is_allowed_nothing_and_denied_all() {
    for effect in [RuleEffect::Allow, RuleEffect::Deny] {
        let unnamed = access(None, only(effect, "device.{name}.**"));
        let named = access(Some("site1"), only(effect, "device.{name}.**"));
        for text in ["device.site1.a", "device.site2", "device.{name}.a", "device.*"] {
            let name = ProtectedResource::Dotted(text);
            assert!(unnamed.authorize_self(Action::Call, name).is_err(), "{effect:?} {text}");
            assert!(!unnamed.allows_any(node(1), Action::Call, text), "{effect:?} {text}");
            // A token does not get the name of its node.
            assert!(named.check_roles(&[], Action::Call, name).is_err(), "{effect:?} {text}");
        }

        let rules = only(effect, "macula.kv.config/{name}/**");
        let unnamed = own_rights(&access(None, rules.clone()), "macula/kv");
        let token = ServiceRights::of_token(access(Some("site1"), rules), "macula/kv", &[]);
        for text in ["config/site1/a", "config/{name}/a", "config/site1/*", "config/si*", "c*"] {
            assert!(unnamed.check_path(keys(text)).is_err(), "{effect:?} {text}");
            assert!(token.check_path(keys(text)).is_err(), "{effect:?} {text}");
        }
    }

    let denying = access(None, only(RuleEffect::Deny, "macula.kv.config/{name}/secret/**"));
    for text in ["config/site1/public/a", "config/site1", "other/*"] {
        assert_eq!(own_rights(&denying, "macula/kv").check_path(keys(text)), Ok(()), "{text}");
    }
}

#[test]
fn node_called_macula_gets_no_service_of_macula() {
    let access = access(Some("macula"), only(RuleEffect::Allow, "{name}.**"));
    assert!(access.authorize_self(Action::Call, ProtectedResource::Path("macula/kv")).is_err());
    assert!(own_rights(&access, "macula/raft/change").denial_of(JOIN_CLUSTER).is_some());
}

#[test]
fn placeholder_names_parts_of_services() {
    let of = |name, service| own_rights(&access(Some("a"), only(RuleEffect::Allow, name)), service);

    let entities = of("macula.entity.site.{name}", "macula/entity");
    assert!(entities.has_part_rules() && entities.has_rules_for("macula.entity"));
    let allows = |part| entities.check_part(part).is_ok();
    assert_eq!(
        ["site.a", "site.b", "site.a.b", "site.**"].map(allows),
        [true, false, false, false]
    );

    let kv = of("macula.kv.{name}/**", "macula/kv");
    assert!(kv.has_part_rules());
    let allows = |text| kv.check_path(keys(text)).is_ok();
    assert_eq!(["a/x", "a/*", "a*", "ab/x", "b/x"].map(allows), [true, true, false, false, false]);

    let access = access(Some("a"), only(RuleEffect::Deny, "macula.crdt.{name}"));
    let denies = |bucket| access.denies_part(node(1), "macula/crdt", keys(bucket));
    assert_eq!(["a", "b"].map(denies), [true, false]);
}

#[test]
fn placeholder_exempts_no_unnamed_node_from_the_rules_of_guarded_data() {
    let rules = vec![rule(RuleEffect::Allow, "macula.kv.rows/{name}/**")];
    let access = access(None, RuleSet { default: RuleEffect::Deny, rules });
    let data = GuardedData { service: "macula.entity", part: "site.a", name: "macula.kv.rows" };
    assert!(own_rights(&access, "macula/kv").check_guarded(data).is_err());
}

#[test]
fn key_rule_with_placeholder_separates_nodes_unless_their_names_are_equal() {
    let separates = |name, other| {
        let access = access(Some("a"), only(RuleEffect::Allow, name));
        own_rights(&access, "macula/kv").is_separated_from(node(other))
    };
    assert!(separates("macula.kv.config/{name}/**", 2));
    assert!(!separates("macula.kv.config/{name}/**", 1));
    assert!(!separates("macula.kv.config/**", 2));
}

#[test]
fn verdict_is_unknown_while_it_depends_on_an_unknown_name() {
    let judge = |rules: &[PermissionRule], proved: Option<Option<&str>>, name| {
        let rules = RuleSet { rules: rules.to_vec(), ..RuleSet::default() };
        let subject =
            proved.map(|name| ProvedSubject { roles: Arc::default(), name: name.map(Arc::from) });
        rules.verdict(node(1), subject.as_ref(), Action::Store, ProtectedResource::Dotted(name))
    };
    let denied = |number: u8| Verdict::Denied(format!("denied by rule {number}"));

    let own = [rule(RuleEffect::Allow, "device.{name}.**"), rule(RuleEffect::Deny, "device.**")];
    assert_eq!(judge(&own, None, "device.a.status"), Verdict::Unknown);
    assert_eq!(judge(&own, Some(Some("a")), "device.a.status"), Verdict::Allowed);
    assert_eq!(judge(&own, Some(Some("b")), "device.a.status"), denied(2));
    assert_eq!(judge(&own, Some(None), "device.a.status"), denied(2));
    assert_eq!(judge(&own, None, "device"), denied(2));
    assert_eq!(judge(&own, None, "shop"), Verdict::Allowed);

    let others = [rule(RuleEffect::Deny, "vote.{name}")];
    assert_eq!(judge(&others, None, "vote.a"), Verdict::Unknown);
    assert_eq!(judge(&others, Some(Some("b")), "vote.a"), Verdict::Allowed);
    assert_eq!(judge(&others, Some(None), "vote.a"), denied(1));
}

#[test]
fn topic_that_would_escape_a_denial_with_placeholder_cannot_be_published() {
    let denial =
        PermissionRule { actions: vec![Action::Subscribe], ..rule(RuleEffect::Deny, "a.{name}") };
    let access = access(Some("b"), RuleSet { rules: vec![denial], ..RuleSet::default() });
    let publish = |topic| access.authorize_self(Action::Publish, ProtectedResource::Dotted(topic));
    assert!(publish("a/c").is_err() && publish("a.c").is_ok());
}

#[test]
fn rule_set_warns_of_placeholders_that_cover_too_much() {
    let warnings = |name| only(RuleEffect::Allow, name).warnings().concat();
    assert!(warnings("{name}.**").ends_with(r#"as in "device.{name}.**""#));
    assert!(warnings("macula.kv.config.{name}.**").contains(r#""macula.kv.config/{name}/**""#));
    assert_eq!(warnings("device.{name}.**"), "");
}

proptest! {
    #[test]
    fn rule_acts_for_a_named_node_as_if_written_with_its_name(
        is_allowing in any::<bool>(),
        pattern in concat!(
            r"(a|\*|\{name\})(\.(a|a/a|\*|\{name\})){0,2}(\.\*\*)?",
            r"|(a|\{name\})([./](a|\{name\})){0,2}/\*\*",
        ),
        name in r"(a|me|m|\*)([./](a|me|me:a|\*|)){0,3}",
    ) {
        let effect = if is_allowing { RuleEffect::Allow } else { RuleEffect::Deny };
        let requester = Requester::node(node(1), &[], Some("me"));
        let decisions = |pattern: &str| {
            let rules = only(effect, &format!("macula.kv.{pattern}"));
            let dotted = format!("macula.kv.{}", keys(&name).dotted());
            let mut decisions = vec![rules.decide_among(requester, |rule| {
                rule.matches_path(requester.name, "macula.kv", keys(&name), &dotted)
            })];

            // Only keys and buckets have prefixes.
            if !pattern.ends_with("/**") {
                let entity = format!("macula.entity.{name}");
                let of_entities = only(effect, &format!("macula.entity.{pattern}"));
                let rules = only(effect, pattern);
                decisions.extend([
                    rules.decide(requester, Action::Subscribe, ProtectedResource::Dotted(&name)),
                    rules.decide(requester, Action::Call, ProtectedResource::Path(&name)),
                    of_entities.decide(requester, Action::Call, ProtectedResource::Dotted(&entity)),
                ]);
            }
            decisions
        };
        prop_assert_eq!(decisions(&pattern), decisions(&pattern.replace("{name}", "me")));
    }
}
