//! Files that are shorter than they were, or are in use; and what the store relies on in redb beyond its
//! documentation, for which its version is pinned.

use std::ops::Bound;
use std::sync::Arc;

use parking_lot::Mutex;
use redb::{
    BackendError, Database, Durability, ReadableDatabase as _, StorageBackend, TableDefinition,
};

use macula_platform_storage::checksummed::Damage;
use macula_platform_storage::harness::faulty::Faulty;
use macula_platform_storage::harness::{Files, assert_fails};
use macula_platform_storage::media::{
    DatabaseFile, FileStorage, Folder, Memory, StoreError, archive,
};

const TABLE: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("table");
const NAME: &str = "some.redb";

fn put(store: &DatabaseFile, key: u64, len: usize) -> Result<(), StoreError> {
    store.write(|write| {
        write.open_table(TABLE)?.insert(key, vec![7; len].as_slice())?;
        Ok(())
    })
}

fn count(store: &DatabaseFile) -> u64 {
    use redb::ReadableTableMetadata as _;
    store.read(|read| Ok(read.open_table(TABLE).unwrap().len().unwrap())).unwrap()
}

#[test]
fn store_reports_shortened_file_as_damage() {
    let disk = Faulty::new(1);
    {
        let store = DatabaseFile::open(&disk, NAME).unwrap();
        (0..100).for_each(|key| put(&store, key, 10_000).unwrap());
    }
    let whole = disk.bytes(NAME);
    let short = [0, 1, 100, 4_095, 4_096, 4_097, 4_607, 4_608, 5_000, 8_191, 8_192, 10_000];
    let parts = (1..20).map(|part| whole.len() * part / 20);
    for len in short.into_iter().chain(parts).chain([whole.len() - 4_096, whole.len() - 1]) {
        disk.put(NAME, &whole[..len]);
        let error =
            DatabaseFile::open(&disk, NAME).map(drop).expect_err("a shortened file was opened");
        assert!(error.is_damage(), "{len} of {} bytes: {error}", whole.len());
        assert_eq!(disk.bytes(NAME).len(), len, "the file was changed");
    }
    disk.put(NAME, &whole);
    assert_eq!(count(&DatabaseFile::open(&disk, NAME).unwrap()), 100);
}

/// Operation that a backend has received.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Done {
    Locked,
    Read,
    Wrote { header: bool },
    Synced,
}

#[derive(Debug)]
struct Noting(Box<dyn StorageBackend>, Arc<Mutex<Vec<Done>>>);

type Io<T> = std::io::Result<T>;
type BackendResult<T> = Result<T, BackendError>;

impl Noting {
    fn note(&self, done: Done) {
        self.1.lock().push(done);
    }
}

impl StorageBackend for Noting {
    fn len(&self) -> BackendResult<u64> {
        self.note(Done::Read);
        self.0.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> BackendResult<()> {
        self.note(Done::Read);
        self.0.read(offset, out)
    }

    fn set_len(&self, len: u64) -> BackendResult<()> {
        self.note(Done::Wrote { header: false });
        self.0.set_len(len)
    }

    fn sync_data(&self) -> BackendResult<()> {
        self.note(Done::Synced);
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> BackendResult<()> {
        self.note(Done::Wrote { header: offset == 0 });
        self.0.write(offset, data)
    }

    fn close(&self) -> BackendResult<()> {
        self.0.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<bool> {
        self.note(Done::Locked);
        self.0.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<bool> {
        self.0.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<()> {
        self.0.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<()> {
        self.0.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<()> {
        self.0.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> BackendResult<bool> {
        self.0.query_lock_range(start, end)
    }
}

/// A folder that notes what is done to its files.
#[derive(Debug, Clone)]
struct Watched(Folder, Arc<Mutex<Vec<Done>>>);

impl FileStorage for Watched {
    fn has(&self, name: &str) -> Io<bool> {
        self.0.has(name)
    }

    fn file(&self, name: &str) -> Io<Box<dyn StorageBackend>> {
        Ok(Box::new(Noting(self.0.file(name)?, Arc::clone(&self.1))))
    }

    fn rename(&self, name: &str, to: Option<&str>) -> Io<()> {
        self.0.rename(name, to)
    }

    fn names(&self) -> Io<Vec<String>> {
        self.0.names()
    }

    fn again(&self) -> Arc<dyn FileStorage> {
        Arc::new(self.clone())
    }
}

#[test]
fn store_never_writes_to_file_in_use() {
    let files = Files::new("in-use-by-another");
    let folder = Folder(files.0.clone());
    let first = DatabaseFile::open(&folder, NAME).unwrap();
    let done = Arc::<Mutex<Vec<Done>>>::default();
    let second = Watched(folder, Arc::clone(&done));
    std::thread::scope(|scope| {
        // The header and its copy differ for moments.
        let writing = scope.spawn(|| (0..200).for_each(|key| put(&first, key, 100).unwrap()));
        while !writing.is_finished() {
            let refused =
                DatabaseFile::open(&second, NAME).map(drop).expect_err("it was opened twice");
            assert!(refused.to_string().contains("another process"), "{refused}");
        }
    });
    let wrote = done.lock().iter().filter(|done| matches!(done, Done::Wrote { .. })).count();
    assert_eq!(wrote, 0, "the file was written to while another store had it");
    assert_eq!(count(&first), 200);
}

fn noted(file: Box<dyn StorageBackend>) -> (Database, Arc<Mutex<Vec<Done>>>) {
    let done = Arc::<Mutex<Vec<Done>>>::default();
    let noting = Noting(file, Arc::clone(&done));
    (Database::builder().create_with_backend(noting).unwrap(), done)
}

/// The header is put right when redb first reads, and no sooner.
#[test]
fn redb_locks_file_before_reads_and_writes() {
    let files = Files::new("locks");
    let (_database, done) = noted(Folder(files.0.clone()).file(NAME).unwrap());
    assert_eq!(done.lock().first(), Some(&Done::Locked));
}

/// A header that points to something damaged is damage, and no write that was interrupted.
#[test]
fn redb_writes_commit_header_after_pages_are_synced() {
    let (database, done) = noted(Memory::default().file(NAME).unwrap());
    done.lock().clear();
    let mut write = database.begin_write().unwrap();
    write.set_durability(Durability::Immediate).unwrap();
    write.set_two_phase_commit(true);
    write.open_table(TABLE).unwrap().insert(1, [7; 100].as_slice()).unwrap();
    write.commit().unwrap();
    let done = done.lock().clone();
    let last_page = done.iter().rposition(|done| *done == Done::Wrote { header: false }).unwrap();
    let last_header = done.iter().rposition(|done| *done == Done::Wrote { header: true }).unwrap();
    let synced = done[last_page..last_header].contains(&Done::Synced);
    assert!(synced && done[last_header..].contains(&Done::Synced), "{done:?}");
}

/// So a store opens a file again after a write to it has failed, and finds what was committed before.
#[test]
fn redb_rejects_all_requests_after_failed_write_until_reopened() {
    let disk = Faulty::new(1);
    let database =
        Database::builder().create_with_backend(Noting(disk.file(NAME).unwrap(), Arc::default()));
    let database = database.unwrap();
    let put = |key, len| -> Result<(), redb::Error> {
        let write = database.begin_write()?;
        write.open_table(TABLE)?.insert(key, vec![7; len].as_slice())?;
        Ok(write.commit()?)
    };
    put(1, 10).unwrap();
    disk.fill(true);
    let full = put(2, 8 << 20).unwrap_err();
    assert!(
        matches!(&full, redb::Error::Io(error) if error.kind() == std::io::ErrorKind::StorageFull),
        "{full}"
    );
    disk.fill(false);
    assert!(matches!(put(3, 10).unwrap_err(), redb::Error::PreviousIo));
    drop(database);
    let database = Database::builder().create_with_backend(disk_file(&disk)).unwrap();
    let read = database.begin_read().unwrap();
    let keys: Vec<u64> = {
        use redb::ReadableTable as _;
        read.open_table(TABLE).unwrap().iter().unwrap().map(|row| row.unwrap().0.value()).collect()
    };
    assert_eq!(keys, [1]);
}

fn disk_file(disk: &Faulty) -> Noting {
    Noting(disk.file(NAME).unwrap(), Arc::default())
}

#[test]
fn store_resumes_writes_once_full_disk_has_space() {
    let disk = Faulty::new(1);
    let store = DatabaseFile::open(&disk, NAME).unwrap();
    put(&store, 1, 100).unwrap();
    disk.fill(true);
    let full = put(&store, 2, 8 << 20).unwrap_err();
    assert!(full.is_full() && full.to_string().contains("no space left on the device"), "{full}");
    assert!(store.probe(1).unwrap_err().is_full());
    assert_eq!(count(&store), 1);
    disk.fill(false);
    store.probe(1).unwrap();
    put(&store, 2, 8 << 20).unwrap();
    assert_eq!(count(&store), 2);
}

#[test]
fn store_is_opened_again_for_read_after_failed_write_but_not_after_close() {
    let disk = Faulty::new(1);
    let store = DatabaseFile::open(&disk, NAME).unwrap();
    put(&store, 1, 100).unwrap();
    disk.fail_sync_after(0);
    assert_fails(put(&store, 1, 200), "the write failed");
    assert_fails(put(&store, 2, 100), "some.redb: an earlier write failed");
    // Only a read that misses the cache notices the failure.
    let failure = std::cell::Cell::new(Some(redb::Error::PreviousIo));
    store.read(|_| failure.take().map_or(Ok(()), |error| Err(error.into()))).unwrap();
    put(&store, 2, 100).unwrap();
    assert_eq!(count(&store), 2);
    store.close();
    assert!(matches!(store.read(|_| Ok(())), Err(StoreError::Failed { file: NAME })));
}

#[test]
fn store_fails_while_its_file_cannot_be_opened_again() {
    let disk = Faulty::new(1);
    let store = DatabaseFile::open(&disk, NAME).unwrap();
    let full = store.write::<()>(|_| {
        disk.close_all();
        Err(std::io::Error::from(std::io::ErrorKind::StorageFull).into())
    });
    assert!(full.unwrap_err().is_full());
    assert_fails(store.read(|_| Ok(())), "some.redb: the power is off");
}

#[test]
fn store_errors_name_their_file_and_tell_damage_from_failure() {
    let store = DatabaseFile::open(&Memory::default(), NAME).unwrap();
    let fail = |error: fn() -> StoreError| store.read::<()>(|_| Err(error())).unwrap_err();
    for (error, is_damage) in [
        (fail(|| std::io::Error::from(std::io::ErrorKind::UnexpectedEof).into()), true),
        (fail(|| Damage::Missing { what: "a row".to_owned() }.into()), true),
        (fail(|| redb::Error::ValueTooLarge(1).into()), false),
    ] {
        assert_eq!(error.is_damage(), is_damage, "{error}");
        assert!(error.to_string().starts_with("some.redb: "), "{error}");
    }
    assert!(store.probe(usize::MAX).is_ok(), "memory is reported as a full disk");
}

#[test]
fn file_is_kept_when_all_names_to_set_it_aside_are_taken() {
    let medium = Memory::default();
    let create_and_set_aside = || medium.file(NAME).and_then(|_| archive(&medium, [NAME], "old"));
    (0..100).for_each(|_| create_and_set_aside().unwrap());
    assert_fails(create_and_set_aside(), "was set aside 100 times");
    assert_eq!(medium.names().unwrap().len(), 101);
}
