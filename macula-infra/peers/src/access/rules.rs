//! Access rules, and the decision that follows from them.

use macula_core::identity::NodeId;
use macula_core::network::PartPath;
use macula_core::settings::{InvalidValue, check_range};
use macula_core::topic::{NAME_PLACEHOLDER, Pattern, Segment};

use super::principal::{ProtectedResource, Requester};
use super::rule_name::{NameBinding, PrefixMatch, RuleName, has_placeholder};
use super::spelling;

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
        /// Names, as patterns: `*` matches one segment, and `**` at the end matches the rest. Dots and slashes
        /// both separate segments, in a rule and in a name. An empty list stands for all. For a subscription
        /// pattern, a denying rule matches if the two patterns share any topic. An allowing rule matches only if
        /// it covers the whole pattern. "macula.kv.shop/**" stands for the keys that begin with "shop/", and
        /// "macula.crdt.shop/**" for such buckets. The segment `{name}` stands for the name in the certificate of
        /// the node that acts. If that node has none, the segment matches nothing in an allowing rule, and any
        /// segment in a denying one.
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
    /// Position of a rule that denies subscriptions, counted from 1.
    #[error(
        "rule {0} protects this topic, but cannot keep it from subscriptions with `*`, because a segment has a slash: write the topic with dots"
    )]
    Exposed(usize),
}

/// Number of segments of the shortest name of a part, such as `macula.kv.key`.
const PART_DEPTH: usize = 3;

/// Returns the segments of a pattern after those that match a service, unless `**` stands for a part of the service's name.
fn below_service<'a>(
    pattern: &'a Pattern,
    service: ProtectedResource<'_>,
) -> Option<impl Iterator<Item = Segment<'a>>> {
    let mut segments = RuleName::for_anyone(pattern).segments();
    let is_below = service.segments().all(|own| match segments.next() {
        Some(Segment::Any) => true,
        Some(segment) => segment == own,
        None => false,
    });
    is_below.then_some(segments)
}

/// Returns true if a pattern names parts of a service, and not only the service with all of its parts.
pub(super) fn names_part_of(pattern: &Pattern, service: ProtectedResource<'_>) -> bool {
    let first = below_service(pattern, service).and_then(|mut segments| segments.next());
    matches!(first, Some(Segment::Exact(_) | Segment::Any))
}

/// Returns the bytes of a path that belong to complete levels: all of a prefix, and those of a name up to its last slash.
fn levels_of(path: PartPath<'_>) -> &[u8] {
    match path {
        PartPath::One(bytes) => {
            let end = bytes.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
            bytes.get(..end).unwrap_or_default()
        }
        PartPath::Prefix(bytes) => bytes,
    }
}

impl PermissionRule {
    pub(super) fn matches_action(&self, action: Action) -> bool {
        self.actions.is_empty() || self.actions.contains(&action)
    }

    pub(super) fn matches_calls(&self) -> bool {
        self.matches_action(Action::Call)
    }

    /// Returns the patterns of the rule that can apply to a requester, with `{name}` replaced.
    pub(super) fn names_for<'a>(
        &'a self,
        binding: NameBinding<'a>,
    ) -> impl Iterator<Item = RuleName<'a>> {
        self.names.iter().filter_map(move |pattern| match (binding, self.effect) {
            (NameBinding::Certified(name), _) => Some(RuleName::for_node(pattern, name)),
            (NameBinding::Unnamed, RuleEffect::Allow) if has_placeholder(pattern) => None,
            (NameBinding::Unnamed | NameBinding::Anyone, _) => Some(RuleName::for_anyone(pattern)),
        })
    }

    /// Returns true if a pattern of the rule applies to a name.
    pub(super) fn matches_name(&self, pattern: RuleName<'_>, name: ProtectedResource<'_>) -> bool {
        match self.effect {
            RuleEffect::Allow => spelling::covers(pattern, name),
            RuleEffect::Deny => spelling::meets(pattern, name),
        }
    }

    /// Returns true if the rule applies to an action and a name.
    pub(super) fn matches_request(
        &self,
        binding: NameBinding<'_>,
        action: Action,
        name: ProtectedResource<'_>,
    ) -> bool {
        let matches_name = |pattern| self.matches_name(pattern, name);
        self.matches_action(action)
            && (self.names.is_empty() || self.names_for(binding).any(matches_name))
    }

    /// Returns true if the rule applies to the call of a part of a service. `name` is the dotted name of the part.
    ///
    /// A dotted pattern denies all parts that it could mean, and allows only those that it seems to mean.
    pub(super) fn matches_path(
        &self,
        binding: NameBinding<'_>,
        service: &str,
        path: PartPath<'_>,
        name: &str,
    ) -> bool {
        let name = ProtectedResource::Dotted(name);
        let matches_name =
            |pattern: RuleName<'_>| match (self.effect, pattern.match_prefix(service, path)) {
                (RuleEffect::Allow, Some(found)) => found == PrefixMatch::Within,
                (RuleEffect::Deny, Some(found)) => found != PrefixMatch::Disjoint,
                (RuleEffect::Allow, None) => {
                    let first = service.split('.').count();
                    spelling::covers(pattern, name)
                        && !spelling::splits_level(pattern, first, levels_of(path))
                }
                (RuleEffect::Deny, None) => spelling::meets(pattern, name),
            };

        self.matches_calls() && (self.names.is_empty() || self.names_for(binding).any(matches_name))
    }

    /// Returns true if the rule has this name or one below it, written without a wildcard in between.
    pub(super) fn mentions(&self, name: &str) -> bool {
        self.names_for(NameBinding::Anyone).any(|pattern| pattern.mentions(name))
    }

    /// Returns true if the rule is about calls of a service or of its parts: it mentions the service, or denies it by a `*`.
    pub(super) fn guards(&self, service: &str) -> bool {
        let is_below =
            |pattern| below_service(pattern, ProtectedResource::Dotted(service)).is_some();
        let denies = self.effect == RuleEffect::Deny && self.names.iter().any(is_below);
        self.matches_calls() && (self.mentions(service) || denies)
    }

    /// Returns true if the rule applies to the id or to a role of a requester.
    pub(super) fn matches_node(&self, Requester { node, roles, .. }: Requester<'_>) -> bool {
        let applies_to_all = self.nodes.is_empty() && self.roles.is_empty();
        applies_to_all
            || node.is_some_and(|node| self.nodes.contains(&node))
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

    /// Returns a warning for each name in a rule that covers more than it seems to.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.prefix_warnings();
        warnings.extend(self.placeholder_warnings());
        warnings
    }

    /// Returns a warning for each allowed name that begins with `{name}`, so that nodes share a namespace with services.
    fn placeholder_warnings(&self) -> impl Iterator<Item = String> {
        let allowing = (1..).zip(&self.rules).filter(|(_, rule)| rule.effect == RuleEffect::Allow);
        allowing.flat_map(|(number, rule)| {
            let names = rule.names.iter().filter(|name| name.as_str().starts_with(NAME_PLACEHOLDER));
            names.map(move |name| {
                format!(
                    "access rule {number}: {name:?} also allows a node the names of a service that is called like the node: write a prefix, as in \"device.{name}\""
                )
            })
        })
    }

    /// Returns a warning for each dotted name of keys or buckets, which covers more than those below a prefix.
    fn prefix_warnings(&self) -> Vec<String> {
        let warning = |(number, name): (usize, &Pattern)| {
            let (service, prefix) =
                ["macula.kv.", "macula.crdt."].into_iter().find_map(|service| {
                    Some((service, name.as_str().strip_prefix(service)?.strip_suffix(".**")?))
                })?;
            let path = prefix.replace('.', "/");
            let is_internal = path.split('/').next() == Some("macula");
            if prefix.contains('*') || is_internal {
                return None;
            }
            Some(format!(
                "access rule {number}: {name:?} also covers names that begin with \"{prefix}.\": write \"{service}{path}/**\" for only those below \"{path}/\""
            ))
        };

        let of_calls = (1..).zip(&self.rules).filter(|(_, rule)| rule.matches_calls());
        of_calls
            .flat_map(|(number, rule)| rule.names.iter().map(move |name| (number, name)))
            .filter_map(warning)
            .collect()
    }

    /// Returns true if no request can be denied.
    pub(super) fn allows_all(&self) -> bool {
        self.default == RuleEffect::Allow
            && self.rules.iter().all(|rule| rule.effect == RuleEffect::Allow)
    }

    /// Checks whether a node, or a client that has only roles, may perform an action.
    pub(super) fn decide(
        &self,
        requester: Requester<'_>,
        action: Action,
        name: ProtectedResource<'_>,
    ) -> Result<(), DenyReason> {
        self.decide_among(requester, |rule| rule.matches_request(requester.name, action, name))?;
        match action {
            Action::Publish => self.check_protectable(name.text()),
            Action::Call | Action::Advertise | Action::Subscribe | Action::Store => Ok(()),
        }
    }

    /// Checks that each rule that denies subscriptions to a topic also applies to all patterns that match the topic.
    fn check_protectable(&self, topic: &str) -> Result<(), DenyReason> {
        if !topic.contains('/') {
            return Ok(());
        }

        let is_escaped = |rule: &PermissionRule| {
            rule.effect == RuleEffect::Deny
                && rule.matches_action(Action::Subscribe)
                && rule
                    .names_for(NameBinding::Anyone)
                    .any(|name| spelling::escapes_through_wildcard(name, topic))
        };
        match self.rules.iter().position(is_escaped) {
            Some(index) => Err(DenyReason::Exposed(index + 1)),
            None => Ok(()),
        }
    }

    /// Returns the decision of the first of some rules that applies to a node, or else the default.
    pub(super) fn decide_among(
        &self,
        requester: Requester<'_>,
        is_among: impl Fn(&PermissionRule) -> bool,
    ) -> Result<(), DenyReason> {
        self.first_decision(requester, is_among).unwrap_or(match self.default {
            RuleEffect::Allow => Ok(()),
            RuleEffect::Deny => Err(DenyReason::Default),
        })
    }

    /// Returns the decision of the first of some rules that applies to a node, or `None` if there is no such rule.
    pub(super) fn first_decision(
        &self,
        requester: Requester<'_>,
        is_among: impl Fn(&PermissionRule) -> bool,
    ) -> Option<Result<(), DenyReason>> {
        let mut rules = self.rules.iter().enumerate();
        let (index, rule) =
            rules.find(|(_, rule)| is_among(rule) && rule.matches_node(requester))?;
        Some(match rule.effect {
            RuleEffect::Allow => Ok(()),
            RuleEffect::Deny => Err(DenyReason::Rule(index + 1)),
        })
    }

    /// Returns true if some nodes may not call a name.
    pub(super) fn restricts_calls_of(&self, name: ProtectedResource<'_>) -> bool {
        let denies = |rule: &PermissionRule| {
            rule.effect == RuleEffect::Deny
                && rule.matches_request(NameBinding::Anyone, Action::Call, name)
        };
        self.default == RuleEffect::Deny || self.rules.iter().any(denies)
    }

    /// Returns the patterns of the rules for calls that can name a part of a service: a segment below
    /// `macula.kv`, for example.
    pub(super) fn part_patterns(&self) -> Vec<Pattern> {
        let of_calls = self.rules.iter().filter(|rule| rule.matches_calls());
        let names = of_calls.flat_map(|rule| &rule.names);
        let is_part = |pattern: &&Pattern| {
            let segments = RuleName::for_anyone(pattern).segments();
            segments.take_while(|segment| *segment != Segment::Rest).count() >= PART_DEPTH
        };
        names.filter(is_part).cloned().collect()
    }
}
