//! Caller of a request, and its rights by the access rules of the node that serves the request.

use std::fmt::Debug;
use std::sync::Arc;

use crate::identity::NodeId;

/// Role of the nodes that administer a realm.
pub const OPERATOR: &str = "operator";

/// Role of the nodes that may add themselves as voters of the cluster.
pub const VOTER: &str = "voter";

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
        let Some(rights) = &self.rights else { return Ok(()) };
        let Some(reason) = rights.denial_of(operation) else { return Ok(()) };
        rights.report(operation.name, &reason);
        Err(format!("{} may not call {:?}: {reason}", self.node.short(), operation.name))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;

    use super::{Caller, CallerRights, OPERATOR, ReservedOperation};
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
