//! Admin socket with prepared responses, for states that a real node reaches only by chance.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

use serde_json::{Value, json};

use super::super::{HANG_TIMEOUT, LINES_MAX, macula, start_watchdog, text};

/// Message with which a command fails after the last prepared response.
pub(super) const END: &str = "end of the script";

pub(super) struct ScriptedNode {
    pub(super) socket: PathBuf,
    requests: Receiver<Value>,
    _over: SyncSender<()>,
}

impl ScriptedNode {
    /// Sends the next lines of the script on each connection, and closes the connection.
    pub(super) fn new<const N: usize>(script: [Vec<Value>; N]) -> Self {
        let mut script = script.into_iter();
        Self::responding(move |_request| script.next().unwrap_or_else(|| wrong(END)))
    }

    pub(super) fn responding(
        mut respond: impl FnMut(&Value) -> Vec<Value> + Send + 'static,
    ) -> Self {
        static SOCKETS: AtomicUsize = AtomicUsize::new(0);
        let number = SOCKETS.fetch_add(1, Ordering::Relaxed);
        let name = format!("macula-script-{}-{number}", std::process::id());
        let socket = std::env::temp_dir().join(&name);
        let listener = UnixListener::bind(&socket).unwrap();
        let (received, requests) = sync_channel(LINES_MAX);
        std::thread::spawn(move || {
            for mut stream in listener.incoming().map(Result::unwrap) {
                let Some(Ok(line)) = BufReader::new(&stream).lines().next() else { return };
                let request = serde_json::from_str(&line).unwrap();
                let lines = respond(&request);
                drop(received.try_send(request));
                // The command may end before it has read all lines.
                drop(
                    lines
                        .iter()
                        .try_for_each(|line| stream.write_all(format!("{line}\n").as_bytes())),
                );
            }
        });
        Self { socket, requests, _over: start_watchdog(&name, HANG_TIMEOUT) }
    }

    /// Returns a command for this node. Spaces separate the arguments.
    pub(super) fn command(&self, line: &str) -> Command {
        let mut command = macula(&line.split(' ').collect::<Vec<_>>());
        command.arg("--socket").arg(&self.socket);
        command
    }

    /// Runs a command, checks its exit code, and returns standard output and standard error.
    #[track_caller]
    pub(super) fn run(&self, line: &str, code: i32) -> (String, String) {
        exited(&self.command(line).output().unwrap(), code)
    }

    /// Returns one field of each request since the last call, as an array.
    pub(super) fn requested(&self, field: &str) -> Value {
        self.requests.try_iter().map(|request| request[field].clone()).collect()
    }
}

impl Drop for ScriptedNode {
    fn drop(&mut self) {
        // A connection without a request ends the thread.
        drop(UnixStream::connect(&self.socket));
        drop(std::fs::remove_file(&self.socket));
    }
}

/// Checks the exit code, and returns standard output and standard error.
#[track_caller]
pub(super) fn exited(output: &Output, code: i32) -> (String, String) {
    let (out, err) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(code), "{out}{err}");
    (out, err)
}

pub(super) fn ok(response: Value) -> Vec<Value> {
    stream([response])
}

/// Returns the lines of a stream. The first item describes the stream, and the others are events.
pub(super) fn stream(items: impl IntoIterator<Item = Value>) -> Vec<Value> {
    items.into_iter().map(|item| json!({ "ok": item })).collect()
}

pub(super) fn wrong(reason: &str) -> Vec<Value> {
    vec![json!({ "wrong": reason })]
}

pub(super) fn no_quorum() -> Vec<Value> {
    vec![json!({ "error": "no quorum" }), json!({ "code": "unavailable" })]
}

/// Returns a supervision tree of one actor.
pub(super) fn tree(state: &str) -> Value {
    json!({
        "path": "", "kind": "worker", "state": state, "restart": "permanent", "dynamic": false,
        "incarnation": 1, "restarts": 0,
    })
}
