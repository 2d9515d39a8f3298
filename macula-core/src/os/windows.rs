//! Files and folders on Windows.

use std::fs::{File, FileTimes, Metadata, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::windows::fs::{FileTimesExt as _, OpenOptionsExt as _};
use std::os::windows::io::AsRawHandle;
use std::path::Path;
use std::time::SystemTime;

use winapi_util::Handle;
use winapi_util::file::information;
use windows_permissions::constants::SeObjectType::{SE_FILE_OBJECT, SE_KERNEL_OBJECT};
use windows_permissions::constants::{AccessRights, AceType, SecurityInformation};
use windows_permissions::utilities::current_process_sid;
use windows_permissions::wrappers::{GetNamedSecurityInfo, SetNamedSecurityInfo, SetSecurityInfo};
use windows_permissions::{Ace, LocalBox, SecurityDescriptor};

use super::{FileVersion, PRIVATE_MODE};

/// Mode of a file that one of the [`PUBLIC_GROUPS`] may use.
const PUBLIC_MODE: u32 = 0o644;

/// Groups with other users: Everyone, Interactive, Authenticated Users, Users and Guests.
const PUBLIC_GROUPS: [&str; 5] = ["S-1-1-0", "S-1-5-4", "S-1-5-11", "S-1-5-32-545", "S-1-5-32-546"];

/// Rights to a file's content: `FILE_READ_DATA`, `FILE_WRITE_DATA`, and the generic rights that include them.
const CONTENT_RIGHTS: AccessRights = AccessRights::from_bits_truncate(0xd000_0003);

/// Flags of an entry that only applies to its own object, and of one that files and folders below it inherit.
const NOT_INHERITED: &str = "";
const INHERITED: &str = "OICI";

/// Flag without which no folder can be opened.
const FILE_FLAG_BACKUP_SEMANTICS: u32 = 0x0200_0000;

const ERROR_INVALID_FUNCTION: i32 = 1;
const ERROR_NOT_SUPPORTED: i32 = 50;

/// Keeps other users from opening a named pipe. The handle needs the right `WRITE_DAC`.
pub fn restrict_pipe(pipe: &mut impl AsRawHandle) -> io::Result<()> {
    let private = private_descriptor(NOT_INHERITED)?;
    SetSecurityInfo(
        pipe,
        SE_KERNEL_OBJECT,
        SecurityInformation::Dacl,
        None,
        None,
        private.dacl(),
        None,
    )
}

pub(super) fn create_file(mut options: OpenOptions, path: &Path, mode: u32) -> io::Result<File> {
    // A handle outlasts a change of the list, so the file is not shared until it has its list.
    match File::options().write(true).create_new(true).share_mode(0).open(path) {
        Ok(unshared) => {
            let restricted = set_mode(&unshared, path, mode);
            drop(unshared);
            restricted.inspect_err(|_error| drop(std::fs::remove_file(path)))?;
            options.create_new(false).open(path)
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => options.open(path),
        Err(error) => Err(error),
    }
}

/// Restricts a private file. Other files keep the list that they have inherited.
pub fn set_mode(_file: &File, path: &Path, mode: u32) -> io::Result<()> {
    if mode & 0o077 == 0 { restrict(path, NOT_INHERITED) } else { Ok(()) }
}

pub fn mode(path: &Path, metadata: &Metadata) -> io::Result<u32> {
    let descriptor =
        GetNamedSecurityInfo(&path.canonicalize()?, SE_FILE_OBJECT, SecurityInformation::Dacl)?;
    // A file without a list is open to all.
    let is_public = descriptor
        .dacl()
        .is_none_or(|list| (0..list.len()).filter_map(|at| list.get_ace(at)).any(admits_others));
    let mode = if is_public { PUBLIC_MODE } else { PRIVATE_MODE };
    // A user who may list a folder may also enter it.
    Ok(if metadata.is_dir() { mode | ((mode & 0o444) >> 2) } else { mode })
}

pub fn restrict_command(path: &Path) -> String {
    let user = current_process_sid()
        .map_or_else(|_unknown| "%USERNAME%".to_owned(), |user| format!("*{user}"));
    let path = path.display();
    let groups = PUBLIC_GROUPS.join(" *");
    format!("icacls \"{path}\" /inheritance:r /grant:r {user}:F /remove:g *{groups}")
}

pub fn create_private_dir(path: &Path) -> io::Result<()> {
    std::fs::create_dir(path)?;
    restrict(path, INHERITED).inspect_err(|_error| drop(std::fs::remove_dir(path)))
}

pub fn create_private_dir_all(path: &Path) -> io::Result<()> {
    if path.as_os_str().is_empty() || path.is_dir() {
        return Ok(());
    }
    path.parent().map_or(Ok(()), create_private_dir_all)?;
    // Another thread may have created the folder meanwhile.
    create_private_dir(path).or_else(|error| if path.is_dir() { Ok(()) } else { Err(error) })
}

/// Creates folders that inherit the list of their parent.
pub(crate) fn create_public_dir_all(path: &Path) -> io::Result<()> {
    std::fs::create_dir_all(path)
}

/// Undoes the tunnelling of NTFS, by which a file gets the creation time of the last file with its new name.
pub fn rename_keeping_creation_time(
    file: &File,
    from: &Path,
    to: &Path,
    created: SystemTime,
) -> io::Result<()> {
    std::fs::rename(from, to)?;
    file.set_times(FileTimes::new().set_created(created))?;
    // Wine reports the time of the last write in its place.
    if file.metadata()?.created()? != created {
        return Err(io::Error::other("the file system keeps no creation times"));
    }
    file.sync_all()
}

pub fn device(path: &Path) -> io::Result<u64> {
    Ok(information(Handle::from_path_any(path)?)?.volume_serial_number())
}

/// Opens a folder for writing, which a flush requires.
pub(super) fn open_folder(path: &Path) -> io::Result<File> {
    File::options().write(true).custom_flags(FILE_FLAG_BACKUP_SEMANTICS).open(path)
}

pub(super) fn sync_folder(folder: &File) -> io::Result<()> {
    folder.sync_all().or_else(|error| match error.raw_os_error() {
        // Some network file systems cannot flush a folder.
        Some(ERROR_INVALID_FUNCTION | ERROR_NOT_SUPPORTED) => Ok(()),
        _ => Err(error),
    })
}

pub(super) fn version(path: &Path) -> io::Result<FileVersion> {
    // A handle without access rights is not in the way of a program that writes the file.
    let file = information(File::options().access_mode(0).open(path)?)?;
    let changed = file.last_write_time().unwrap_or(0).into();
    Ok(FileVersion { index: file.file_index(), len: file.file_size(), changed })
}

/// Returns full access for the user of this process, the system and the administrators.
fn private_descriptor(flags: &str) -> io::Result<LocalBox<SecurityDescriptor>> {
    let user = current_process_sid()?.to_string();
    let entries = [&user, "SY", "BA"].map(|trustee| format!("(A;{flags};FA;;;{trustee})"));
    format!("D:P{}", entries.concat()).parse()
}

fn restrict(path: &Path, flags: &str) -> io::Result<()> {
    // Only the canonical form may be longer than `MAX_PATH`.
    let path = path.canonicalize()?;
    let private = private_descriptor(flags)?;
    let parts = SecurityInformation::Dacl | SecurityInformation::ProtectedDacl;
    SetNamedSecurityInfo(&path, SE_FILE_OBJECT, parts, None, None, private.dacl(), None)
}

fn admits_others(entry: &Ace) -> bool {
    entry.ace_type() == AceType::ACCESS_ALLOWED_ACE_TYPE
        && entry.mask().intersects(CONTENT_RIGHTS)
        && entry.sid().is_some_and(|trustee| PUBLIC_GROUPS.contains(&trustee.to_string().as_str()))
}
