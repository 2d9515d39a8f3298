//! Authorisation: which node may call, advertise, publish and subscribe.
//!
//! Each request of a peer is checked against the [`RuleSet`] before it is served, and so is each
//! operation of this node. The first matching rule decides; without a match, the default does. A
//! denial is recorded in the [`Audit`] and reported. A call fails with an error. The publisher's
//! report shows that a message was dropped as `Forbidden`. A subscription gets the event `Refused`.
//!
//! | action | checked at | applies to |
//! |---|---|---|
//! | `call` | the node that is called | calls, streams and monitors, of procedures and actors |
//! | `advertise` | the provider; and the caller, before it calls | procedures and served actors |
//! | `publish` | the publisher; and each subscriber | topics |
//! | `subscribe` | the subscriber; and each publisher | patterns |
//! | `subscribe` | each member of a broadcast tree, for each peer that contacts it | its topic |
//! | `store` | each node that stores or reads the entry, for its author | names of the DHT |
//!
//! Most subscribers receive a broadcast from other nodes than its publisher. They check `publish`
//! for the publisher when it invites them, and verify its signature on each message. Tree members
//! are trusted to forward messages only to nodes that may have them. If the rules differ between
//! nodes, a member may forward a message to a node that the publisher would refuse.
//!
//! A peer that uses the names of another realm is denied everything: the same name means something
//! else there.
//!
//! Rules match by node id, by the roles in certificates, and by patterns of names. Dots and slashes
//! both separate segments, in a rule and in a name: `bank.**` covers `bank.ledger` and `bank/ledger`.
//! With trust by node ids no node has roles.
//!
//! The segment `{name}` stands for the name in the certificate of the node that acts, as in `device.{name}.**`. For a node
//! without such a name and for an admin token, it matches nothing in an allowing rule, and any segment in a denying one.
//!
//! Voters announce themselves under the name `macula.consensus`, and relays under `macula.relay`.
//! `advertise` applies to both: nodes use only voters and relays that may have these names. The
//! [default](RuleSet::default) does not apply to these two names, nor to `store`. Members can
//! announce and store anything unless a rule denies it, so names that matter need rules.
//!
//! # Parts of a service
//!
//! A node that may call `macula.kv` may use all keys, and one that may call `macula.crdt` all buckets.
//! As soon as a rule names a key or a bucket, such as `macula.kv.app/**`, each request also needs the
//! right to `call` the names of its keys or its bucket. `macula.kv.app/**` names the keys that begin with
//! `app/`: see [`Pattern::for_rule`](macula_core::topic::Pattern::for_rule). In other patterns, dots replace the
//! slashes of a key. A request for all keys with a prefix is allowed only if all such keys are.
//!
//! # Reserved operations
//!
//! Some operations need the role `operator`, or are for voters only, unless a rule decides about them:
//!
//! | operation | name for rules |
//! |---|---|
//! | changes of the voters and of the leader, snapshots | `macula.raft.change` |
//! | changes of elections and leases of other nodes | `macula.lease.change` |
//! | eviction of replicas of other nodes | `macula.replica.retire` |
//!
//! The certificate of the realm's authority has the mark for that. `macula init` creates realms with
//! it. In realms of release 546fc10, and with trust by pins or node ids, any node may do all of this.
//!
//! # Peers without authentication
//!
//! With `tls.enforcement = "report"` a node also accepts peers that it does not trust. Such a peer has
//! no roles, and nothing below `macula` is allowed to it, whatever the rules are.

mod authorizer;
mod principal;
mod rule_name;
mod rules;
mod service_rights;
mod spelling;
mod verdict;

#[doc(hidden)]
pub use authorizer::AuthorizerInternals;
pub use authorizer::{Authorizer, Forbidden};
pub use macula_infra_transport::audit::{AUDITED_MAX, Audit, ChangeRecord, DenialRecord};
pub use principal::{Principal, ProtectedResource};
pub use rules::{Action, PermissionRule, RULES_MAX, RuleEffect, RuleSet};
pub use service_rights::ServiceRights;
pub use verdict::Verdict;

#[cfg(test)]
mod tests;
