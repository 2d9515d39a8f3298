//! Rights of a caller on one service: on its parts, and on reserved operations.

use std::sync::Arc;

use macula_core::network::{CallerRights, ReservedOperation};
use macula_infra_transport::PeerHandle;

use super::authorizer::Authorizer;
use super::principal::{Principal, ProtectedResource};
use super::rules::Action;

/// Maximum length of a name in the audit, in bytes. Keys can be longer.
const AUDITED_NAME_LEN_MAX: usize = 255;

/// Rights of a peer, or of this node itself, on one service.
#[derive(Debug)]
pub struct ServiceRights {
    access: Authorizer,
    /// Path of the service.
    service: Arc<str>,
    /// Calling peer; `None` for this node.
    peer: Option<Arc<PeerHandle>>,
}

impl ServiceRights {
    /// Creates the rights of a peer, or of this node if `peer` is `None`.
    pub const fn new(access: Authorizer, service: Arc<str>, peer: Option<Arc<PeerHandle>>) -> Self {
        Self { access, service, peer }
    }

    fn with_principal<T>(&self, decide: impl FnOnce(Principal<'_>) -> T) -> T {
        match &self.peer {
            Some(peer) => decide(Principal::peer(peer)),
            None => {
                let roles = self.access.0.credentials.own_roles();
                decide(self.access.own_principal(&roles))
            }
        }
    }
}

impl CallerRights for ServiceRights {
    fn has_part_rules(&self) -> bool {
        self.access.names_part_of(ProtectedResource::Path(&self.service))
    }

    fn check_part(&self, part: &str) -> Result<(), String> {
        let name = format!("{}.{part}", self.service.replace('/', "."));
        let rules = self.access.rules();
        self.with_principal(|principal| {
            let decided = rules.decide(principal, Action::Call, ProtectedResource::Dotted(&name));
            decided.map_err(|reason| {
                let (shown, reason) = (shortened(&name), reason.to_string());
                self.access.audit_denial(principal.node, Action::Call, shown, &reason);
                format!("{} may not call {shown:?}: {reason}", principal.node.short())
            })
        })
    }

    fn denial_of(&self, operation: ReservedOperation<'_>) -> Option<String> {
        let name = ProtectedResource::Dotted(operation.name);
        let rules = self.access.rules();
        self.with_principal(|principal| {
            if let Some(decided) = rules.decide_by_rule(principal, Action::Call, name) {
                return decided.err().map(|reason| reason.to_string());
            }
            let has_role =
                || operation.roles.iter().any(|role| principal.roles.iter().any(|own| own == role));
            let is_allowed = !self.access.0.credentials.reserves_operations()
                || operation.is_exempt
                || has_role();
            (!is_allowed).then(|| {
                let roles: Vec<String> =
                    operation.roles.iter().map(|role| format!("{role:?}")).collect();
                let roles = roles.join(" or ");
                format!("the realm reserves this for nodes with the role {roles}")
            })
        })
    }

    fn report(&self, operation: &str, reason: &str) {
        let node = self.peer.as_ref().map_or_else(|| self.access.node(), |peer| peer.node);
        self.access.audit_denial(node, Action::Call, operation, reason);
    }
}

fn shortened(name: &str) -> &str {
    name.get(..name.floor_char_boundary(AUDITED_NAME_LEN_MAX)).unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use macula_core::identity::{Authority, Keypair, Validity};
    use macula_core::network::{Caller, OPERATOR, ReservedOperation};
    use macula_infra_transport::tls::{
        Credentials, Enforcement, KeyAndChain, RealmAuthorities, Trust,
    };

    use super::ServiceRights;
    use crate::access::{
        Action, Authorizer, PermissionRule, Principal, ProtectedResource, RuleEffect, RuleSet,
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
        let names = names.iter().map(|name| name.parse().unwrap()).collect();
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

    #[test]
    fn unauthenticated_peer_may_use_no_service_of_macula() {
        let access = access(false, &[], RuleSet::default());
        let node = Keypair::from_seed([2; 32]).node_id();
        let may = |is_trusted, path| {
            let principal = Principal { node, roles: &[], realm: [0; 32], is_trusted };
            access.authorize(principal, Action::Call, ProtectedResource::Path(path)).is_ok()
        };
        for path in ["macula/kv", "macula/raft/change", "macula/crdt", "macula"] {
            assert!(may(true, path) && !may(false, path), "{path}");
        }
        assert!(may(false, "node/ping") && may(false, "macula-shop/buy"));
    }
}
