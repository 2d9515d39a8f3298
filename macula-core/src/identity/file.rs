//! Keys and certificates on disk.

use std::fs::{File, OpenOptions};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use zeroize::Zeroizing;

use super::keypair::{InvalidKey, Keypair};
use crate::os::{self, FolderHandle};
use crate::text;

/// The longest file of a key, in bytes.
const KEY_LEN_MAX: u64 = 16 * 1024;

/// The longest file of certificates, in bytes.
const PUBLIC_LEN_MAX: u64 = text::FILE_LEN_MAX as u64;

/// File mode of keys: only the owner may read them.
const KEY_MODE: u32 = 0o600;

/// Mode bits that a key must not have. A group may read it: systemd's credentials and volumes of Kubernetes with an
/// `fsGroup` have the mode 0440.
const SECRET_MASK: u32 = 0o037;

/// File mode of public files: everyone may read them.
const PUBLIC_MODE: u32 = 0o644;

/// Error from reading or writing a file. An existing file is unchanged.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[expect(clippy::module_name_repetitions, reason = "it is used by its name alone")]
pub enum FileError {
    /// I/O error.
    #[error("{}: cannot {what}: {source}", path.display())]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// Operation that failed.
        what: &'static str,
        /// Underlying error.
        source: std::io::Error,
    },
    /// I/O error while the file was written.
    #[error("{}: cannot {what}: {source}; an existing file is unchanged", path.display())]
    Write {
        /// Path of the file.
        path: PathBuf,
        /// Operation that failed.
        what: &'static str,
        /// Underlying error.
        source: std::io::Error,
    },
    /// File that exists already.
    #[error("{}: the file exists, and keys are never overwritten: move the file first", path.display())]
    Exists {
        /// Path of the file.
        path: PathBuf,
    },
    /// Secret that other users may read.
    #[error(
        "{}: other users may read this secret (mode {mode:04o}); run: {}",
        path.display(), os::restrict_command(path)
    )]
    Mode {
        /// Path of the file.
        path: PathBuf,
        /// Mode of the file.
        mode: u32,
    },
    /// Directory or device instead of a regular file.
    #[error("{}: not a regular file", path.display())]
    NotAFile {
        /// Path of the directory or device.
        path: PathBuf,
    },
    /// File above the maximum length.
    #[error("{}: {len} bytes exceed the limit of {max}", path.display())]
    TooLong {
        /// Path of the file.
        path: PathBuf,
        /// Length of the file, in bytes.
        len: u64,
        /// Maximum length, in bytes.
        max: u64,
    },
    /// File that is not text.
    #[error("{}: not UTF-8 text", path.display())]
    NotText {
        /// Path of the file.
        path: PathBuf,
    },
    /// File without a valid key.
    #[error("{}: {source}", path.display())]
    Key {
        /// Path of the file.
        path: PathBuf,
        /// Underlying error.
        source: InvalidKey,
    },
}

fn io_error(path: &Path, what: &'static str) -> impl FnOnce(std::io::Error) -> FileError {
    let path = path.to_owned();
    move |source| FileError::Io { path, what, source }
}

fn write_error(path: &Path, what: &'static str) -> impl FnOnce(std::io::Error) -> FileError {
    let path = path.to_owned();
    move |source| FileError::Write { path, what, source }
}

/// Writes a key into a new file that only its owner may read.
///
/// # Errors
///
/// [`FileError`]; an existing file is not overwritten.
pub fn write_key(path: &Path, key: &Keypair) -> Result<(), FileError> {
    write_secret(path, &key.to_pem())
}

/// Writes a secret text, such as an encrypted key, into a new file that only its owner may read.
///
/// # Errors
///
/// [`FileError`]; an existing file is not overwritten.
pub fn write_secret(path: &Path, text: &str) -> Result<(), FileError> {
    let bytes = text.as_bytes();
    let temporary = write_temporary(path, bytes, KEY_MODE)?;

    // Unlike a rename, a link never replaces an existing file.
    let linked = std::fs::hard_link(&temporary.0, path);
    match linked {
        Ok(()) => sync_parent_dir(path),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            Err(FileError::Exists { path: path.to_owned() })
        }
        // Not every file system has links: FAT and some network shares have none.
        Err(_no_links) => create(path, bytes, KEY_MODE),
    }
}

/// Writes a new file in place. A crash can leave an incomplete file, so this is for file systems
/// without links.
fn create(path: &Path, bytes: &[u8], mode: u32) -> Result<(), FileError> {
    let opened = create_new(path, mode);
    let mut file = opened.map_err(|error| match error.kind() {
        ErrorKind::AlreadyExists => FileError::Exists { path: path.to_owned() },
        _ => write_error(path, "create the file")(error),
    })?;

    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    if let Err(error) = written {
        drop(std::fs::remove_file(path));
        return Err(write_error(path, "write the file")(error));
    }
    sync_parent_dir(path)
}

fn create_new(path: &Path, mode: u32) -> std::io::Result<File> {
    os::create_file(OpenOptions::new().write(true).create_new(true), path, mode)
}

/// Replaces a key atomically.
///
/// # Errors
///
/// [`FileError`]; the old key is unchanged.
pub fn replace_key(path: &Path, key: &Keypair) -> Result<(), FileError> {
    replace(path, key.to_pem().as_bytes(), KEY_MODE)
}

/// Writes a file that everyone may read. An existing file is replaced atomically.
///
/// # Errors
///
/// [`FileError`]; an existing file is unchanged.
pub fn write_public(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    replace(path, bytes, PUBLIC_MODE)
}

/// Writes a file that only its owner may read. An existing file is replaced atomically, and keeps its
/// mode.
///
/// # Errors
///
/// [`FileError`]; an existing file is unchanged.
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    // The mode of a link's target says nothing about this file.
    let existing = std::fs::symlink_metadata(path).ok().filter(std::fs::Metadata::is_file);
    let mode = existing.and_then(|metadata| os::mode(path, &metadata).ok());
    replace(path, bytes, mode.map_or(KEY_MODE, |mode| mode & 0o777))
}

/// Creates a folder that only its owner may list. Others may list missing parents, but not change
/// them. Returns false if the folder exists, which keeps its mode.
///
/// # Errors
///
/// [`FileError`] if the folder cannot be created.
pub fn create_private_folder(path: &Path) -> Result<bool, FileError> {
    if path.is_dir() {
        return Ok(false);
    }

    if let Some(parent) = path.parent() {
        os::create_public_dir_all(parent).map_err(io_error(path, "create the folder"))?;
    }
    os::create_private_dir(path).map_err(io_error(path, "create the folder"))?;
    Ok(true)
}

fn replace(path: &Path, bytes: &[u8], mode: u32) -> Result<(), FileError> {
    let temporary = write_temporary(path, bytes, mode)?;
    std::fs::rename(&temporary.0, path).map_err(write_error(path, "replace the file"))?;
    sync_parent_dir(path)
}

/// Temporary file next to the target, removed on drop.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        // The file may have been renamed.
        drop(std::fs::remove_file(&self.0));
    }
}

/// Number of files that this process has written.
static TEMPORARY_COUNT: AtomicU64 = AtomicU64::new(0);

/// Writes and syncs a temporary file beside the target.
fn write_temporary(path: &Path, bytes: &[u8], mode: u32) -> Result<Temporary, FileError> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    let number = TEMPORARY_COUNT.fetch_add(1, Ordering::Relaxed);
    name.push(format!(".{}.{number}.new", std::process::id()));
    let temporary_path = path.with_file_name(name);

    let opened = create_new(&temporary_path, mode).or_else(|error| match error.kind() {
        // The file was left by a killed process with the same id.
        ErrorKind::AlreadyExists => {
            std::fs::remove_file(&temporary_path).and_then(|()| create_new(&temporary_path, mode))
        }
        _ => Err(error),
    });
    let mut file = opened.map_err(write_error(path, "write a temporary file"))?;
    let temporary = Temporary(temporary_path);

    // The umask may have removed permissions from the mode.
    os::set_mode(&file, &temporary.0, mode)
        .and_then(|()| file.write_all(bytes))
        .and_then(|()| file.sync_all())
        .map_err(write_error(path, "write a temporary file"))?;
    Ok(temporary)
}

/// Removes the temporary files that killed processes have left beside a file: `NAME.NUMBERS.new`.
///
/// No other process may be writing the file. Files that cannot be removed stay.
pub fn remove_temporary_files(path: &Path) {
    let Some(name) = path.file_name().and_then(|name| name.to_str()) else { return };
    let is_number = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let is_temporary = |other: &str| {
        let numbers = other.strip_prefix(name).and_then(|rest| rest.strip_prefix('.'));
        let numbers = numbers.and_then(|rest| rest.strip_suffix(".new"));
        numbers.is_some_and(|numbers| numbers.split('.').all(is_number))
    };

    let Ok(entries) = std::fs::read_dir(parent_dir(path)) else { return };
    for entry in entries.flatten() {
        if entry.file_name().to_str().is_some_and(is_temporary) {
            drop(std::fs::remove_file(entry.path()));
        }
    }
}

fn parent_dir(path: &Path) -> &Path {
    match path.parent() {
        Some(folder) if !folder.as_os_str().is_empty() => folder,
        Some(_) | None => Path::new("."),
    }
}

/// Makes the name of a file as durable as its bytes.
fn sync_parent_dir(path: &Path) -> Result<(), FileError> {
    let folder = FolderHandle::open(parent_dir(path))
        .map_err(io_error(path, "open the parent directory"))?;
    folder.sync().map_err(io_error(path, "sync the parent directory"))
}

/// Reads a key, from a file that others must not be able to read.
///
/// # Errors
///
/// [`FileError`].
pub fn read_key(path: &Path) -> Result<Keypair, FileError> {
    let text = read_secret(path)?;
    Keypair::from_pem(&text).map_err(|source| FileError::Key { path: path.to_owned(), source })
}

/// Reads a secret text, from a file that others must not be able to read.
///
/// # Errors
///
/// [`FileError`].
pub fn read_secret(path: &Path) -> Result<Zeroizing<String>, FileError> {
    let (file, metadata) = open_limited(path, KEY_LEN_MAX)?;
    let mode = os::mode(path, &metadata).map_err(io_error(path, "read the file's permissions"))?;
    if mode & SECRET_MASK != 0 {
        return Err(FileError::Mode { path: path.to_owned(), mode });
    }
    read_text(path, file)
}

/// Reads a text that everyone may read.
///
/// # Errors
///
/// [`FileError`].
pub fn read_public(path: &Path) -> Result<String, FileError> {
    let (file, _metadata) = open_limited(path, PUBLIC_LEN_MAX)?;
    read_text(path, file).map(|mut text| std::mem::take(&mut *text))
}

fn open_limited(path: &Path, max: u64) -> Result<(File, std::fs::Metadata), FileError> {
    let file = File::open(path).map_err(io_error(path, "open it"))?;
    let metadata = file.metadata().map_err(io_error(path, "read the file's metadata"))?;
    if !metadata.is_file() {
        return Err(FileError::NotAFile { path: path.to_owned() });
    }
    if metadata.len() > max {
        return Err(FileError::TooLong { path: path.to_owned(), len: metadata.len(), max });
    }
    Ok((file, metadata))
}

fn read_text(path: &Path, file: File) -> Result<Zeroizing<String>, FileError> {
    let bytes = text::read_bytes(file).map_err(io_error(path, "read it"))?;

    // The text around the blocks of a PEM file may have any encoding. Other files must be valid
    // text.
    let pem = text::decode_pem(&bytes);
    if pem.contains("-----BEGIN ") {
        return Ok(pem);
    }
    text::decode(&bytes).map_err(|_invalid| FileError::NotText { path: path.to_owned() })
}

#[cfg(test)]
mod tests {
    use super::{FileError, KEY_MODE, Path, create, parent_dir, read_secret};
    use crate::identity::tests::Folder;

    #[test]
    fn secret_written_in_place_is_private_and_never_overwritten() {
        let folder = Folder::new();
        let path = folder.0.join("node.key");
        create(&path, b"first", KEY_MODE).unwrap();
        assert!(matches!(create(&path, b"second", KEY_MODE), Err(FileError::Exists { .. })));
        assert_eq!(*read_secret(&path).unwrap(), "first");
        let failed = create(&folder.0.join("missing/node.key"), b"first", KEY_MODE);
        assert!(matches!(failed, Err(FileError::Write { what: "create the file", .. })));
    }

    #[test]
    fn parent_of_bare_file_name_is_current_folder() {
        assert_eq!(parent_dir(Path::new("node.key")), Path::new("."));
        assert_eq!(parent_dir(Path::new("keys/node.key")), Path::new("keys"));
    }
}
