//! Access rules, and the decision that follows from them.

use macula_core::identity::NodeId;
use macula_core::settings::{InvalidValue, check_range};
use macula_core::topic::{Pattern, Segment};

use super::principal::{Principal, ProtectedResource};

/// Maximum number of rules. Each check may evaluate all of them.
pub const RULES_MAX: usize = 1_024;

/// Action that a node requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, derive_more::Display)]
#[display("{}", self.as_str())]
pub enum Action {
    /// Call a procedure or an actor, open a stream to it, or watch it.
    Call,
    /// Provide a procedure, or serve an actor.
    Advertise,
    /// Publish to a topic.
    Publish,
    /// Subscribe to a pattern.
    Subscribe,
    /// Store a record or a provider under a name of the DHT. Allowed unless a rule that names this
    /// action denies it.
    Store,
}

impl Action {
    /// All actions.
    pub const ALL: [Self; 5] =
        [Self::Call, Self::Advertise, Self::Publish, Self::Subscribe, Self::Store];

    /// Returns the name of the action in the configuration.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Call => "call",
            Self::Advertise => "advertise",
            Self::Publish => "publish",
            Self::Subscribe => "subscribe",
            Self::Store => "store",
        }
    }
}

impl From<Action> for &'static str {
    fn from(action: Action) -> Self {
        action.as_str()
    }
}

/// Effect of a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub enum RuleEffect {
    /// Allows the action.
    #[default]
    Allow,
    /// Denies the action.
    Deny,
}

macula_core::settings! {
    /// Access rule. A request matches if its action, node and name do.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct PermissionRule {
        /// Effect: "allow" or "deny". Required.
        pub effect: RuleEffect = RuleEffect::default();
        /// Actions: "call" (procedures, streams and actors), "advertise" (provide procedures, serve actors),
        /// "publish", "subscribe", and "store" (records and providers in the DHT). An empty list stands for all
        /// but "store", which is allowed unless a rule that names it denies it.
        pub actions: Vec<Action> = Vec::new();
        /// Nodes that the rule applies to, by id. A node that matches `nodes` or `roles` is enough. If both are
        /// empty, the rule applies to all nodes.
        pub nodes: Vec<NodeId> = Vec::new();
        /// Nodes that the rule applies to, by a role in their certificates.
        pub roles: Vec<String> = Vec::new();
        /// Names, as patterns: `*` matches one segment, and `**` at the end matches the rest. The path of an
        /// actor counts as a name with dots instead of slashes. An empty list stands for all. For a subscription
        /// pattern, a denying rule matches if the two patterns share any topic. An allowing rule matches only if
        /// it covers the whole pattern.
        pub names: Vec<Pattern> = Vec::new();
    }
}

macula_core::settings! {
    /// Access rules in their order, and the default.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct RuleSet {
        /// Effect without a matching rule: "allow" or "deny". The rules also apply to the node itself: to what
        /// it serves, calls, publishes and subscribes to.
        pub default: RuleEffect = RuleEffect::default();
        /// Rules, at most 1024.
        pub rules: Vec<PermissionRule> = Vec::new();
    }
}

/// Reason of a denial.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum DenyReason {
    #[error("no rule allows the action")]
    Default,
    #[error("the node belongs to another realm")]
    Realm,
    #[error(
        "the node has no valid certificate, and tls.enforcement = \"report\" only lets it call other names than those of macula"
    )]
    Unauthenticated,
    /// Position of the rule, counted from 1.
    #[error("denied by rule {0}")]
    Rule(usize),
}

/// Number of segments of the shortest name of a part, such as `macula.kv.key`.
const PART_DEPTH: usize = 3;

/// Returns true if a pattern names parts of a service, and not only the service with all of its parts.
pub(super) fn names_part_of(pattern: &Pattern, service: ProtectedResource<'_>) -> bool {
    let mut segments = pattern.segments();
    let is_below = service.segments().all(|own| match segments.next() {
        Some(Segment::Any) => true,
        Some(segment) => segment == own,
        None => false,
    });
    is_below && matches!(segments.next(), Some(Segment::Exact(_) | Segment::Any))
}

impl PermissionRule {
    fn matches_calls(&self) -> bool {
        self.actions.is_empty() || self.actions.contains(&Action::Call)
    }

    /// Returns true if the rule applies to an action and a name.
    pub(super) fn matches_request(&self, action: Action, name: ProtectedResource<'_>) -> bool {
        let matches_name = |pattern: &Pattern| match self.effect {
            RuleEffect::Allow => pattern.covers_all(name.segments()),
            RuleEffect::Deny => pattern.meets(name.segments()),
        };
        (self.actions.is_empty() || self.actions.contains(&action))
            && (self.names.is_empty() || self.names.iter().any(matches_name))
    }

    /// Returns true if the rule applies to a node with these roles.
    pub(super) fn matches_node(&self, node: NodeId, roles: &[String]) -> bool {
        self.nodes.contains(&node) || self.matches_roles(roles)
    }

    fn matches_roles(&self, roles: &[String]) -> bool {
        self.nodes.is_empty() && self.roles.is_empty()
            || self.roles.iter().any(|role| roles.contains(role))
    }
}

impl RuleSet {
    /// Validates the rules.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] if there are too many rules.
    pub fn check(&self) -> Result<(), InvalidValue> {
        check_range("rules", self.rules.len(), 0, RULES_MAX)
    }

    /// Returns true if no request can be denied.
    pub(super) fn allows_all(&self) -> bool {
        self.default == RuleEffect::Allow
            && self.rules.iter().all(|rule| rule.effect == RuleEffect::Allow)
    }

    /// Checks whether a node may perform an action.
    pub(super) fn decide(
        &self,
        principal: Principal<'_>,
        action: Action,
        name: ProtectedResource<'_>,
    ) -> Result<(), DenyReason> {
        self.decide_by_rule(principal, action, name).unwrap_or_else(|| self.default_decision())
    }

    /// Decides for roles alone. Rules that name only nodes do not apply.
    pub(super) fn decide_for_roles(
        &self,
        roles: &[String],
        action: Action,
        name: ProtectedResource<'_>,
    ) -> Result<(), DenyReason> {
        let matches =
            |rule: &PermissionRule| rule.matches_request(action, name) && rule.matches_roles(roles);
        self.first_decision(matches).unwrap_or_else(|| self.default_decision())
    }

    const fn default_decision(&self) -> Result<(), DenyReason> {
        match self.default {
            RuleEffect::Allow => Ok(()),
            RuleEffect::Deny => Err(DenyReason::Default),
        }
    }

    /// Returns the decision of the first matching rule, or `None` if no rule matches.
    pub(super) fn decide_by_rule(
        &self,
        principal: Principal<'_>,
        action: Action,
        name: ProtectedResource<'_>,
    ) -> Option<Result<(), DenyReason>> {
        let Principal { node, roles, .. } = principal;
        self.first_decision(|rule| {
            rule.matches_request(action, name) && rule.matches_node(node, roles)
        })
    }

    fn first_decision(
        &self,
        matches: impl Fn(&PermissionRule) -> bool,
    ) -> Option<Result<(), DenyReason>> {
        let (index, rule) = self.rules.iter().enumerate().find(|(_, rule)| matches(rule))?;
        Some(match rule.effect {
            RuleEffect::Allow => Ok(()),
            RuleEffect::Deny => Err(DenyReason::Rule(index + 1)),
        })
    }

    /// Returns true if some nodes may not call a name.
    pub(super) fn restricts_calls_of(&self, name: ProtectedResource<'_>) -> bool {
        let denies = |rule: &PermissionRule| {
            rule.effect == RuleEffect::Deny && rule.matches_request(Action::Call, name)
        };
        self.default == RuleEffect::Deny || self.rules.iter().any(denies)
    }

    /// Returns the patterns of the rules for calls that can name a part of a service: a segment below
    /// `macula.kv`, for example.
    pub(super) fn part_patterns(&self) -> Vec<Pattern> {
        let of_calls = self.rules.iter().filter(|rule| rule.matches_calls());
        let names = of_calls.flat_map(|rule| &rule.names);
        let is_part = |pattern: &&Pattern| {
            pattern.segments().take_while(|segment| *segment != Segment::Rest).count() >= PART_DEPTH
        };
        names.filter(is_part).cloned().collect()
    }
}
