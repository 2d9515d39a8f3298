//! Pooler of one test: `pgbouncer` in transaction mode.

use std::io;
use std::process::{Child, Stdio};

use super::{PostgresServer, free_port};
use crate::os::unprivileged;

/// Pooler, which ends with this value.
#[derive(Debug)]
pub struct PostgresPooler {
    process: Child,
    /// Port on which the pooler will listen.
    pub port: u16,
}

impl PostgresPooler {
    /// Starts a pooler whose transactions take turns on its connections to a server.
    ///
    /// # Errors
    ///
    /// If `pgbouncer` is not installed.
    pub fn start(server: &PostgresServer) -> io::Result<Self> {
        let port = free_port()?;
        let settings = format!(
            "[databases]\npostgres = host=127.0.0.1 port={} user=macula\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {port}\nunix_socket_dir =\nauth_type = any\npool_mode = transaction\nserver_round_robin = 1\n\
             server_login_retry = 1\n",
            server.port
        );
        server.write("pooler.ini", &settings)?;
        let mut command = unprivileged::command("pgbouncer".as_ref());
        command.arg("data/pooler.ini").current_dir(&server.folder).stderr(Stdio::null());
        Ok(Self { process: command.spawn()?, port })
    }
}

impl Drop for PostgresPooler {
    fn drop(&mut self) {
        drop(self.process.kill());
        drop(self.process.wait());
    }
}
