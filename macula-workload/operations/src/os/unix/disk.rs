//! Temporary files, and rights to folders, on Unix.

use std::fs::File;
use std::io;
use std::path::Path;

use macula_core::os::{PRIVATE_MODE, create_file};
use rustix::io::Errno;

/// Returns true if the process has too many open files.
pub(crate) fn is_out_of_files(error: &io::Error) -> bool {
    Errno::from_io_error(error) == Some(Errno::MFILE)
}

/// Checks that this process may write to a folder, without a write.
pub(crate) fn check_writable(folder: &Path) -> io::Result<()> {
    Ok(rustix::fs::access(folder, rustix::fs::Access::WRITE_OK)?)
}

/// Creates a file that ends with its handle. Only file systems without unnamed files use `name`.
pub(crate) fn temporary_file(folder: &Path, name: &str) -> io::Result<File> {
    #[cfg(target_os = "linux")]
    {
        use rustix::fs::{Mode, OFlags, open};
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        if let Ok(file) = open(folder, flags, Mode::RUSR | Mode::WUSR) {
            return Ok(file.into());
        }
    }

    unlinked_file(&folder.join(name))
}

/// Creates a file, and removes its name.
fn unlinked_file(path: &Path) -> io::Result<File> {
    let file =
        create_file(File::options().write(true).create(true).truncate(true), path, PRIVATE_MODE)?;
    // A file that stays is used again.
    drop(std::fs::remove_file(path));
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn temporary_file_reports_a_missing_folder() {
        let folder = crate::tests::TestFolder::new();
        let error = temporary_file(&folder.0.join("missing"), "probe").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn unlinked_file_is_writable_and_leaves_no_name() {
        let folder = crate::tests::TestFolder::new();
        let left_by_crash = folder.write("probe", "old");
        let mut file = unlinked_file(&left_by_crash).unwrap();
        io::Write::write_all(&mut file, b"a").unwrap();
        assert_eq!(file.metadata().unwrap().len(), 1);
        assert!(!left_by_crash.exists());
    }
}
