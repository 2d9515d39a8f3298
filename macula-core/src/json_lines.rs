//! Files of JSON objects, one a line, that only their owner may read.
//!
//! A thread of its own appends the lines, so a slow or full disk never holds up a caller. A file that
//! would exceed its maximum length is renamed to `NAME.1` first, which replaces the one before. Lines
//! that cannot be written are lost, and later ones are tried again.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs::File;
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use serde::Serialize;

use crate::escape;
use crate::identity::file::create_private_folder;
use crate::os::{self, PRIVATE_MODE};

/// Maximum number of lines that wait for the disk. Further ones are lost.
const WAITING_LINES_MAX: usize = 4_096;

/// Files of one folder.
#[derive(Debug)]
pub struct JsonLines(SyncSender<Line>);

#[derive(Debug)]
struct Line {
    file: &'static str,
    text: String,
}

impl JsonLines {
    /// Opens the files of a folder, which is created with the first line. Each file has at most
    /// `file_len_max` bytes, and so has the one before it. `on_loss` is called for each line that the
    /// disk does not take.
    ///
    /// # Errors
    ///
    /// If the system starts no thread.
    pub fn open(
        folder: PathBuf,
        file_len_max: u64,
        on_loss: impl Fn() + Send + 'static,
    ) -> io::Result<Self> {
        let (sender, lines) = sync_channel(WAITING_LINES_MAX);
        let writer = Writer { folder, file_len_max, files: BTreeMap::new(), has_failed: false };
        // The thread ends with the sender.
        std::thread::Builder::new()
            .name("json-lines".to_owned())
            .spawn(move || write_all(writer, &lines, on_loss))?;
        Ok(Self(sender))
    }

    /// Appends an entry to a file of the folder. Returns false if the entry is lost, because too many
    /// others wait for the disk.
    pub fn append(&self, file: &'static str, entry: &impl Serialize) -> bool {
        let Ok(text) = serde_json::to_string(entry) else { return false };
        let text = format!("{}\n", escape::json(&text));
        self.0.try_send(Line { file, text }).is_ok()
    }
}

fn write_all(mut writer: Writer, lines: &Receiver<Line>, on_loss: impl Fn()) {
    for line in lines {
        if !writer.write(&line) {
            on_loss();
        }
    }
}

struct Writer {
    folder: PathBuf,
    file_len_max: u64,
    files: BTreeMap<&'static str, OpenFile>,
    has_failed: bool,
}

struct OpenFile {
    file: File,
    len: u64,
}

impl OpenFile {
    fn open(path: &Path) -> io::Result<Self> {
        let mut options = File::options();
        let options = options.read(true).append(true).create(true);
        let mut file = os::create_file(options, path, PRIVATE_MODE)?;
        os::set_mode(&file, path, PRIVATE_MODE)?;

        let mut len = file.metadata()?.len();
        let mut last = *b"\n";
        if let Some(at) = len.checked_sub(1) {
            file.seek(SeekFrom::Start(at))?;
            file.read_exact(&mut last)?;
        }

        // A full disk or the end of the process may have cut off the last line.
        if last != *b"\n" {
            file.write_all(b"\n")?;
            len += 1;
        }
        Ok(Self { file, len })
    }
}

impl Writer {
    /// Writes a line. After a failure, returns false and logs the first error.
    fn write(&mut self, line: &Line) -> bool {
        let written = self.append(line);

        let folder = self.folder.display();
        match &written {
            Ok(()) if self.has_failed => {
                tracing::info!(%folder, "writing entries to the folder again");
            }
            Err(error) if !self.has_failed => {
                tracing::warn!(%folder, %error, "cannot write entries to the folder, and drops them until that works: free disk space, or check the permissions");
            }
            _ => {}
        }
        self.has_failed = written.is_err();
        written.is_ok()
    }

    fn append(&mut self, Line { file, text }: &Line) -> io::Result<()> {
        let path = self.folder.join(file);
        // Another program may have rotated, shortened or deleted the file.
        let is_at_path =
            |open: &OpenFile| path.metadata().is_ok_and(|found| found.len() == open.len);
        let mut open = match self.files.remove(file).filter(is_at_path) {
            Some(open) => open,
            None => {
                create_private_folder(&self.folder).map_err(io::Error::other)?;
                OpenFile::open(&path)?
            }
        };

        let len = u64::try_from(text.len()).unwrap_or(u64::MAX);
        if open.len > 0 && open.len.saturating_add(len) > self.file_len_max {
            std::fs::rename(&path, self.folder.join(format!("{file}.1")))?;
            open = OpenFile::open(&path)?;
        }

        open.file.write_all(text.as_bytes())?;
        open.len += len;
        // After an error the file is opened again.
        self.files.insert(file, open);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::path::PathBuf;

    use super::{JsonLines, Line, Writer, sync_channel};

    /// Folder that goes with its test.
    struct Folder(PathBuf);

    impl Folder {
        fn new(name: &str) -> Self {
            let name = format!("macula-json-lines-{name}-{}", std::process::id());
            Self(std::env::temp_dir().join(name))
        }

        fn writer(&self, file_len_max: u64) -> Writer {
            let folder = self.0.clone();
            Writer { folder, file_len_max, files: BTreeMap::new(), has_failed: false }
        }

        fn read(&self, name: &str) -> String {
            std::fs::read_to_string(self.0.join(name)).unwrap()
        }
    }

    impl Drop for Folder {
        fn drop(&mut self) {
            drop(std::fs::remove_dir_all(&self.0));
        }
    }

    fn line(text: &str) -> Line {
        Line { file: "a", text: format!("{text}\n") }
    }

    #[test]
    fn json_lines_are_private_and_bounded() {
        let folder = Folder::new("bounded");
        let mut writer = folder.writer(10);
        for text in ["1111", "2222", "3333", "4444", "5555"] {
            assert!(writer.write(&line(text)));
        }
        assert_eq!(
            (folder.read("a.1"), folder.read("a")),
            ("3333\n4444\n".into(), "5555\n".into())
        );
        let mode = |name: &str| {
            let path = folder.0.join(name);
            crate::os::mode(&path, &path.metadata().unwrap()).unwrap() & 0o777
        };
        assert_eq!((mode(""), mode("a"), mode("a.1")), (0o700, 0o600, 0o600));
    }

    #[test]
    fn json_lines_follow_the_rotation_by_another_program() {
        let folder = Folder::new("rotated");
        let mut writer = folder.writer(100);
        assert!(writer.write(&line("1")));
        std::fs::rename(folder.0.join("a"), folder.0.join("a.old")).unwrap();
        assert!(writer.write(&line("2")));
        assert_eq!((folder.read("a.old"), folder.read("a")), ("1\n".into(), "2\n".into()));
    }

    #[test]
    fn json_lines_continue_after_failure_and_end_a_line_that_was_cut_off() {
        let folder = Folder::new("failure");
        std::fs::write(&folder.0, "in the way").unwrap();
        let mut writer = folder.writer(1_000);
        assert!(!writer.write(&line("lost")) && !writer.write(&line("lost")));
        std::fs::remove_file(&folder.0).unwrap();
        assert!(writer.write(&line("first")));
        std::fs::write(folder.0.join("a"), "first\nhal").unwrap();
        assert!(folder.writer(1_000).write(&line("next")));
        assert_eq!(folder.read("a"), "first\nhal\nnext\n");
    }

    #[test]
    fn json_lines_report_each_lost_line() {
        let (folder, (lost, losses)) = (Folder::new("loss"), sync_channel(8));
        std::fs::create_dir_all(folder.0.join("taken")).unwrap();
        let lines =
            JsonLines::open(folder.0.clone(), 1_000, move || lost.send(()).unwrap()).unwrap();
        for file in ["taken", "a", "taken"] {
            assert!(lines.append(file, &7));
        }
        drop(lines);
        // The channel closes when the thread ends.
        assert_eq!(losses.iter().count(), 2);
        assert_eq!(folder.read("a"), "7\n");
    }
}
