//! Runs of a node's process. A run that has not recorded its stop has crashed.

use std::fs::File;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use macula_core::identity::file::create_private_folder;
use macula_core::os::{PRIVATE_MODE, create_file};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const FILE: &str = "runs.json";

/// Maximum number of kept runs.
const RUNS_MAX: usize = 64;

/// Time for which a stop waits for the disk.
const STOP_WRITE_TIMEOUT: Duration = Duration::from_secs(1);

/// Run of the node's process.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub(crate) struct ProcessRun {
    /// Start, in milliseconds since the Unix epoch.
    started_ms: u64,
    /// Time of the orderly stop; null for the current run, and after a crash.
    stopped_ms: Option<u64>,
    /// Release of Macula.
    version: String,
    /// `entities.version`, or else a mark of the program's file.
    program: String,
    /// Cause of the start: `first`, `restart`, or `deploy` with another release or program.
    cause: String,
    /// True if the run before has ended without an orderly stop.
    follows_crash: bool,
}

/// The latest runs, and their file.
#[derive(Debug, Default)]
pub(super) struct RunList {
    folder: Option<PathBuf>,
    runs: Mutex<Vec<ProcessRun>>,
}

impl ProcessRun {
    /// Returns the start and the stop in the form of a node's events.
    pub(super) fn events(&self) -> Vec<Value> {
        let mut started = json!({
            "kind": "process", "change": "started", "at_ms": self.started_ms, "cause": self.cause, "version": self.version,
        });
        if let (true, Some(fields)) = (self.follows_crash, started.as_object_mut()) {
            fields.insert("crashed".to_owned(), true.into());
        }

        let stopped = |at_ms| json!({ "kind": "process", "change": "stopped", "at_ms": at_ms });
        [started].into_iter().chain(self.stopped_ms.map(stopped)).collect()
    }
}

impl RunList {
    pub(super) fn read(folder: &Path) -> Self {
        let path = folder.join(FILE);
        let json = std::fs::read(&path).unwrap_or_else(|_| b"[]".into());
        let runs = serde_json::from_slice(&json).unwrap_or_else(|error| {
            tracing::warn!(file = %path.display(), %error, "the history has lost the earlier runs, and any crash among them");
            Vec::new()
        });
        Self { folder: Some(folder.to_owned()), runs: Mutex::new(runs) }
    }

    pub(super) fn all(&self) -> Vec<ProcessRun> {
        self.runs.lock().clone()
    }

    pub(super) fn begin(&self, now_ms: u64, program: Option<&str>) {
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let program = program.map_or_else(program_mark, str::to_owned);

        let mut runs = self.all();
        let follows_crash = runs.last().is_some_and(|last| last.stopped_ms.is_none());
        let cause = match runs.last() {
            None => "first",
            Some(last) if last.version == version && last.program == program => "restart",
            Some(_) => "deploy",
        };
        runs.push(ProcessRun {
            started_ms: now_ms,
            stopped_ms: None,
            version,
            program,
            cause: cause.to_owned(),
            follows_crash,
        });
        runs.drain(..runs.len().saturating_sub(RUNS_MAX));

        if let Some(folder) = &self.folder {
            write(folder, &runs);
        }
        *self.runs.lock() = runs;
    }

    pub(super) async fn end(&self, now_ms: u64) {
        if let Some(current) = self.runs.lock().last_mut() {
            current.stopped_ms = Some(now_ms);
        }
        let Some(folder) = self.folder.clone() else { return };

        // A stalled disk must not hold up the stop, and a runtime would wait for a blocking task of its own.
        let runs = self.all();
        let (written, is_written) = tokio::sync::oneshot::channel::<()>();
        drop(std::thread::Builder::new().spawn(move || {
            write(&folder, &runs);
            drop(written);
        }));
        drop(tokio::time::timeout(STOP_WRITE_TIMEOUT, is_written).await);
    }
}

/// Replaces the file. Without the sync, a power cut could leave an empty one.
fn write(folder: &Path, runs: &[ProcessRun]) {
    let replace = || {
        create_private_folder(folder).map_err(std::io::Error::other)?;
        let temporary = folder.join(format!("{FILE}.new"));
        let mut options = File::options();
        let options = options.write(true).create(true).truncate(true);
        let mut file = create_file(options, &temporary, PRIVATE_MODE)?;
        file.write_all(&serde_json::to_vec(runs)?)?;
        file.sync_data()?;
        std::fs::rename(temporary, folder.join(FILE))
    };
    if let Err(error) = replace() {
        tracing::debug!(folder = %folder.display(), %error, "cannot record the run of this process");
    }
}

/// Returns the length and the time of the program's file, which tell builds apart without a read of the file.
fn program_mark() -> String {
    let Ok(file) = std::env::current_exe().and_then(std::fs::metadata) else {
        return String::new();
    };
    let modified = file.modified().unwrap_or(UNIX_EPOCH).duration_since(UNIX_EPOCH);
    format!("{:x}-{:x}", file.len(), modified.unwrap_or_default().as_secs())
}

#[cfg(test)]
mod tests {
    use super::RunList;

    #[tokio::test]
    async fn run_list_records_no_stop_without_a_start() {
        let runs = RunList::default();
        runs.end(1).await;
        assert!(runs.all().is_empty());
    }
}
