//! Parts that depend on the operating system.

use std::io;

/// Connects to the socket of a server in a folder.
#[cfg(unix)]
pub(crate) async fn connect_local(folder: &str, port: u16) -> io::Result<tokio::net::UnixStream> {
    tokio::net::UnixStream::connect(format!("{folder}/.s.PGSQL.{port}")).await
}

#[cfg(not(unix))]
pub(crate) fn connect_local(
    _folder: &str,
    _port: u16,
) -> impl Future<Output = io::Result<tokio::net::TcpStream>> {
    std::future::ready(Err(io::ErrorKind::Unsupported.into()))
}

/// User of a test's PostgreSQL server, which refuses to run as root.
#[cfg(all(unix, any(test, feature = "harness")))]
pub(crate) mod unprivileged {
    use std::os::unix::process::CommandExt as _;

    /// User `nobody`.
    const NOBODY: u32 = 65_534;

    /// Makes a command run as that user.
    pub(crate) fn command(program: &std::path::Path) -> std::process::Command {
        let mut command = std::process::Command::new(program);
        if let Some(user) = user() {
            command.uid(user).gid(user);
        }
        command
    }

    /// Gives a file to that user.
    pub(crate) fn give_away(path: &std::path::Path) -> std::io::Result<()> {
        std::os::unix::fs::chown(path, user(), user())
    }

    fn user() -> Option<u32> {
        rustix::process::geteuid().is_root().then_some(NOBODY)
    }
}

/// User of a test's PostgreSQL server: that of the test, because the server drops its privileges itself.
#[cfg(all(not(unix), any(test, feature = "harness")))]
pub(crate) mod unprivileged {
    pub(crate) fn command(program: &std::path::Path) -> std::process::Command {
        std::process::Command::new(program)
    }

    pub(crate) const fn give_away(_path: &std::path::Path) -> std::io::Result<()> {
        Ok(())
    }
}
