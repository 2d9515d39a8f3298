//! Processes that tests start beside the nodes.

use std::process::Child;

/// Process that is killed with its test, also if that fails.
pub(crate) struct KillOnDrop(pub(crate) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // The process may have ended already.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
