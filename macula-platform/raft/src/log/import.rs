//! Import of a log that an earlier release has written: a redb file with a row for each entry.
//!
//! The earlier file counts until it is removed. If the import is interrupted, the next start repeats it. A file that
//! marks the import distinguishes its results from a log that was in use, which is never removed.
//!
//! A stub then takes the name of the earlier file. Release 0.1.0 cannot open the stub, and does not start. Without
//! any file of this name, that release would found an empty cluster.

use macula_core::wire::decode;
use macula_platform_storage::checksummed::{self, Damage};
use macula_platform_storage::media::{DatabaseFile, Facts, FileStorage, StoreError};
use redb::{ReadTransaction, ReadableTable as _, TableDefinition};

use super::files::LogFiles;
use super::record::{LogMetadata, LogRecord};
use super::segment::{invalid, io};
use crate::types::RaftEntry;

/// Name of the file.
pub(crate) const FILE: &str = "log.redb";

/// Name of the file that exists while a log is imported.
const MARK: &str = "raft-import";

/// Text at the end of the stub, and the length of the stub in bytes. Release 0.1.0 overwrites the beginning of the
/// stub before it fails, and would replace a much shorter file.
const STUB: &[u8] =
    b"The log is in the files raft-*.log. This file stops release 0.1.0, which cannot read them.\n";
const STUB_LEN: usize = 8 << 10;

/// Entries by index.
pub(crate) const ENTRIES: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("entries");

/// Names of single values: the member, its cluster, its vote, and up to which entries the log is purged and
/// committed.
pub(crate) const MEMBER: &str = "member";
pub(crate) const GROUP: &str = "group";
pub(crate) const VOTE: &str = "vote";
pub(crate) const PURGED: &str = "purged";
pub(crate) const COMMITTED: &str = "committed";

/// Size of the entries that are copied together, in bytes, unless the first alone is longer.
const PART_LEN: usize = 1 << 20;

/// Copies the log to files of the current format, and removes the file of the earlier one. `existing` are the
/// files of the current format that exist already.
///
/// # Errors
///
/// [`StoreError`] if anything is damaged or missing, or if both logs were in use. The files are unchanged then.
pub(super) fn run(storage: &dyn FileStorage, existing: &[String]) -> Result<(), StoreError> {
    if storage.has(MARK).map_err(io)? {
        for name in existing {
            storage.rename(name, None).map_err(io)?;
        }
    } else if existing.is_empty() {
        drop(storage.file(MARK).map_err(io)?);
        // The mark is on disk when the names have been read.
        drop(storage.names().map_err(io)?);
    } else {
        let reason = format!(
            "{} is a newer log beside it. Either release 0.1.0 was started in this folder after the upgrade, or \
             an earlier copy of the folder was restored over it. Move the log away that is not to be used",
            existing.join(", ")
        );
        return Err(invalid(FILE, reason));
    }

    let store = DatabaseFile::open(storage, FILE)?;
    // A file without any row was never used.
    if let Some(metadata) = store.read(metadata)? {
        tracing::info!("converting the Raft log of an earlier release");
        let mut next = store.read(|read| first(read, &metadata))?;
        let log = LogFiles::create(storage, metadata)?;
        loop {
            let part = store.read(|read| entries(read, next))?;
            let Some(last) = part.last() else { break };
            next = last.log_id.index + 1;
            log.append(std::iter::once(&LogRecord::Append(part)))?;
        }
    }

    store.close();
    storage.rename(FILE, None).map_err(io)
}

/// Writes the stub after an import that is complete, and removes the mark.
pub(super) fn end(storage: &dyn FileStorage) -> std::io::Result<()> {
    if !storage.has(MARK)? {
        return Ok(());
    }
    // An interrupted rename may leave both names.
    if storage.has(FILE)? {
        return storage.rename(MARK, None);
    }

    // The mark becomes the stub, so an incomplete stub is never taken for a log.
    let mark = storage.file(MARK)?;
    let mut stub = vec![b'\n'; STUB_LEN - STUB.len()];
    stub.extend_from_slice(STUB);
    mark.set_len(STUB_LEN as u64)?;
    mark.write(0, &stub)?;
    mark.sync_data()?;
    drop(mark);
    storage.rename(MARK, Some(FILE))
}

/// Returns true if the existing file with the name of an earlier log is the stub.
pub(super) fn is_stub(storage: &dyn FileStorage) -> bool {
    let at = (STUB_LEN - STUB.len()) as u64;
    let mut end = [0; STUB.len()];
    storage.file(FILE).is_ok_and(|file| {
        let has_len = file.len().is_ok_and(|len| len == STUB_LEN as u64);
        has_len && file.read(at, &mut end).is_ok() && end == STUB
    })
}

fn metadata(read: &ReadTransaction) -> Result<Option<LogMetadata>, StoreError> {
    let Some(metadata) = Facts::open(read)? else { return Ok(None) };
    let missing = || Damage::Missing { what: "the member id".to_owned() };
    Ok(Some(LogMetadata {
        member: metadata.get(MEMBER)?.ok_or_else(missing)?,
        group: metadata.get(GROUP)?,
        vote: metadata.get(VOTE)?,
        committed: metadata.get::<Option<_>>(COMMITTED)?.flatten(),
        purged: metadata.get(PURGED)?,
        last: None,
    }))
}

/// Returns the index of the first entry. openraft numbers entries from 0, and its own tests from 1.
fn first(read: &ReadTransaction, metadata: &LogMetadata) -> Result<u64, StoreError> {
    let entries = read.open_table(ENTRIES)?;
    let begins = entries.first()?.map_or(0, |(index, _)| index.value());
    Ok(metadata.purged.map_or_else(|| begins.min(1), |purged| purged.index + 1))
}

/// Reads consecutive entries from an index on, as many as are copied together.
fn entries(read: &ReadTransaction, from: u64) -> Result<Vec<RaftEntry>, StoreError> {
    let mut entries = Vec::new();
    let mut len = 0;
    for (next, row) in (from..).zip(read.open_table(ENTRIES)?.range(from..)?) {
        let (index, row) = row?;
        if index.value() != next {
            return Err(Damage::Missing { what: format!("entry {next}") }.into());
        }

        let what = format!("entry {next}");
        let key = next.to_be_bytes();
        let body = checksummed::open_bytes(&what, &key, row.value())?;
        let invalid = |reason: String| Damage::Meaning { what: what.clone(), why: reason };
        let entry: RaftEntry = decode(body).map_err(|error| invalid(error.to_string()))?;
        if entry.log_id.index != next {
            return Err(invalid(format!("the row contains entry {}", entry.log_id.index)).into());
        }

        entries.push(entry);
        len += body.len();
        if len >= PART_LEN {
            break;
        }
    }
    Ok(entries)
}
