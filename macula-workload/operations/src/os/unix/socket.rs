//! The admin socket as a Unix domain socket.

use std::io;
use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
pub(crate) use std::os::unix::net::UnixStream as BlockingStream;
use std::path::{Path, PathBuf};

use macula_core::identity::file::remove_temporary_files;
use tokio::net::UnixListener;
pub(crate) use tokio::net::UnixStream as Stream;
use tokio::net::unix::OwnedReadHalf;
pub(crate) use tokio::net::unix::OwnedWriteHalf as WriteHalf;

pub(crate) use self::OwnerSocket as Listener;
use super::short::ShortPath;

/// The user that may do everything.
const ROOT: u32 = 0;

/// Listening socket, with the user id of its owner.
#[derive(Debug)]
pub(crate) struct OwnerSocket {
    listener: UnixListener,
    owner: u32,
}

impl OwnerSocket {
    /// Binds a socket that only its owner may open. A socket that an ended process has left behind is
    /// replaced. The socket gets its name only after its mode is set.
    ///
    /// # Errors
    ///
    /// If another file has that name, or a process listens there. Neither is changed.
    pub(crate) fn bind(path: &Path) -> io::Result<Self> {
        let short = ShortPath::of(path)?;
        let path = short.path();

        match std::fs::symlink_metadata(path) {
            Ok(existing) if !existing.file_type().is_socket() => {
                return Err(io::Error::other("the path exists and is not a socket"));
            }
            Ok(_) if BlockingStream::connect(path).is_ok() => {
                return Err(io::Error::other("another process listens on this socket"));
            }
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }

        // The process id may be that of the killed process: in a container it is always 1.
        remove_temporary_files(path);
        let mut temporary = path.as_os_str().to_owned();
        temporary.push(format!(".{}.new", std::process::id()));
        let temporary = PathBuf::from(temporary);

        let listener = UnixListener::bind(&temporary)?;
        let named = std::fs::set_permissions(&temporary, std::fs::Permissions::from_mode(0o600))
            .and_then(|()| std::fs::rename(&temporary, path))
            .and_then(|()| std::fs::metadata(path));
        if named.is_err() {
            drop(std::fs::remove_file(&temporary));
        }
        named.map(|metadata| Self { listener, owner: metadata.uid() })
    }

    pub(crate) async fn accept(&self) -> io::Result<Stream> {
        Ok(self.listener.accept().await?.0)
    }

    /// Refuses a client of another user, which may have connected before the mode was set.
    pub(crate) fn admit(&self, client: &Stream) -> Result<(), String> {
        let user = client.peer_cred().ok().map(|peer| peer.uid());
        let owner = self.owner;
        if [Some(owner), Some(ROOT)].contains(&user) {
            return Ok(());
        }

        tracing::warn!(
            target: "macula_workload_operations::admin::actor",
            ?user, "refused a client of another user at the admin socket"
        );
        Err(format!("only the node's own user (uid {owner}) and root may use this socket"))
    }
}

/// Describes a client for the audit.
pub(crate) fn requester(client: &Stream) -> String {
    let user = client.peer_cred().map(|user| (user.uid(), user.pid().unwrap_or_default()));
    user.map_or_else(
        |_unknown| "a user at the admin socket".to_owned(),
        |(uid, pid)| format!("uid {uid}, process {pid}, at the admin socket"),
    )
}

pub(crate) fn split(stream: Stream) -> (OwnedReadHalf, WriteHalf) {
    stream.into_split()
}

pub(crate) fn connect(path: &Path) -> io::Result<BlockingStream> {
    BlockingStream::connect(ShortPath::of(path)?.path())
}
