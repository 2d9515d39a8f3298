//! Search for stored states that end the process when the program reads them, for example by a stack overflow.
//!
//! A host also reads states without a request: for its sample, and for the check of labels. No record counts a crash there, so
//! such a state would end each start. Therefore the host keeps a file on its own disk:
//!
//! - The file says whether the last process has ended in order. If so, reads cost nothing.
//! - Otherwise each read is preceded by a trial, which is in the file for as long as it runs.
//! - A state whose trial has ended [`CRASHES_MAX`] processes in a row is set aside: this node does not read it.
//!
//! The file has to survive the process and not the machine, so it is never synced.

mod file;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::OnceLock;

use bytes::Bytes;
use parking_lot::Mutex;

use crate::address::EntityAddress;
use crate::error::Error;
use crate::turn::{EntityBehavior, unchecked_labels};
use file::{TrialEntry, TrialFile};

/// Number of crashes after which a state is set aside. The first one may have had another cause.
const CRASHES_MAX: u64 = 2;

/// Trials of one node. A node without a file makes none.
#[derive(Debug, Default)]
pub(crate) struct StateTrials {
    path: OnceLock<PathBuf>,
    /// Hash of the version of the program.
    version: OnceLock<u64>,
    file: Mutex<Option<TrialFile>>,
    /// Held during a trial. Only one runs at a time, so that a crash counts against one state.
    running: Mutex<()>,
}

impl StateTrials {
    /// Sets the path of the file, unless it is set.
    pub(crate) fn set_path(&self, path: PathBuf) {
        self.path.get_or_init(|| path);
    }

    /// Sets the version of the program, unless it is set.
    pub(crate) fn set_version(&self, version: &str) {
        self.version.get_or_init(|| hash(version.as_bytes()));
    }

    /// Opens the file, unless it is open.
    pub(crate) fn open(&self) {
        let Some(path) = self.path.get() else { return };
        let mut file = self.file.lock();
        if file.is_some() {
            return;
        }

        match TrialFile::open(path) {
            Ok(opened) => *file = Some(opened),
            Err(error) => tracing::warn!(
                path = %path.display(),
                %error,
                "cannot open the file of trial reads, so a state that ends this process is not set aside"
            ),
        }
    }

    /// Notes that the node has ended in order.
    pub(crate) fn close(&self) {
        let file = self.file.lock().take();
        if let Some(file) = file {
            file.close();
        }
    }

    /// Checks that the process survives the decoding of a state and of its labels. Fails if the state is set aside.
    pub(crate) fn admit(
        &self,
        behavior: &dyn EntityBehavior,
        address: &EntityAddress,
        state: &Bytes,
    ) -> Result<(), Error> {
        let needs_trial = self.file.lock().as_ref().is_some_and(|file| file.needs_trial(address));
        if !needs_trial || !address.class().has_side_effects() {
            return Ok(());
        }

        let _running = self.running.lock();
        self.begin(address, state)?;

        // Errors and panics leave the process alive, and the read that follows reports them.
        drop(catch_unwind(AssertUnwindSafe(|| behavior.check_state(address, state.clone()))));
        drop(unchecked_labels(behavior, address, Some(state.clone())));

        let mut file = self.file.lock();
        if let Some(file) = file.as_mut() {
            file.remove(address);
        }
        Ok(())
    }

    /// Allows one more trial of a state. Returns true if the state was set aside.
    pub(crate) fn retry(&self, address: &EntityAddress) -> bool {
        let _running = self.running.lock();
        let mut file = self.file.lock();
        let Some(file) = file.as_mut() else { return false };
        let Some(entry) = file.get(address).filter(|entry| entry.crashes >= CRASHES_MAX) else {
            return false;
        };
        file.insert(address, TrialEntry { crashes: CRASHES_MAX - 1, ..entry });
        true
    }

    /// Counts a crash in advance, unless the state is set aside.
    fn begin(&self, address: &EntityAddress, state: &[u8]) -> Result<(), Error> {
        let state = hash(state);
        let version = self.version.get().copied().unwrap_or_default();
        let mut file = self.file.lock();
        let Some(file) = file.as_mut() else { return Ok(()) };

        let crashes = match file.get(address).filter(|entry| entry.state == state) {
            None => 0,
            Some(entry) if entry.version == version => entry.crashes,
            // Another version may have the fix, and gets one trial.
            Some(_) => CRASHES_MAX - 1,
        };
        if crashes >= CRASHES_MAX {
            return Err(Error::Undecodable(format!(
                "the stored state of {address} is set aside, because this node has crashed {crashes} times while reading it: \
                 deploy a fix, or use `macula entity replace`, `delete` or `retry`"
            )));
        }

        file.insert(address, TrialEntry { state, version, crashes: crashes + 1 });
        Ok(())
    }
}

fn hash(bytes: &[u8]) -> u64 {
    blake3::hash(bytes).as_bytes().first_chunk().copied().map_or(0, u64::from_le_bytes)
}
