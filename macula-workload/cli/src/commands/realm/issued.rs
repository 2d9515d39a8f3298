//! Issued and revoked certificates of a realm: two text files beside the realm's key, with a line
//! for each certificate.

use std::fs::File;
use std::path::Path;

use anyhow::{Context as _, ensure};
use macula_core::identity::file::{read_public, write_private};
use macula_core::identity::{NodeId, X509Fields};
use macula_core::os::{PRIVATE_MODE, create_file};
use macula_workload::identity::REALM_KEY;

use crate::output::print_stderr;

/// Ledger of the certificates that the realm has issued.
pub(in crate::commands) const ISSUED: &str = "issued.txt";

/// Ledger of the revoked certificates, from which each revocation list is made.
pub(in crate::commands) const REVOKED: &str = "revoked.txt";

/// Maximum number of lines that are read.
const ENTRIES_MAX: usize = 1_000_000;

/// A certificate of a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::commands) struct CertificateRecord {
    pub(in crate::commands) serial: Vec<u8>,
    /// Time of the revocation, or end of the validity, in seconds since the Unix epoch.
    pub(in crate::commands) at_s: u64,
    pub(in crate::commands) node: NodeId,
}

/// Reads the entries of a ledger. A missing file has none.
pub(in crate::commands) fn read(
    folder: &Path,
    name: &str,
) -> anyhow::Result<Vec<CertificateRecord>> {
    let path = folder.join(name);
    if path.symlink_metadata().is_err() {
        return Ok(Vec::new());
    }

    let text = read_public(&path)?;
    // A file is written with its first entry.
    ensure!(
        !text.is_empty(),
        "nothing changed: {} is damaged (empty file): restore the file from a backup",
        path.display()
    );

    let entry = |(index, line): (usize, &str)| {
        parse(line).with_context(|| {
            let at = index + 1;
            format!(
                "nothing changed: {}:{at}: expected a serial number, seconds and a node id",
                path.display()
            )
        })
    };
    text.lines().enumerate().map(entry).collect()
}

/// Writes the entries of a file.
pub(in crate::commands) fn write(
    folder: &Path,
    name: &str,
    entries: &[CertificateRecord],
) -> anyhow::Result<()> {
    ensure!(
        entries.len() <= ENTRIES_MAX,
        "nothing changed: {name} would exceed {ENTRIES_MAX} lines"
    );
    Ok(write_private(&folder.join(name), lines(entries).as_bytes())?)
}

/// The file that is locked. NFS and SMB lock only files that are open for writing.
const LOCK: &str = "realm.lock";

/// Locks the files of a realm against other commands until the locks are dropped. Otherwise each
/// command would lose the other's changes. Earlier releases lock the key.
pub(in crate::commands) fn lock(folder: &Path) -> Vec<File> {
    let path = folder.join(LOCK);
    let own =
        create_file(File::options().write(true).create(true).truncate(false), &path, PRIVATE_MODE);
    let files = [own, File::open(folder.join(REALM_KEY))].into_iter();
    let locked = files.filter_map(|file| file.and_then(|file| file.lock().map(|()| file)).ok());
    let locked: Vec<File> = locked.collect();

    if locked.is_empty() {
        let folder = folder.display();
        print_stderr(&format!(
            "macula: cannot lock {folder}: run only one command at a time that changes this realm"
        ));
    }
    locked
}

/// Records a certificate before it is handed out.
pub(in crate::commands) fn issue(folder: &Path, certificate: &X509Fields) -> anyhow::Result<()> {
    let _lock = lock(folder);
    let mut entries = read(folder, ISSUED)?;
    let X509Fields { serial, node_id, validity, .. } = certificate;
    let at_s = validity.not_after.as_secs();
    entries.push(CertificateRecord { serial: serial.clone(), at_s, node: *node_id });
    write(folder, ISSUED, &entries)
}

/// Formats bytes as hexadecimal digits.
pub(in crate::commands) fn hex(bytes: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(bytes)
}

fn lines(entries: &[CertificateRecord]) -> String {
    let line = |entry: &CertificateRecord| {
        format!("{} {} {}\n", hex(&entry.serial), entry.at_s, entry.node)
    };
    entries.iter().map(line).collect()
}

fn parse(line: &str) -> Option<CertificateRecord> {
    let mut words = line.split(' ');
    let serial = data_encoding::HEXLOWER.decode(words.next()?.as_bytes()).ok()?;
    let at_s = words.next()?.parse().ok()?;
    let node = words.next()?.parse().ok()?;
    let whole = words.next().is_none() && !serial.is_empty();
    whole.then_some(CertificateRecord { serial, at_s, node })
}

#[cfg(test)]
mod tests {
    use super::{CertificateRecord, ISSUED, lines, parse, read};
    use macula_core::identity::Keypair;

    #[test]
    fn ledger_reports_empty_file_as_damage() {
        let folder = std::env::temp_dir().join(format!("macula-ledger-{}", std::process::id()));
        std::fs::create_dir_all(&folder).unwrap();
        assert_eq!(read(&folder, ISSUED).unwrap(), []);
        std::fs::write(folder.join(ISSUED), "").unwrap();
        let error = read(&folder, ISSUED).unwrap_err().to_string();
        std::fs::remove_dir_all(&folder).unwrap();
        assert!(error.contains("damaged"), "{error}");
    }

    #[test]
    fn ledger_entry_round_trips_and_malformed_lines_are_refused() {
        let node = Keypair::from_seed([7; 32]).node_id();
        let entry = CertificateRecord { serial: vec![0, 0xab, 0x1f], at_s: 7, node };
        let line = lines(std::slice::from_ref(&entry));
        assert_eq!(line, format!("00ab1f 7 {node}\n"));
        assert_eq!(parse(line.trim_end()), Some(entry));
        for bad in ["", "00", " 7 N", "0 7 N", "xx 7 N", "00 x N", "00 7 ada", "00 7 N more"] {
            assert!(parse(&bad.replace('N', &node.to_string())).is_none(), "{bad}");
        }
    }
}
