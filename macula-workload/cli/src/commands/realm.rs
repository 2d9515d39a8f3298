//! Files of a node and of its realm, which the commands create and change.

pub(super) mod issued;
pub(super) mod names;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use macula_core::clock::{Clock as _, TokioClock, format_date};
use macula_core::identity::file::{read_public, read_secret};
use macula_core::identity::{
    Authority, Certificate, IssuerScope, Keypair, NodeSubject, Validity, X509Fields, is_encrypted,
};
use macula_workload::identity::{NODE_CERTIFICATE, REALM_CERTIFICATES, REALM_KEY, REVOKED};

use super::passphrase::{PassphraseArgs, decrypt};

/// The configuration that `macula init` writes.
pub(super) const CONFIGURATION: &str = "macula.toml";

/// The files in the folder of a realm's key. Nodes need only those with certificates.
pub(super) const AUTHORITY_FILES: [&str; 6] =
    [REALM_KEY, REALM_CERTIFICATES, REVOKED, issued::ISSUED, issued::REVOKED, names::NAMES];

/// Default validity of an issuer's certificate, in days.
pub(super) const ISSUER_DAYS: u32 = 1_825;

/// Returns the configuration file of a node. For a folder that is the file in it that `macula init` creates.
pub(super) fn configuration_in(path: &Path) -> PathBuf {
    if path.is_dir() { path.join(CONFIGURATION) } else { path.to_owned() }
}

/// Returns a validity of so many days from now.
pub(super) fn days(days: u32) -> Validity {
    let lifetime = Duration::from_secs(u64::from(days) * 24 * 3_600);
    Validity::from_now(now(), lifetime)
}

/// Returns the time since the Unix epoch.
pub(super) fn now() -> Duration {
    TokioClock.since_epoch()
}

/// Formats a time in ISO 8601.
pub(super) fn date(since_epoch: Duration) -> String {
    format_date(since_epoch.as_secs()).to_string()
}

/// Loads the authority whose key is in a folder. The passphrase is needed only if the key is encrypted.
pub(super) fn authority(folder: &Path, passphrase: &PassphraseArgs) -> anyhow::Result<Authority> {
    let path = folder.join(REALM_KEY);
    if path.symlink_metadata().is_err() {
        bail!(
            "nothing changed: {} does not exist; name the folder that has the realm's key",
            path.display()
        );
    }

    let text = read_secret(&path)?;
    let key = match is_encrypted(&text) {
        true => decrypt(&text, &passphrase.existing(&path)?),
        false => Keypair::from_pem(&text),
    };
    let key = key.with_context(|| format!("nothing changed: {}", path.display()))?;

    let certificate = read_public(&folder.join(REALM_CERTIFICATES))?;
    Authority::with_certificate(&certificate, key)
        .with_context(|| format!("cannot load the realm in {}", folder.display()))
}

/// Returns the certificate of the node in a folder, with its contents.
pub(super) fn certificate(folder: &Path) -> anyhow::Result<(Certificate, X509Fields)> {
    certificate_in(&folder.join(NODE_CERTIFICATE))
}

/// Returns the node of a folder with its name and roles, if this authority has given them and has not revoked the node.
///
/// A command that gets only public files must not trust them: their sender could have added a role.
pub(super) fn verified_subject(
    folder: &Path,
    authority: &Authority,
    realm_folder: &Path,
) -> anyhow::Result<NodeSubject> {
    let path = folder.join(NODE_CERTIFICATE);
    let (leaf, fields) = certificate_in(&path)?;
    let chain = certificates_in(&path)?;
    let is_from_issuer = issuer_of(&chain, authority)
        .is_some_and(|scope| scope.forbidden_role(fields.node_id, &fields.roles).is_none());
    ensure!(
        is_from_issuer || authority.has_issued(&leaf)?,
        "nothing changed: the realm `{}` has not issued {}",
        authority.realm(),
        path.display()
    );

    let of_chain: Vec<X509Fields> = chain.iter().filter_map(|one| one.parse().ok()).collect();
    let revokes = |entry: &issued::CertificateRecord| {
        (is_from_issuer && entry.node == fields.node_id)
            || of_chain.iter().any(|one| one.serial == entry.serial)
    };
    ensure!(
        !issued::read(realm_folder, issued::REVOKED)?.iter().any(revokes),
        "nothing changed: {} is revoked",
        path.display()
    );
    Ok(NodeSubject::of(&leaf)?)
}

/// Returns the scope of the issuer that has signed the first certificate of a chain, if this authority has made that issuer.
pub(super) fn issuer_of(chain: &[Certificate], authority: &Authority) -> Option<IssuerScope> {
    let [leaf, issuer] = chain else { return None };
    let scope = issuer.issuer_scope()?;
    (issuer.is_signed_by(authority.key().node_id()) && leaf.is_signed_by(scope.node))
        .then_some(scope)
}

/// Returns the first certificate of a file, with its contents.
pub(super) fn certificate_in(path: &Path) -> anyhow::Result<(Certificate, X509Fields)> {
    let first = certificates_in(path)?.into_iter().next();
    let first =
        first.with_context(|| format!("{}: the file has no certificate", path.display()))?;
    let fields = first.parse().with_context(|| path.display().to_string())?;
    Ok((first, fields))
}

/// Returns all certificates of a file.
pub(super) fn certificates_in(path: &Path) -> anyhow::Result<Vec<Certificate>> {
    let text = read_public(path)?;
    Certificate::read_pem_bundle(&text).with_context(|| path.display().to_string())
}

/// Fails if files exist that a command would create.
pub(super) fn ensure_none(existing: &[PathBuf]) -> anyhow::Result<()> {
    if existing.is_empty() {
        return Ok(());
    }
    let existing: Vec<String> = existing.iter().map(|path| path.display().to_string()).collect();
    bail!("nothing was created, because these files exist: {}", existing.join(", "));
}

/// Returns the paths of those files that exist.
pub(super) fn present(folder: &Path, names: &[&str]) -> Vec<PathBuf> {
    let paths = names.iter().map(|name| folder.join(name));
    paths.filter(|path| path.symlink_metadata().is_ok()).collect()
}

#[cfg(test)]
mod tests;
