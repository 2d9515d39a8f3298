//! Backups for a client of the socket. The bytes pass through the socket, so the node needs no access to the file.

use std::time::Duration;

use macula_platform::kv::{Backup, Kv};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::super::super::request::RequestFailure;

/// Maximum size of a backup, in bytes: the largest store, with the overhead of many short keys.
const BACKUP_LEN_MAX: u64 = 4 << 30;

/// Time limit for a client to send or to read a backup.
pub(crate) const TRANSFER_WITHIN: Duration = Duration::from_secs(120);

/// Time for which a request waits for the end of another backup or restore.
const TURN_WITHIN: Duration = Duration::from_secs(10);

/// Permission for one backup or restore in this process, because each holds the whole store in memory.
static TURN: Semaphore = Semaphore::const_new(1);

/// Waits until no other backup or restore is in progress.
pub(crate) async fn turn() -> Result<SemaphorePermit<'static>, RequestFailure> {
    let busy = "another backup or restore is in progress on this node: try again after its end";
    let permit = timeout(TURN_WITHIN, TURN.acquire()).await.ok().and_then(Result::ok);
    permit.ok_or_else(|| RequestFailure::failed(busy))
}

/// Reads a backup of `len` bytes, verifies it, and restores it.
pub(crate) async fn restore(
    kv: &Kv,
    read: impl AsyncRead + Unpin,
    len: u64,
    force: bool,
) -> Result<Value, RequestFailure> {
    if len > BACKUP_LEN_MAX {
        return Err(RequestFailure::wrong(format!("a backup has at most {BACKUP_LEN_MAX} bytes")));
    }
    let mut bytes = Vec::new();
    let received = timeout(TRANSFER_WITHIN, read.take(len).read_to_end(&mut bytes)).await;
    let late = |_elapsed| RequestFailure::failed("the client did not send the backup in time");
    received.map_err(late)?.map_err(RequestFailure::failed)?;
    let verified = tokio::task::spawn_blocking(move || Backup::from_bytes(bytes)).await;
    let backup = verified.map_err(RequestFailure::failed)?.map_err(RequestFailure::wrong)?;
    let restore = kv.restore(&backup);
    let report = if force { restore.force() } else { restore }.await?;
    Ok(json!({
        "keys": backup.keys(),
        "leases": backup.leases(),
        "deleted": report.deleted,
        "revision": report.revision,
        "backup_revision": backup.revision(),
    }))
}
