//! Bytes that follow a response at the socket.

use std::time::Duration;

use macula_platform::kv::Backup;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::sync::SemaphorePermit;
use tokio::time::timeout;

/// Time limit for a client to send or to read a backup.
pub(super) const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);

/// Backup that is to be sent.
pub(super) struct BackupDownload {
    pub(super) backup: Backup,
    pub(super) _permit: SemaphorePermit<'static>,
}

impl BackupDownload {
    pub(super) async fn send(self, to: &mut (impl AsyncWrite + Unpin)) -> std::io::Result<()> {
        timeout(TRANSFER_TIMEOUT, to.write_all(self.backup.as_bytes())).await?
    }
}
