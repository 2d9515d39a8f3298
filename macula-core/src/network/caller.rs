//! Caller of a request, and its rights by the access rules of the node that serves the request.

use std::fmt::Debug;
use std::sync::Arc;

use crate::identity::NodeId;

/// Role of the nodes that administer a realm.
pub const OPERATOR: &str = "operator";

/// Role of the nodes that may add themselves as voters of the cluster.
pub const VOTER: &str = "voter";

/// Prefix of the keys in which the issuers of a realm record invitations and certificates.
pub const ENROLMENT_KEYS: &str = "macula/enrolment/";

/// Operation that a realm reserves for some nodes, unless an access rule decides.
#[derive(Debug, Clone, Copy)]
pub struct ReservedOperation<'a> {
    /// Name of the operation in access rules, which see it as a call.
    pub name: &'a str,
    /// Roles that may do it.
    pub roles: &'a [&'a str],
    /// True if the caller may do it without any of these roles.
    pub is_exempt: bool,
}

/// Operation by which a node that is no voter adds itself as one.
pub const JOIN_CLUSTER: ReservedOperation<'static> =
    ReservedOperation { name: "macula.raft.change", roles: &[OPERATOR, VOTER], is_exempt: false };

/// Right of a node to be a voter, by its certificate and the access rules of this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum VotingRight {
    /// A rule denies that the node is a voter.
    Denied,
    /// The node is a voter only if an operator has added it. Its own word does not show that.
    Unproven,
    /// A role or a rule allows the node to be a voter, or the realm reserves nothing.
    Proven,
}

/// Parts of a service whose names have slashes, such as keys and buckets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PartPath<'a> {
    /// The part with this name.
    One(&'a [u8]),
    /// All parts whose names begin with these bytes.
    Prefix(&'a [u8]),
}

impl<'a> PartPath<'a> {
    /// Returns the name or the prefix.
    #[must_use]
    pub const fn bytes(self) -> &'a [u8] {
        let (Self::One(bytes) | Self::Prefix(bytes)) = self;
        bytes
    }

    /// Returns true if all of these parts begin with a prefix.
    #[must_use]
    pub fn is_within(self, prefix: &str) -> bool {
        self.bytes().starts_with(prefix.as_bytes())
    }

    /// Returns true if any of these parts may begin with a prefix.
    #[must_use]
    pub fn meets(self, prefix: &str) -> bool {
        self.is_within(prefix)
            || matches!(self, Self::Prefix(own) if prefix.as_bytes().starts_with(own))
    }

    /// Returns the name with dots in place of slashes. A prefix becomes a pattern of whole segments, which may match more.
    #[must_use]
    pub fn dotted(self) -> String {
        let name = String::from_utf8_lossy(self.bytes()).replace('/', ".");
        match (self, name.rsplit_once('.')) {
            (Self::One(_), _) => name,
            (Self::Prefix(_), Some((above, _))) => format!("{above}.**"),
            (Self::Prefix(_), None) => "**".to_owned(),
        }
    }
}

/// Data that one service stores for another one, whose access rules protect it.
#[derive(Debug, Clone, Copy)]
pub struct GuardedData<'a> {
    /// Name of the other service in access rules.
    pub service: &'a str,
    /// Part of that service to which the data belongs: a name or a pattern.
    pub part: &'a str,
    /// Name of all such data. A rule that allows this name, or names below it, has precedence.
    pub name: &'a str,
}

/// Rights of one caller on one service.
pub trait CallerRights: Debug + Send + Sync {
    /// Returns true if an access rule names a part of the service. Otherwise a caller of the service
    /// may use all parts.
    fn has_part_rules(&self) -> bool;

    /// Checks whether the caller may use a part of the service: a name such as `app.users`, or all
    /// names that match a pattern such as `app.**`. A denial is recorded in the audit.
    ///
    /// # Errors
    ///
    /// The reason of the denial.
    fn check_part(&self, part: &str) -> Result<(), String>;

    /// Checks a part as [`check_part`](Self::check_part) does, and tells its slashes from its dots.
    ///
    /// # Errors
    ///
    /// The reason of the denial.
    fn check_path(&self, path: PartPath<'_>) -> Result<(), String> {
        self.check_part(&path.dotted())
    }

    /// Returns true if an access rule names another service, or a part of it.
    fn has_rules_for(&self, _service: &str) -> bool {
        false
    }

    /// Checks whether the caller may use the data of another service. Operators may. A denial is recorded in the audit.
    ///
    /// # Errors
    ///
    /// The reason of the denial.
    fn check_guarded(&self, _data: GuardedData<'_>) -> Result<(), String> {
        Ok(())
    }

    /// Returns true if a rule for parts of the service may apply to only one of the caller and another node.
    fn is_separated_from(&self, _node: NodeId) -> bool {
        self.has_part_rules()
    }

    /// Returns the right of the caller to be a voter.
    fn voting_right(&self) -> VotingRight {
        self.denial_of(JOIN_CLUSTER).map_or(VotingRight::Proven, |_reason| VotingRight::Unproven)
    }

    /// Returns true if the caller is an issuer of certificates.
    fn is_issuer(&self) -> bool {
        false
    }

    /// Returns why the caller may not do a reserved operation, or `None` if it may.
    fn denial_of(&self, operation: ReservedOperation<'_>) -> Option<String>;

    /// Records a denied operation in the audit.
    fn report(&self, operation: &str, reason: &str);
}

/// Node that sends a request, and its rights on the service that it calls.
#[derive(Debug, Clone)]
pub struct Caller {
    node: NodeId,
    rights: Option<Arc<dyn CallerRights>>,
}

impl Caller {
    /// Creates a caller with rights by access rules.
    #[must_use]
    pub fn new(node: NodeId, rights: Arc<dyn CallerRights>) -> Self {
        Self { node, rights: Some(rights) }
    }

    /// Creates a caller that may do everything, for services without access rules.
    #[must_use]
    pub const fn unrestricted(node: NodeId) -> Self {
        Self { node, rights: None }
    }

    /// Returns the id of the calling node.
    #[must_use]
    pub const fn node(&self) -> NodeId {
        self.node
    }

    /// Returns true if an access rule names a part of the service.
    #[must_use]
    pub fn has_part_rules(&self) -> bool {
        self.rights.as_ref().is_some_and(|rights| rights.has_part_rules())
    }

    /// Checks whether the caller may use a part of the service.
    ///
    /// # Errors
    ///
    /// The reason of the denial, which is recorded in the audit.
    pub fn check_part(&self, part: &str) -> Result<(), String> {
        self.rights.as_ref().map_or(Ok(()), |rights| rights.check_part(part))
    }

    /// Checks whether the caller may use a part whose name has slashes, if an access rule names any part.
    ///
    /// # Errors
    ///
    /// The reason of the denial, which is recorded in the audit.
    pub fn check_path(&self, path: PartPath<'_>) -> Result<(), String> {
        let rights = self.rights.as_ref().filter(|rights| rights.has_part_rules());
        rights.map_or(Ok(()), |rights| rights.check_path(path))
    }

    /// Returns the rights of the caller, unless it may do everything.
    #[must_use]
    pub fn rights(&self) -> Option<&dyn CallerRights> {
        self.rights.as_deref()
    }

    /// Returns the right of the caller to be a voter.
    #[must_use]
    pub fn voting_right(&self) -> VotingRight {
        self.rights().map_or(VotingRight::Proven, CallerRights::voting_right)
    }

    /// Records in the audit that a call of a name is denied, and returns the message for the caller.
    #[must_use]
    pub fn deny(&self, name: &str, reason: &str) -> String {
        if let Some(rights) = self.rights() {
            rights.report(name, reason);
        }
        format!("{} may not call {name:?}: {reason}", self.node.short())
    }

    /// Returns true if the caller may do a reserved operation. Records nothing.
    #[must_use]
    pub fn may(&self, operation: ReservedOperation<'_>) -> bool {
        self.rights.as_ref().is_none_or(|rights| rights.denial_of(operation).is_none())
    }

    /// Checks whether the caller may do a reserved operation.
    ///
    /// # Errors
    ///
    /// The reason of the denial, which is recorded in the audit.
    pub fn check_operation(&self, operation: ReservedOperation<'_>) -> Result<(), String> {
        let denial = self.rights().and_then(|rights| rights.denial_of(operation));
        denial.map_or(Ok(()), |reason| Err(self.deny(operation.name, &reason)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::{Caller, CallerRights, OPERATOR, PartPath, ReservedOperation};
    use crate::identity::Keypair;

    /// Rights without any, and the operations that were reported.
    #[derive(Debug, Default)]
    struct NoRights(Mutex<Vec<String>>);

    impl CallerRights for NoRights {
        fn has_part_rules(&self) -> bool {
            true
        }

        fn check_part(&self, part: &str) -> Result<(), String> {
            Err(part.to_owned())
        }

        fn denial_of(&self, operation: ReservedOperation<'_>) -> Option<String> {
            (!operation.is_exempt).then(|| "no role".to_owned())
        }

        fn report(&self, operation: &str, _why: &str) {
            self.0.lock().push(operation.to_owned());
        }
    }

    #[test]
    fn paths_and_prefixes_have_dotted_names() {
        assert_eq!(PartPath::One(b"app/users/ada").dotted(), "app.users.ada");
        for (prefix, expected) in [
            ("", "**"),
            ("app", "**"),
            ("app/", "app.**"),
            ("app/us", "app.**"),
            ("app/users/", "app.users.**"),
            ("app.users/a", "app.users.**"),
        ] {
            assert_eq!(PartPath::Prefix(prefix.as_bytes()).dotted(), expected, "{prefix}");
        }
    }

    #[test]
    fn caller_reports_denied_operations_only_when_they_are_checked() {
        let (node, rights) = (Keypair::from_seed([1; 32]).node_id(), Arc::<NoRights>::default());
        let caller = Caller::new(node, Arc::clone(&rights) as _);
        let operation = ReservedOperation { name: "change", roles: &[OPERATOR], is_exempt: false };
        assert!(!caller.may(operation) && rights.0.lock().is_empty());
        assert!(caller.check_operation(operation).unwrap_err().ends_with("no role"));
        assert_eq!(*rights.0.lock(), ["change"]);
        let exempt = ReservedOperation { is_exempt: true, ..operation };
        assert_eq!(caller.check_operation(exempt), Ok(()));
        let anyone = Caller::unrestricted(node);
        assert!(anyone.may(operation) && !anyone.has_part_rules());
        assert_eq!((anyone.check_part("a"), caller.check_part("a")), (Ok(()), Err("a".to_owned())));
    }
}
