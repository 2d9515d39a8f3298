//! The revocation list that the realm's key signs, and the ledger from which it is made.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use macula_core::identity::file::{read_public, write_public};
use macula_core::identity::{Authority, NodeId, NodeSerial, Revocation, crl_from_pem, crl_to_pem};
use macula_workload::identity::{HeldList, REVOKED, SignedList};

use super::realm::{self, issued};

/// Validity of a revocation list, in days. A realm that revokes nothing issues no new one.
const LIST_DAYS: u32 = 3_650;

/// New revocation list of the realm.
pub(super) struct RealmList {
    /// The list in PEM.
    pub(super) text: String,
    /// Serial numbers that were not revoked before.
    pub(super) new_serials: Vec<Vec<u8>>,
    /// Number of all revoked certificates.
    pub(super) revoked_count: usize,
}

/// Revokes all certificates of a node, and writes the list into the folder of the realm's key.
///
/// `serials` are those of the node's certificates that the ledger may lack. `in_mesh` has the lists of a running node, in PEM.
pub(super) fn revoke(
    authority: &Authority,
    folder: &Path,
    node: NodeId,
    serials: Vec<Vec<u8>>,
    in_mesh: &str,
) -> anyhow::Result<RealmList> {
    let _lock = issued::lock(folder);
    let in_ledger =
        issued::read(folder, issued::ISSUED)?.into_iter().filter(|entry| entry.node == node);
    let serials: Vec<Vec<u8>> = in_ledger.map(|entry| entry.serial).chain(serials).collect();
    ensure!(
        !serials.is_empty(),
        "nothing changed: {} lists no certificate of {node}: name one with --certificate",
        folder.join(issued::ISSUED).display()
    );

    let mut revoked = issued::read(folder, issued::REVOKED)?;
    let is_ledger_missing = revoked.is_empty() && !realm::present(folder, &[REVOKED]).is_empty();
    ensure!(
        !is_ledger_missing,
        "nothing changed: {REVOKED} exists without {}: restore the missing file, or earlier revocations would be lost",
        issued::REVOKED
    );

    let mut new_serials = Vec::new();
    for serial in serials {
        if !revoked.iter().any(|known| known.serial == serial) {
            new_serials.push(serial.clone());
            revoked.push(issued::CertificateRecord { serial, at_s: realm::now().as_secs(), node });
        }
    }

    let path = folder.join(REVOKED);
    let text = crl_to_pem(&list(authority, &revoked, &path, in_mesh)?);
    // The ledger is the source of the revocation list, so it is written first: after a failure the next run completes
    // the list.
    issued::write(folder, issued::REVOKED, &revoked)?;
    write_public(&path, text.as_bytes())?;
    Ok(RealmList { text, new_serials, revoked_count: revoked.len() })
}

/// Returns the serial number that revokes the certificate in a file, if this realm can revoke it.
pub(super) fn revocable_serial(authority: &Authority, path: &Path) -> anyhow::Result<Vec<u8>> {
    let (certificate, fields) = realm::certificate_in(path)?;
    if realm::issuer_of(&realm::certificates_in(path)?, authority).is_some() {
        return Ok(NodeSerial::of(fields.node_id).to_serial());
    }

    let issued = authority.has_issued(&certificate).with_context(|| path.display().to_string())?;
    ensure!(
        issued,
        "nothing changed: {} is not a node certificate issued by the realm {}: its subject is {}, and its issuer {}",
        path.display(),
        authority.realm(),
        fields.subject,
        fields.issuer
    );
    Ok(fields.serial)
}

/// Creates a revocation list, which nodes accept as the successor of the one in the file `last`, and of that in the mesh.
fn list(
    authority: &Authority,
    revoked: &[issued::CertificateRecord],
    last: &Path,
    in_mesh: &str,
) -> anyhow::Result<Vec<u8>> {
    let revocation = |entry: &issued::CertificateRecord| Revocation {
        serial: entry.serial.clone(),
        at: Duration::from_secs(entry.at_s),
    };
    let mut entries: Vec<Revocation> = revoked.iter().map(revocation).collect();

    // A further entry for each node revokes the certificates that issuers have given to it.
    let nodes: BTreeMap<NodeId, u64> =
        revoked.iter().map(|entry| (entry.node, entry.at_s)).collect();
    for (node, at_s) in nodes {
        let serial = NodeSerial::of(node).to_serial();
        if !revoked.iter().any(|entry| entry.serial == serial) {
            entries.push(Revocation { serial, at: Duration::from_secs(at_s) });
        }
    }

    // A missing or damaged file is replaced, and has no last number.
    let text = read_public(last).unwrap_or_default();
    let earlier = [&text, in_mesh].map(|text| crl_from_pem(text).unwrap_or_default()).concat();
    let last = authority.last_list_number(&earlier);

    // The ledger lacks entries if its folder is a copy, or was restored from a backup.
    let mut listed: BTreeSet<Vec<u8>> = entries.iter().map(|entry| entry.serial.clone()).collect();
    for der in earlier {
        let list = SignedList { issuer: None, der: der.into() };
        let Ok(own) = HeldList::verify(list, std::slice::from_ref(authority.certificate())) else {
            continue;
        };
        entries.extend(own.entries.into_iter().filter(|entry| listed.insert(entry.serial.clone())));
    }

    let now_ms = u64::try_from(realm::now().as_millis()).unwrap_or(u64::MAX);
    let number = now_ms.max(last.saturating_add(1));
    Ok(authority.revocation_list(&entries, number, realm::days(LIST_DAYS))?)
}
