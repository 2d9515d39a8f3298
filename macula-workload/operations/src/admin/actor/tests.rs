//! Tests of the responses to clients, and of the access to the socket.

#![cfg(unix)]

use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use test_needs::needs;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UnixStream;

use super::{CLIENTS_MAX, LINE_LEN_MAX, Listener, QUEUED_MAX, RequestQueue, State, listen, serve};
use crate::tests::{context_of, until};

/// A folder that goes with its test.
struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Self {
        let folder = std::env::temp_dir().join(format!("macula-{name}-{}", std::process::id()));
        std::fs::create_dir(&folder).unwrap();
        Self(folder)
    }

    fn socket(&self) -> PathBuf {
        self.0.join("admin.sock")
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        std::fs::remove_dir_all(&self.0).unwrap();
    }
}

/// Returns the response of a node that is not up to some bytes, after which the client closes its
/// side.
async fn response_to(bytes: &[u8]) -> String {
    told_with(bytes, &RequestQueue::new()).await
}

async fn told_with(bytes: &[u8], turns: &RequestQueue) -> String {
    let (mut client, server) = UnixStream::pair().unwrap();
    let bytes = bytes.to_vec();
    let talk = async move {
        // A node may close the connection before it has read all bytes.
        drop(client.write_all(&bytes).await);
        drop(client.shutdown().await);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        answer
    };
    let no_node = OnceLock::new();
    let (served, answer) = tokio::join!(serve(server, &no_node, (), turns), talk);
    served.unwrap();
    assert!(answer.ends_with('\n'), "{answer:?}");
    answer.trim_end().to_owned()
}

#[tokio::test]
async fn admin_socket_refuses_invalid_requests() {
    let mut all = Vec::new();
    for request in [
        &b"{\"command\": \"peers\"}\n"[..],
        b"{\"command\": \"peers\"}",
        b"peers\n",
        b"{\"command\": \"pe",
        b"\n",
        b"",
        b"{\"command\": \"dance\"}\n",
        b"{\"command\": \"dht_get\", \"space\": \"any\"}\n",
        b"{\"command\": \"peers\", \"of\": 7}\n",
        b"[1, 2]\n",
        b"\xff\xfe\n",
    ] {
        all.push(format!("{} {}", request.escape_ascii(), response_to(request).await));
    }
    insta::assert_snapshot!(all.join("\n"));
}

#[needs(slow_tier)]
#[tokio::test]
async fn admin_socket_refuses_request_above_maximum_length() {
    let limit = usize::try_from(LINE_LEN_MAX).unwrap();
    let too_long = format!("{{\"wrong\":\"the request has more than {LINE_LEN_MAX} bytes\"}}");
    // The longest legal line, with its end.
    let mut just = vec![b' '; limit];
    just[..19].copy_from_slice(b"{\"command\":\"peers\"}");
    just[limit - 1] = b'\n';
    assert_eq!(
        response_to(&just).await,
        "{\"error\":\"the node is not up yet\"}\n{\"code\":\"unavailable\"}"
    );
    assert_eq!(response_to(&vec![b'['; limit]).await, too_long);
}

#[tokio::test(start_paused = true)]
async fn admin_socket_times_out_client_without_request() {
    let (_client, server) = UnixStream::pair().unwrap();
    let error = serve(server, &OnceLock::new(), (), &RequestQueue::new()).await.unwrap_err();
    assert_eq!(error.to_string(), "the client sent no request in time");
}

#[tokio::test]
async fn admin_socket_is_private_and_replaces_stale_socket() {
    let folder = Folder::new("admin-bits");
    let path = folder.socket();
    // An ended process has left a socket behind.
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    // A process that another test starts has a copy of the socket until its `exec`.
    until(async || UnixStream::connect(&path).await.is_err()).await;
    // Others were killed before they renamed theirs, one of them with the id of this process.
    for id in [std::process::id(), 7] {
        let beside = folder.0.join(format!("admin.sock.{id}.new"));
        drop(std::os::unix::net::UnixListener::bind(beside).unwrap());
    }
    let _listener = Listener::bind(&path).unwrap();
    assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    assert!(UnixStream::connect(&path).await.is_ok());
    let files = std::fs::read_dir(&folder.0).unwrap().count();
    assert_eq!(files, 1, "nothing else is left");
    // The socket is removed with its state.
    drop(State { path: Some(path.clone()), _listening: tokio::task::JoinSet::new() });
    assert!(!path.exists());
}

#[tokio::test(start_paused = true)]
async fn admin_socket_answers_operators_while_other_requests_hang() {
    let turns = RequestQueue::new();
    let _active = turns.active.try_acquire_many(super::ACTIVE_MAX.try_into().unwrap()).unwrap();
    let _queued = turns.queued.try_acquire_many(QUEUED_MAX.try_into().unwrap()).unwrap();
    let status = told_with(b"{\"command\":\"status\"}\n", &turns).await;
    assert!(status.contains("not up yet"), "{status}");
    let other = told_with(b"{\"command\":\"dht_table\"}\n", &turns).await;
    assert!(other.contains("too many concurrent requests"), "{other}");
}

#[test]
fn admin_socket_reports_missing_folder() {
    let folder = Folder::new("admin-gone");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let error =
        runtime.block_on(async { Listener::bind(&folder.0.join("no/admin.sock")).unwrap_err() });
    assert_eq!(error.kind(), std::io::ErrorKind::NotFound);
}

#[tokio::test]
async fn admin_socket_serves_new_clients_beside_disconnected_and_slow_ones() {
    let folder = Folder::new("admin-clients");
    let path = folder.socket();
    let listener = Listener::bind(&path).unwrap();
    let listening =
        tokio::spawn(async move { listen(&listener, &Arc::new(OnceLock::new())).await });
    // More clients than the maximum disconnect at once, in the middle of a request or before they
    // read the response.
    for number in 0..2 * CLIENTS_MAX {
        let mut client = UnixStream::connect(&path).await.unwrap();
        let said: &[u8] = if number % 2 == 0 { b"{\"comm" } else { b"{\"command\":\"peers\"}\n" };
        client.write_all(said).await.unwrap();
    }
    // All connections but one are taken by clients that send nothing.
    let mut quiet = Vec::new();
    for _ in 1..CLIENTS_MAX {
        quiet.push(UnixStream::connect(&path).await.unwrap());
    }
    for _ in 0..3 {
        let mut client = UnixStream::connect(&path).await.unwrap();
        client.write_all(b"{\"command\":\"peers\"}\n").await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "{\"error\":\"the node is not up yet\"}\n{\"code\":\"unavailable\"}\n");
    }
    listening.abort();
}

#[tokio::test]
async fn admin_socket_keeps_existing_file_and_active_socket() {
    let folder = Folder::new("admin-else");
    let path = folder.socket();
    std::fs::write(&path, "precious").unwrap();
    let error = Listener::bind(&path).unwrap_err().to_string();
    assert_eq!(error, "the path exists and is not a socket");
    assert_eq!(std::fs::read_to_string(&path).unwrap(), "precious");
    std::fs::remove_file(&path).unwrap();
    let listener = Listener::bind(&path).unwrap();
    assert_eq!(
        Listener::bind(&path).unwrap_err().to_string(),
        "another process listens on this socket"
    );
    assert!(UnixStream::connect(&path).await.is_ok(), "it still listens");
    // The file of the socket is left, and no process listens there.
    drop(listener);
    until(async || Listener::bind(&path).is_ok()).await;
}

#[tokio::test]
async fn admin_socket_ends_a_stream_at_its_end_or_first_failure() {
    let failure = Err(super::RequestFailure::invalid("no"));
    for (events, expected) in [
        (vec![Ok(2.into())], "{\"ok\":1}\n{\"ok\":2}\n"),
        (vec![failure, Ok(2.into())], "{\"ok\":1}\n{\"wrong\":\"no\"}\n"),
    ] {
        let (mut client, server) = UnixStream::pair().unwrap();
        let ((read, write), mut lines) = (server.into_split(), String::new());
        super::follow(read, write, 1.into(), Box::pin(futures_util::stream::iter(events)))
            .await
            .unwrap();
        client.read_to_string(&mut lines).await.unwrap();
        assert_eq!(lines, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn admin_socket_counts_request_that_a_full_queue_refuses() {
    let node = macula_workload::Node::start().await.unwrap();
    let context = OnceLock::from(context_of(&node));
    let queue = RequestQueue::new();
    let _queued = queue.queued.try_acquire_many(QUEUED_MAX.try_into().unwrap()).unwrap();

    let (mut client, server) = UnixStream::pair().unwrap();
    client.write_all(b"{\"command\":\"dht_table\"}\n").await.unwrap();
    serve(server, &context, (), &queue).await.unwrap();
    assert_eq!(context.get().unwrap().limits.refusals().load(Ordering::Relaxed), 1);
}
