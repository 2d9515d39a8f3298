//! `macula init --serve-only`: roles and access rules of a node with one right.
//!
//! The holder of a node can edit its configuration, but not the roles in its certificate. So the restriction holds
//! where other nodes have rules for these roles.

use std::str::FromStr;

use anyhow::{Context as _, ensure};
use macula_core::identity::check_name;
use macula_core::topic::Pattern;

/// Role of all such nodes. One rule denies it everything, so a node whose prefix has no rule yet has no right.
const RESTRICTED_ROLE: &str = "serve-only";

/// Actions that every node denies to that role, as elements of a TOML array.
const DENIED_ACTIONS: &str = r#""call", "advertise", "publish", "subscribe""#;

/// Right to serve the names below one prefix.
#[derive(Debug, Clone)]
pub(super) struct ServeOnly {
    names: Pattern,
    /// Role of the nodes with this prefix.
    role: String,
}

impl FromStr for ServeOnly {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let names = Pattern::new(text)?;
        let prefix =
            text.strip_suffix(".**").context("write a prefix and `.**`: 'tool.acme.**'")?;
        ensure!(prefix.split('.').next() != Some("macula"), "names below `macula` are reserved");

        let role = format!("serves.{prefix}");
        check_name(&role).context("use at most 57 letters, digits and `- _ .` in the prefix")?;
        Ok(Self { names, role })
    }
}

impl ServeOnly {
    pub(super) fn roles(&self) -> Vec<&str> {
        vec![RESTRICTED_ROLE, &self.role]
    }

    /// Returns the section `[access]` of the node's configuration.
    ///
    /// The node holds a part of the DHT, and does not know the prefixes of later nodes. So it does not deny `store`, or it
    /// would refuse their entries.
    pub(super) fn section(&self) -> String {
        format!(
            "\n[access]\n# Each node enforces only its own rules: other nodes need those that `macula init` has printed.\nrules = [\n{}]\n",
            self.rules(DENIED_ACTIONS)
        )
    }

    /// Returns the step that is left to the operator.
    pub(super) fn advice(&self) -> String {
        format!(
            "the node is not restricted until your other nodes have these rules. Put them first in access.rules there, and reload with SIGHUP:\n{}",
            self.rules(&format!("{DENIED_ACTIONS}, \"store\""))
        )
    }

    /// Returns the rules as lines of a TOML array. Callers find a provider by the entry that it stores in the DHT.
    fn rules(&self, denied_actions: &str) -> String {
        let Self { names, role } = self;
        format!(
            r#"  {{ effect = "allow", actions = ["advertise", "store"], roles = ["{role}"], names = ["{names}"] }},
  {{ effect = "deny", actions = [{denied_actions}], roles = ["{RESTRICTED_ROLE}"] }},
"#
        )
    }
}
