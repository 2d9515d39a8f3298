//! Rights on parts of services, on reserved operations, and to vote.

use std::time::Duration;

use macula_core::identity::{Authority, Keypair, Validity};
use macula_core::network::{
    Caller, GuardedData, OPERATOR, PartPath, ReservedOperation, VOTER, VotingRight,
};
use macula_core::topic::Pattern;
use macula_infra_transport::tls::{Credentials, Enforcement, KeyAndChain, RealmAuthorities, Trust};

use super::ServiceRights;
use crate::access::{
    Action, Authorizer, AuthorizerInternals as _, PermissionRule, Principal, ProtectedResource,
    RuleEffect, RuleSet,
};

const NOW: Duration = Duration::from_secs(1_800_000_000);
const CHANGE: &str = "macula.raft.change";

/// Returns the access rules of a node with these roles. The realm reserves operations, unless it is one
/// of release 546fc10.
fn access(is_marked: bool, roles: &[&str], rules: RuleSet) -> Authorizer {
    let valid = Validity::from_now(NOW, Duration::from_secs(86_400));
    let (realm_key, key) = (Keypair::from_seed([99; 32]), Keypair::from_seed([1; 32]));
    let authority = match is_marked {
        true => Authority::with_reserved_operations("home", realm_key, valid),
        false => Authority::with_key("home", realm_key, valid),
    };
    let authority = authority.unwrap();
    let chain = vec![authority.issue(key.node_id(), valid, roles).unwrap()];
    let authorities = vec![authority.certificate().clone()];
    let trust = Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() });
    let own = KeyAndChain { key, chain };
    let credentials = Credentials::new(&own, trust, Enforcement::Enforce, || NOW).unwrap();
    Authorizer::new(credentials, [0; 32], rules)
}

fn caller(access: &Authorizer, service: &str) -> Caller {
    let rights = ServiceRights::new(access.clone(), service.into(), None);
    Caller::new(access.node(), std::sync::Arc::new(rights))
}

fn rule(effect: RuleEffect, roles: &[&str], names: &[&str]) -> PermissionRule {
    let names = names.iter().map(|name| Pattern::for_rule(name).unwrap()).collect();
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    PermissionRule { effect, roles, names, actions: vec![Action::Call], nodes: Vec::new() }
}

#[test]
fn realm_reserves_operations_for_operators_unless_a_rule_decides() {
    let may = |is_marked, roles: &[&str], is_exempt, rules: &[PermissionRule]| {
        let rules = RuleSet { rules: rules.to_vec(), ..RuleSet::default() };
        let access = access(is_marked, roles, rules);
        let operation = ReservedOperation { name: CHANGE, roles: &[OPERATOR], is_exempt };
        let result = caller(&access, "macula/raft/change").check_operation(operation);
        assert_eq!(access.audit().recent().len(), usize::from(result.is_err()));
        result.is_ok()
    };
    assert!(!may(true, &[], false, &[]) && !may(true, &["player"], false, &[]));
    assert!(may(true, &[OPERATOR], false, &[]) && may(true, &[], true, &[]));
    // Realms of release 546fc10 reserve nothing.
    assert!(may(false, &[], false, &[]));
    let allow = rule(RuleEffect::Allow, &["player"], &["macula.raft.**"]);
    let deny = rule(RuleEffect::Deny, &[], &[CHANGE]);
    assert!(may(true, &["player"], false, &[allow.clone(), deny.clone()]));
    assert!(!may(true, &[OPERATOR], true, &[allow, deny.clone()]));
    assert!(!may(false, &[], false, &[deny]));
}

#[test]
fn node_finds_out_whether_operations_are_restricted() {
    let restricts = |is_marked, rules: &[PermissionRule]| {
        let rules = RuleSet { rules: rules.to_vec(), ..RuleSet::default() };
        access(is_marked, &[], rules).restricts(CHANGE)
    };
    assert!(restricts(true, &[]) && !restricts(false, &[]));
    assert!(restricts(false, &[rule(RuleEffect::Deny, &[], &[CHANGE])]));
    assert!(!restricts(false, &[rule(RuleEffect::Deny, &[], &["game.**"])]));
    assert!(!restricts(false, &[rule(RuleEffect::Allow, &[OPERATOR], &[CHANGE])]));
}

#[test]
fn parts_need_rights_only_if_a_rule_names_them() {
    let of = |names: &[&str]| {
        let rules = vec![rule(RuleEffect::Allow, &[], names)];
        access(false, &[], RuleSet { default: RuleEffect::Deny, rules })
    };
    for names in [&["macula.kv"][..], &["macula.**"], &["macula.kv.**"], &["macula.crdt.a"]] {
        assert!(!caller(&of(names), "macula/kv").has_part_rules(), "{names:?}");
    }
    let access = of(&["macula.kv", "macula.kv.app.**"]);
    let kv = caller(&access, "macula/kv");
    assert!(kv.has_part_rules() && !caller(&access, "macula/crdt").has_part_rules());
    for (part, is_allowed) in [
        ("app.users", true),
        ("app", true),
        ("app.**", true),
        ("app.users.**", true),
        ("secret", false),
        ("**", false),
        ("apps", false),
        ("*.users", false),
    ] {
        assert_eq!(kv.check_part(part).is_ok(), is_allowed, "{part}");
    }
    assert_eq!(access.audit().recent().len(), 4);
    access.replace(RuleSet::default());
    assert!(!kv.has_part_rules() && kv.check_part("secret").is_ok());
}

/// Returns true if rules allow keys. A text that ends in `*` stands for all keys with that prefix.
fn allows(rules: &[PermissionRule], keys: &str) -> bool {
    let access = access(true, &[], RuleSet { rules: rules.to_vec(), ..RuleSet::default() });
    let path = keys
        .strip_suffix('*')
        .map_or(PartPath::One(keys.as_bytes()), |prefix| PartPath::Prefix(prefix.as_bytes()));
    caller(&access, "macula/kv").check_path(path).is_ok()
}

#[test]
fn rule_for_a_tenant_allows_no_tenant_with_a_longer_name() {
    for (name, allowed, denied) in [
        ("shop/**", "shop/a shop/a.b/c shop/* shop/a*", "shop shop.a shop.eu/pin shop* shop.* *"),
        ("shop.eu/**", "shop.eu/pin shop.eu/*", "shop/eu/pin shop/eu/* shop.eu.a/b"),
        (
            "shop.**",
            "shop shop/a shop.a shop/a.b/c shop/* shop/a.*",
            "shop.eu/pin shop.eu/* shop.*",
        ),
        ("shop.*.pin", "shop/eu/pin", "shop.eu/pin"),
        ("shop.eu.**", "shop.eu/pin shop/eu/pin", "shop.eu.a/pin"),
    ] {
        let allow = rule(RuleEffect::Allow, &[], &[&format!("macula.kv.{name}")]);
        let rules = [allow, rule(RuleEffect::Deny, &[], &["macula.kv.**"])];
        allowed.split(' ').for_each(|keys| assert!(allows(&rules, keys), "{name}: {keys}"));
        denied.split(' ').for_each(|keys| assert!(!allows(&rules, keys), "{name}: {keys}"));
    }
}

#[test]
fn denying_rule_covers_a_longer_name_only_if_it_is_dotted() {
    for (name, allowed, denied) in [
        ("shop/**", "shop shop.eu/pin shop.* shops*", "shop/a shop/* sh* *"),
        ("shop.**", "shops/a", "shop shop/a shop.eu/pin shop.eu/* *"),
    ] {
        let rules = [rule(RuleEffect::Deny, &[], &[&format!("macula.kv.{name}")])];
        allowed.split(' ').for_each(|keys| assert!(allows(&rules, keys), "{name}: {keys}"));
        denied.split(' ').for_each(|keys| assert!(!allows(&rules, keys), "{name}: {keys}"));
    }
}

#[test]
fn rules_warn_of_dotted_prefixes_of_programs() {
    let names = [
        "macula.kv.**",
        "macula.kv.macula.election.**",
        "macula.kv.shop/**",
        "macula.crdt.carts",
        "macula.kv.shop.**",
    ];
    let warnings =
        RuleSet { rules: vec![rule(RuleEffect::Deny, &[], &names)], ..RuleSet::default() }
            .warnings();
    let expected = r#"access rule 1: "macula.kv.shop.**" also covers names that begin with "shop.": write "macula.kv.shop/**" for only those below "shop/""#;
    assert_eq!(warnings, [expected]);
}

#[test]
fn data_of_another_service_follows_its_rules_unless_a_rule_names_the_data() {
    let rules = vec![
        rule(RuleEffect::Allow, &["host"], &["macula.kv.macula.entities.**"]),
        rule(RuleEffect::Allow, &["acme"], &["macula.kv.**", "macula.entity.cart.acme.**"]),
        rule(RuleEffect::Deny, &[], &["macula.entity.cart.**"]),
    ];
    let may = |role, part| {
        let access = access(false, &[role], RuleSet { rules: rules.clone(), ..RuleSet::default() });
        let data =
            GuardedData { service: "macula.entity", part, name: "macula.kv.macula.entities" };
        caller(&access, "macula/kv").rights().unwrap().check_guarded(data).is_ok()
    };
    assert!(may("acme", "cart.acme.1") && may("acme", "match.**"));
    assert!(!may("acme", "cart.globex.1") && !may("acme", "cart.**") && !may("acme", "**"));
    assert!(may("host", "**") && may(OPERATOR, "**"));
}

#[test]
fn nodes_are_separated_only_by_rules_for_parts_that_differ_between_them() {
    let other = Keypair::from_seed([2; 32]).node_id();
    let is_separated = |rule: PermissionRule, from_itself: bool| {
        let access = access(true, &["shop"], RuleSet { rules: vec![rule], ..RuleSet::default() });
        let node = if from_itself { access.node() } else { other };
        caller(&access, "macula/kv").rights().unwrap().is_separated_from(node)
    };
    let keys = |roles| rule(RuleEffect::Allow, roles, &["macula.kv.shop/**"]);
    assert!(!is_separated(keys(&["shop"]), true) && !is_separated(keys(&[]), false));
    assert!(!is_separated(rule(RuleEffect::Allow, &["shop"], &["bank.**"]), false));
    assert!(is_separated(keys(&["shop"]), false), "the roles of the other node are unknown");
    assert!(is_separated(PermissionRule { nodes: vec![other], ..keys(&[]) }, false));
}

#[test]
fn voting_right_is_proved_by_a_role_or_a_rule_and_denied_by_a_rule() {
    let right = |is_marked, roles: &[&str], rules: &[PermissionRule]| {
        let access =
            access(is_marked, roles, RuleSet { rules: rules.to_vec(), ..RuleSet::default() });
        caller(&access, "macula/raft").voting_right()
    };
    let advertise = |effect, roles, name| PermissionRule {
        actions: vec![Action::Advertise],
        ..rule(effect, roles, &[name])
    };
    assert_eq!(right(true, &[], &[]), VotingRight::Unproven);
    assert_eq!(right(true, &[], &[advertise(RuleEffect::Allow, &[], "**")]), VotingRight::Unproven);
    assert_eq!(right(true, &[VOTER], &[]), VotingRight::Proven);
    assert_eq!(right(false, &[], &[]), VotingRight::Proven);
    let reserved = [
        advertise(RuleEffect::Allow, &["store"], "macula.consensus"),
        advertise(RuleEffect::Deny, &[], "macula.consensus"),
    ];
    assert_eq!(right(true, &["store"], &reserved), VotingRight::Proven);
    assert_eq!(right(true, &[VOTER], &reserved), VotingRight::Denied);
    let all_and_reserved = [advertise(RuleEffect::Allow, &["app"], "**"), reserved[1].clone()];
    assert_eq!(right(true, &["app"], &all_and_reserved), VotingRight::Unproven);
    let stranger = Keypair::from_seed([2; 32]).node_id();
    assert_eq!(access(true, &[], RuleSet::default()).voting_right(stranger), None);
}

#[test]
fn unauthenticated_peer_may_use_no_service_of_macula() {
    let access = access(false, &[], RuleSet::default());
    let node = Keypair::from_seed([2; 32]).node_id();
    let may = |is_trusted, path| {
        let principal = Principal { node, roles: &[], name: None, realm: [0; 32], is_trusted };
        access.authorize(principal, Action::Call, ProtectedResource::Path(path)).is_ok()
    };
    for path in ["macula/kv", "macula/raft/change", "macula/crdt", "macula"] {
        assert!(may(true, path) && !may(false, path), "{path}");
    }
    assert!(may(false, "node/ping") && may(false, "macula-shop/buy"));
}

#[test]
fn denial_by_a_wildcard_guards_the_stored_data_of_a_service() {
    let guards = |effect, name| {
        let rules = RuleSet { rules: vec![rule(effect, &[], &[name])], ..RuleSet::default() };
        caller(&access(true, &[], rules), "macula/kv")
            .rights()
            .unwrap()
            .has_rules_for("macula.entity")
    };
    for name in ["macula.entity.cart.**", "macula/entity/cart", "macula.*.cart.**", "*.entity"] {
        assert!(guards(RuleEffect::Deny, name), "{name}");
    }
    assert!(
        !guards(RuleEffect::Deny, "macula.kv.cart.**") && !guards(RuleEffect::Allow, "macula.*")
    );
}

#[test]
fn rule_with_slashes_names_a_part() {
    for name in ["macula.kv.shop/pin", "macula/kv/shop/pin"] {
        let rules =
            RuleSet { rules: vec![rule(RuleEffect::Deny, &[], &[name])], ..RuleSet::default() };
        let kv = caller(&access(true, &[], rules), "macula/kv");
        assert!(kv.has_part_rules(), "{name}");
        assert!(kv.check_path(PartPath::One(b"shop/pin")).is_err(), "{name}");
        assert!(kv.check_path(PartPath::Prefix(b"shop/")).is_err(), "{name}");
        assert!(kv.check_path(PartPath::One(b"shop/name")).is_ok(), "{name}");
    }
}

#[test]
fn part_is_denied_with_its_service_or_by_its_own_rule_without_an_audit_entry() {
    let denies = |name: &str, bucket: &str| {
        let rules = vec![rule(RuleEffect::Deny, &["guest"], &[name])];
        let access = access(true, &["guest"], RuleSet { rules, ..RuleSet::default() });
        let path = PartPath::One(bucket.as_bytes());
        let is_denied = access.denies_part(access.node(), "macula/crdt", path);

        let unknown = Keypair::from_seed([2; 32]).node_id();
        assert!(!access.denies_part(unknown, "macula/crdt", path));
        assert!(access.audit().recent().is_empty());
        is_denied
    };
    assert!(denies("macula.crdt", "carts"));
    assert!(denies("macula.crdt.carts", "carts"));
    assert!(!denies("macula.crdt.carts", "lobby"));
    assert!(!denies("macula.kv", "carts"));
}
