//! Rules for what nodes may call, publish and subscribe to.
//!
//! Rules are part of the [configuration](crate::config). The first rule that matches decides. An audit lists the refused
//! actions of other nodes. [`Node::reload`](crate::Node::reload) reads changed rules.
//!
//! ```
//! use macula_workload::Config;
//!
//! let config = Config::parse("macula.toml", r#"
//!     [access]
//!     rules = [
//!         ## Only nodes whose certificate has the role `shop` can call the procedures of the shop.
//!         { effect = "allow", actions = ["call"], roles = ["shop"], names = ["shop.**"] },
//!         { effect = "deny", actions = ["call"], names = ["shop.**"] },
//!     ]
//! "#)?;
//! assert_eq!(config.access.rules.len(), 2);
//! # Ok::<(), macula_workload::config::Error>(())
//! ```

#[doc(inline)]
pub use macula_infra::access::Authorizer;
#[doc(no_inline)]
pub use macula_infra::access::{Action, PermissionRule, RuleEffect, RuleSet};

#[doc(hidden)]
pub use crate::compat::paths::access::{
    AUDITED_MAX, Access, Audit, Audited, ChangeRecord, DenialRecord, Effect, RULES_MAX, Rule, Rules,
};
