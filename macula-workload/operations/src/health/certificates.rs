//! Findings about certificates.

use std::time::Duration;

use macula_core::clock::format_date;
use macula_core::settings::DAY;
use macula_infra::mesh::Mesh;

use super::finding::NodeFinding;
use super::kind::FindingKind;
use super::metrics;

/// Time before the end of a certificate from which the node warns.
const WARNING_PERIOD: Duration = DAY.saturating_mul(30);

/// Returns the findings about the certificates of the node and of its realm, and records their ends.
pub(super) fn findings(mesh: &Mesh) -> Vec<NodeFinding> {
    let credentials = mesh.credentials();
    let now = credentials.now();
    let mut findings = Vec::new();

    let until = credentials.valid_until();
    metrics::record_expiry("node", until);
    let is_expired = until < now;
    let kind =
        if is_expired { FindingKind::CertificateExpired } else { FindingKind::CertificateExpiring };
    if !credentials.awaits_renewal() {
        findings.extend(expiry_finding(kind, "this node", until, now));
    }

    let enrolment = mesh.enrolment();
    if let Some(error) = enrolment.renewal_failure() {
        let end = format_date(until.as_secs());
        let reason =
            format!("cannot renew the certificate of this node, whose end is {end}: {error}");
        findings.push(NodeFinding::new(FindingKind::CertificateRenewalFailing, reason));
    }
    if let Some(until) = enrolment.issuer_valid_until() {
        metrics::record_expiry("issuer", until);
        let finding = expiry_finding(FindingKind::CertificateExpiring, "this issuer", until, now);
        let remedy =
            "renew the certificate: `macula identity delegate --dir DIR --authority REALM_DIR`"
                .to_owned();
        findings.extend(finding.map(|finding| NodeFinding { remedy, ..finding }));
    }

    // Without enforcement the nodes accept certificates that they do not trust.
    if !is_expired
        && mesh.access().requires_authentication()
        && let Some(refusal) = credentials.check_own_certificate()
    {
        let reason = format!("the realm's nodes refuse this node: {refusal}");
        findings.push(NodeFinding::new(FindingKind::CertificateRefused, reason));
    }

    if let Some(until) = credentials.realm_valid_until() {
        metrics::record_expiry("realm", until);
        // Nodes still trust an authority that has expired.
        let finding =
            expiry_finding(FindingKind::CertificateExpiring, "the realm's authority", until, now);
        let remedy = "renew the certificate, and replace it in realm.pem on all nodes".to_owned();
        findings.extend(finding.map(|finding| NodeFinding { remedy, ..finding }));
    }
    findings
}

/// Returns the finding about the certificate of the admin endpoint, and records its end.
pub fn endpoint_certificate(until: Duration, now: Duration) -> Option<NodeFinding> {
    metrics::record_expiry("admin", until);
    expiry_finding(FindingKind::AdminCertificateExpiring, "the admin endpoint", until, now)
}

/// Returns a finding if a certificate has expired, or expires within [`WARNING_PERIOD`].
fn expiry_finding(
    kind: FindingKind,
    owner: &str,
    until: Duration,
    now: Duration,
) -> Option<NodeFinding> {
    (until < now.saturating_add(WARNING_PERIOD)).then(|| {
        let verb = if until < now { "expired" } else { "expires" };
        let date = format_date(until.as_secs());
        NodeFinding::new(kind, format!("the certificate of {owner} {verb} on {date}"))
    })
}
