//! Backup of a running store, and its restore into any cluster.
//!
//! Both use the requests of ordinary clients. So they continue when the leader changes, obey the access rules, and
//! write only log entries that voters of all releases apply. A backup names no node, so any realm can restore it.

mod file;
mod restore;
mod save;

pub use file::{Backup, InvalidBackup};
pub use restore::{Restore, RestoreReport};
pub(super) use save::save;
