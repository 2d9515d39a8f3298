//! Access rules for what nodes may store in the DHT.
//!
//! Rules for the action `store` see a name of the DHT with its segments, which dots or slashes
//! separate. The entry that announces a procedure or an actor has the name of that. The name of
//! relays is `macula.relay`. Names that belong to one node, and those of subscriptions, have no
//! rules.

use macula_core::identity::NodeId;
use macula_infra_peers::access::{
    Action, Authorizer, AuthorizerInternals, ProtectedResource, Verdict,
};

use super::validation::{StoreAccess, space};

/// Prefix of the names of actors in the directory, which separates them from other names.
pub const ACTOR: &str = "actor/";

/// Prefix of the names of procedures in the directory.
pub const PROCEDURE: &str = "rpc/";

/// Name of relays in access rules.
pub const RELAY: &str = "macula.relay";

impl StoreAccess for Authorizer {
    fn verdict(&self, node: NodeId, space: &str, name: &[u8]) -> Verdict {
        let name = String::from_utf8_lossy(name);
        let Some(resource) = resource(space, &name) else { return Verdict::Allowed };
        match AuthorizerInternals::verdict(self, node, Action::Store, resource) {
            Verdict::Denied(reason) => {
                let node = node.short();
                Verdict::Denied(format!("{node} may not store under {name:?}: {reason}"))
            }
            verdict => verdict,
        }
    }
}

/// Returns the name that the rules see, if they apply.
fn resource<'a>(space: &str, name: &'a str) -> Option<ProtectedResource<'a>> {
    match space {
        space::NODE | space::OWN | space::SUB => None,
        space::RELAY => Some(ProtectedResource::Dotted(RELAY)),
        _ => {
            let actor = name.strip_prefix(ACTOR).map(ProtectedResource::Path);
            let procedure = || name.strip_prefix(PROCEDURE).map(ProtectedResource::Dotted);
            let other = || match name.contains('/') {
                true => ProtectedResource::Path(name),
                false => ProtectedResource::Dotted(name),
            };
            Some(actor.or_else(procedure).unwrap_or_else(other))
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_infra_peers::access::ProtectedResource;

    use super::resource;
    use crate::dht::validation::space;

    #[test]
    fn store_rules_see_names_without_directory_prefixes() {
        let seen = |space, name| match resource(space, name)? {
            ProtectedResource::Dotted(name) => Some((name, '.')),
            ProtectedResource::Path(name) => Some((name, '/')),
        };
        assert_eq!(seen(space::NAME, "rpc/bank.pay"), Some(("bank.pay", '.')));
        assert_eq!(seen(space::NAME, "actor/bank/till"), Some(("bank/till", '/')));
        assert_eq!(seen(space::NAME, "macula/consensus"), Some(("macula/consensus", '/')));
        assert_eq!(seen(space::ANY, "bank.rates"), Some(("bank.rates", '.')));
        assert_eq!(seen(space::RELAY, "relay"), Some(("macula.relay", '.')));
        assert_eq!(
            [seen(space::OWN, "x"), seen(space::NODE, "x"), seen(space::SUB, "x")],
            [None; 3]
        );
    }
}
