//! Findings, and the health of a node that follows from them.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Serialize;

use super::kind::FindingKind;

/// Maximum number of findings of one kind in a result.
const PER_KIND_MAX: usize = 32;

/// Remedy for the effects of a certificate that other nodes refuse.
const CERTIFICATE_FIRST: &str =
    "correct the certificate of this node first: other nodes refuse its connections";

/// Condition of a node that makes requests fail, or soon will.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema, derive_more::Display)]
#[display("{subsystem}: {reason}")]
#[non_exhaustive]
pub struct NodeFinding {
    /// Kind of the condition.
    #[schemars(with = "String")]
    pub kind: FindingKind,
    /// Part of the node that has the condition.
    pub subsystem: String,
    /// Description of the condition.
    pub reason: String,
    /// Next step for the operator.
    pub remedy: String,
}

impl NodeFinding {
    /// Creates a finding with the usual subsystem and remedy of its kind.
    pub(crate) fn new(kind: FindingKind, reason: impl Into<String>) -> Self {
        Self {
            kind,
            subsystem: kind.subsystem().to_owned(),
            reason: reason.into(),
            remedy: kind.remedy().to_owned(),
        }
    }

    /// Creates the finding of a subsystem that runs, and cannot do a part of its work.
    pub(crate) fn degraded(subsystem: &str, reason: String, remedy: &str) -> Self {
        Self {
            kind: FindingKind::SubsystemDegraded,
            subsystem: subsystem.into(),
            reason,
            remedy: remedy.into(),
        }
    }
}

/// Creates a finding for [`ReportedFindings`]. Programs cannot create findings, so this is no method of their type.
#[must_use]
pub fn new_finding(kind: FindingKind, reason: impl Into<String>) -> NodeFinding {
    NodeFinding::new(kind, reason)
}

/// Findings of a node at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Health(Vec<NodeFinding>);

impl Health {
    pub(crate) fn new(mut findings: Vec<NodeFinding>) -> Self {
        use FindingKind as Kind;
        // The kinds are declared with problems before warnings, and with causes before their effects.
        findings.sort_by_key(|finding| finding.kind);
        let of_kinds = findings.chunk_by(|one, other| one.kind == other.kind);
        let mut findings: Vec<_> =
            of_kinds.flat_map(|of_kind| of_kind.iter().take(PER_KIND_MAX)).cloned().collect();

        let is_refused = findings.iter().any(|finding| {
            matches!(
                finding.kind,
                Kind::IdentityDamaged | Kind::CertificateExpired | Kind::CertificateRefused
            )
        });
        let has_refusal = findings.iter().any(|finding| {
            matches!(
                finding.kind,
                Kind::DuplicateIdentity | Kind::ConnectionRefused | Kind::AccessDenied
            )
        });

        // A refused node sees all others as lost. A repair of the cluster would only do harm.
        for finding in findings.iter_mut().filter(|finding| waits_for_peers(finding.kind)) {
            if is_refused {
                CERTIFICATE_FIRST.clone_into(&mut finding.remedy);
            } else if has_refusal {
                finding.remedy.insert_str(
                    0,
                    "see the refusal in the warnings first; if it is not the cause, ",
                );
            }
        }
        Self(findings)
    }

    /// Returns the health of a node whose supervision tree is not up.
    pub(crate) fn starting() -> Self {
        Self(vec![NodeFinding::new(FindingKind::Starting, "the node is starting or stopping")])
    }

    /// Returns true if the node does its work.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.problems().next().is_none()
    }

    /// Returns all findings: first the problems, then the warnings.
    #[must_use]
    pub fn findings(&self) -> &[NodeFinding] {
        &self.0
    }

    /// Returns the findings that keep the node from being ready.
    pub fn problems(&self) -> impl Iterator<Item = &NodeFinding> {
        self.0.iter().filter(|finding| finding.kind.affects_readiness())
    }

    /// Returns the findings that do not affect readiness.
    pub fn warnings(&self) -> impl Iterator<Item = &NodeFinding> {
        self.0.iter().filter(|finding| !finding.kind.affects_readiness())
    }
}

/// Returns true if a node has no problem but those that the start of other nodes may solve.
#[must_use]
pub fn only_waits_for_peers(health: &Health) -> bool {
    health.problems().all(|problem| waits_for_peers(problem.kind))
}

/// Returns true for the findings of a node that does not reach the others.
pub(super) const fn waits_for_peers(kind: FindingKind) -> bool {
    use FindingKind as Kind;
    matches!(
        kind,
        Kind::MeshNotFound
            | Kind::VoterWithoutCluster
            | Kind::VoterNotMember
            | Kind::VoterWithoutLeader
            | Kind::EntityHostWaiting
            | Kind::NoPeers
            | Kind::StoreWithoutQuorum
            | Kind::VotersLost
            | Kind::NamesUnannounced
    )
}

/// Latest findings of background tasks, by the name of their source. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct ReportedFindings(Arc<Mutex<BTreeMap<&'static str, Vec<NodeFinding>>>>);

impl ReportedFindings {
    /// Replaces the findings of a source.
    pub fn set(&self, source: &'static str, findings: impl IntoIterator<Item = NodeFinding>) {
        let findings = findings.into_iter().collect();
        self.0.lock().insert(source, findings);
    }

    pub(super) fn all(&self) -> Vec<NodeFinding> {
        self.0.lock().values().flatten().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{CERTIFICATE_FIRST, FindingKind as Kind, Health, NodeFinding, PER_KIND_MAX};

    fn health(kinds: &[Kind]) -> Health {
        Health::new(kinds.iter().map(|kind| NodeFinding::new(*kind, "reason")).collect())
    }

    #[test]
    fn expired_certificate_comes_first_and_replaces_remedies_of_its_effects() {
        let health = health(&[Kind::DiskLow, Kind::VoterWithoutLeader, Kind::CertificateExpired]);
        let remedies: Vec<&str> = health.findings().iter().map(|of| of.remedy.as_str()).collect();
        let expected =
            [Kind::CertificateExpired.remedy(), CERTIFICATE_FIRST, Kind::DiskLow.remedy()];
        assert_eq!(remedies, expected);
    }

    #[test]
    fn many_findings_of_one_kind_hide_no_other_kind() {
        let health = health(&[vec![Kind::SubsystemDown; 100], vec![Kind::VoterBehind]].concat());
        assert_eq!(health.findings().len(), PER_KIND_MAX + 1);
        assert_eq!(health.findings()[PER_KIND_MAX].kind, Kind::VoterBehind);
    }
}
