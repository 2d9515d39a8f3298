//! PostgreSQL server of one test, on a free port of the loopback interface.

mod citus;
mod pooler;

use std::collections::BTreeSet;
use std::io;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::Stdio;

use macula_core::os::{PRIVATE_MODE, set_mode};
use parking_lot::Mutex;

pub use self::citus::CitusCluster;
pub use self::pooler::PostgresPooler;
use crate::os::unprivileged::{self, give_away};

/// Folder of Debian's versions of PostgreSQL, whose programs are not in the `PATH`.
const VERSIONS: &str = "/usr/lib/postgresql";

/// Server, which ends with this value.
#[derive(Debug)]
pub struct PostgresServer {
    programs: PathBuf,
    folder: PathBuf,
    port: u16,
    /// Lines of the configuration that a standby needs too.
    further: &'static str,
}

/// Returns a free port that no other server of this process has got.
///
/// A server binds its port only after `initdb`, and frees it in a crash. Meanwhile, the system may offer the port again.
fn free_port() -> io::Result<u16> {
    static GIVEN: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());
    loop {
        let port = TcpListener::bind("127.0.0.1:0")?.local_addr()?.port();
        if GIVEN.lock().insert(port) {
            return Ok(port);
        }
    }
}

impl PostgresServer {
    /// Starts a server, with TLS if it gets a certificate and its key in PEM.
    ///
    /// # Errors
    ///
    /// If the server does not start, or is not installed.
    pub fn start(tls: Option<(&str, &str)>) -> io::Result<Self> {
        Self::with_settings(tls, "")
    }

    /// Starts a server with further lines of settings.
    fn with_settings(tls: Option<(&str, &str)>, further: &'static str) -> io::Result<Self> {
        let server = Self::without_data(further)?;
        server
            .run("initdb", &["--pgdata=data", "--auth=trust", "--username=macula", "--no-sync"])?;
        let mut settings = server.settings();
        if let Some((certificate, key)) = tls {
            server.write("server.crt", certificate)?;
            server.write("server.key", key)?;
            settings.push_str("ssl = on\n");
        }
        server.write("postgresql.auto.conf", &settings)?;
        server.resume()?;
        Ok(server)
    }

    /// Starts a standby that streams from this server.
    ///
    /// # Errors
    ///
    /// If it does not start.
    pub fn standby(&self) -> io::Result<Self> {
        let (standby, url) = (Self::without_data(self.further)?, self.url());
        standby.run(
            "pg_basebackup",
            &["--pgdata=data", "--checkpoint=fast", "--no-sync", "--dbname", &url],
        )?;
        standby.write(
            "postgresql.auto.conf",
            &format!("{}primary_conninfo = '{url}'\n", standby.settings()),
        )?;
        standby.write("standby.signal", "")?;
        standby.resume().map(|()| standby)
    }

    /// Runs statements as the superuser, and returns their rows.
    ///
    /// # Errors
    ///
    /// If a statement fails.
    pub fn sql(&self, sql: &str) -> io::Result<String> {
        self.run("psql", &["-XAtq", "--command", sql, &(self.url() + "?sslmode=disable")])
    }

    /// Changes a setting, and tells the server to read its files again.
    ///
    /// # Errors
    ///
    /// If the server refuses the setting.
    pub fn set(&self, name: &str, value: &str) -> io::Result<()> {
        self.sql(&format!("ALTER SYSTEM SET {name} = '{value}'"))?;
        self.sql("SELECT pg_reload_conf()").map(drop)
    }

    /// Returns the port of the server.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port
    }

    /// Returns the URL of the server's database, without an `sslmode`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("postgresql://macula@127.0.0.1:{}/postgres", self.port)
    }

    /// Writes a file with the URL for connections without TLS, and returns its path.
    ///
    /// # Errors
    ///
    /// If the file cannot be written.
    pub fn url_file(&self) -> io::Result<PathBuf> {
        let path = self.folder.join("url");
        std::fs::write(&path, format!("{}?sslmode=disable\n", self.url())).map(|()| path)
    }

    /// Ends the server as a crash does.
    ///
    /// # Errors
    ///
    /// If it does not run.
    pub fn crash(&self) -> io::Result<()> {
        self.run("pg_ctl", &["stop", "--pgdata=data", "--mode=immediate"]).map(drop)
    }

    /// Starts the server after a crash.
    ///
    /// # Errors
    ///
    /// If it does not start.
    pub fn resume(&self) -> io::Result<()> {
        self.run("pg_ctl", &["start", "--pgdata=data", "--log=log", "--timeout=180"]).map(drop)
    }

    /// Returns the log of the server.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.folder.join("log")).unwrap_or_default()
    }

    /// Runs a script in the folder of the server. Its tools of PostgreSQL connect to this server.
    #[cfg(test)]
    pub(crate) fn shell(&self, script: &str) -> io::Result<String> {
        let environment = format!(
            "export PATH='{}':\"$PATH\" PGHOST=127.0.0.1 PGPORT={} PGUSER=macula PGDATABASE=postgres",
            self.programs.display(),
            self.port
        );
        self.run("/bin/sh", &["-ec", &format!("{environment}\n{script}")])
    }

    fn without_data(further: &'static str) -> io::Result<Self> {
        let versions = std::fs::read_dir(VERSIONS)
            .into_iter()
            .flatten()
            .flatten()
            .map(|version| version.path().join("bin"));
        let path = std::env::var_os("PATH").unwrap_or_default();
        let mut folders = std::env::split_paths(&path).chain(versions);
        let needed = ["initdb", "psql", "pg_basebackup"]
            .map(|name| format!("{name}{}", std::env::consts::EXE_SUFFIX));
        let Some(programs) =
            folders.find(|folder| needed.iter().all(|name| folder.join(name).exists()))
        else {
            return Err(io::Error::other("PostgreSQL is not installed"));
        };
        let port = free_port()?;
        let folder =
            std::env::temp_dir().join(format!("macula-postgres-{}-{port}", std::process::id()));
        std::fs::create_dir(&folder)?;
        let server = Self { programs, folder, port, further };
        give_away(&server.folder)?;
        Ok(server)
    }

    /// A prepared transaction lets a test hold a lock without a session.
    fn settings(&self) -> String {
        format!(
            "listen_addresses = '127.0.0.1'\nport = {}\nunix_socket_directories = ''\nmax_prepared_transactions = 1\n{}",
            self.port, self.further
        )
    }

    pub(crate) fn write(&self, name: &str, text: &str) -> io::Result<()> {
        let path = self.folder.join("data").join(name);
        std::fs::write(&path, text)?;
        set_mode(&std::fs::File::open(&path)?, &path, PRIVATE_MODE)?;
        give_away(&path)
    }

    fn run(&self, program: &str, arguments: &[&str]) -> io::Result<String> {
        let mut command = unprivileged::command(&self.programs.join(program));
        command.args(arguments).current_dir(&self.folder).env("LC_ALL", "C").stdin(Stdio::null());
        // A server that connects to another one looks for certificates in its home, which has to be readable.
        command.env("HOME", &self.folder);
        let output = command.output()?;
        let failed = || {
            io::Error::other(format!(
                "{program}: {}{}",
                String::from_utf8_lossy(&output.stderr),
                self.log()
            ))
        };
        let printed = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        output.status.success().then_some(printed).ok_or_else(failed)
    }
}

impl Drop for PostgresServer {
    fn drop(&mut self) {
        drop(self.crash());
        drop(std::fs::remove_dir_all(&self.folder));
    }
}

#[cfg(test)]
mod tests {
    use super::{BTreeSet, free_port};

    #[test]
    fn no_port_is_given_to_two_servers() {
        let ports: BTreeSet<_> = (0..1_000).map(|_| free_port().unwrap()).collect();
        assert_eq!(ports.len(), 1_000);
    }
}
