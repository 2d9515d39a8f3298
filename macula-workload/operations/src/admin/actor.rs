//! The supervised actor that listens at the socket.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _};
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::error_code::ErrorCode;
use macula_core::path::InvalidId;
use macula_core::supervision::{ChildSpec, PlainActor, Worker, impl_actor};
use macula_infra::access::AuthorizerInternals as _;
use ractor::{ActorProcessingErr, ActorRef};
use serde_json::{Map, Value};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader,
};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;

use super::context::NodeContext;
use super::dispatch::{AdminCall, ParsedRequest, deny};
use super::failure::{RequestFailure, SocketResponse, shortened};
use super::json_value::ExactValue;
use super::limits::too_many_requests;
use super::operation::OperationEntry;
use super::scope::Grant;
use super::stream::{EventStream, LAST_EVENT_ID, NOTICES, Resumption};
use crate::os::socket::{Listener, Stream, WriteHalf, requester, split};

/// Maximum length of a request line in bytes: the longest message, with the overhead of JSON.
const LINE_LEN_MAX: u64 = 8 << 20;

/// Maximum number of concurrent clients. Further ones wait.
const CLIENTS_MAX: usize = 256;

/// Maximum number of requests that are handled concurrently. A client that has sent no request yet
/// does not count.
const ACTIVE_MAX: usize = 16;

/// Maximum number of requests that are handled or wait for that. The other clients are a reserve for operators.
const QUEUED_MAX: usize = CLIENTS_MAX / 4 * 3;

/// Time after which a request beyond [`QUEUED_MAX`] is refused.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(1);

/// Delay after a failed accept.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(200);

/// Minimum time between two log lines about failed accepts.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Time limit for a client to send its request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Actor that listens at the admin socket.
#[derive(Debug, Clone)]
pub(crate) struct AdminSocket {
    path: PathBuf,
    /// Node that the socket gives access to, which is set once the node has been built.
    context: Arc<OnceLock<NodeContext>>,
}

/// Returns the worker of the admin socket, with the id `admin`.
///
/// # Errors
///
/// Never: the id is valid.
pub fn worker(path: PathBuf, context: Arc<OnceLock<NodeContext>>) -> Result<ChildSpec, InvalidId> {
    let actor = AdminSocket { path, context };
    Ok(Worker::new("admin", move || (actor.clone(), ()))?.into())
}

/// State of one incarnation. Drop removes the socket.
pub(crate) struct State {
    /// The socket, if there is one.
    path: Option<PathBuf>,
    _listening: JoinSet<()>,
}

impl Drop for State {
    fn drop(&mut self) {
        if let Some(path) = &self.path {
            drop(std::fs::remove_file(path));
        }
    }
}

impl_actor!(AdminSocket);

impl PlainActor for AdminSocket {
    type Msg = ();
    type State = State;
    type Arguments = ();

    async fn pre_start(&self, _myself: ActorRef<()>, (): ()) -> Result<State, ActorProcessingErr> {
        let Self { path, context } = self.clone();
        let mut listening = JoinSet::new();
        match Listener::bind(&path) {
            Ok(listener) => {
                listening.spawn(listen_at(path.clone(), listener, context).boxed());
            }
            // A node is useful without it.
            Err(error) => {
                let reason = format!(
                    "no admin socket, so commands cannot reach this node: {}: {error}",
                    path.display()
                );
                let remedy = "set admin.socket to a path in a folder that the node may write to";
                tracing::warn!("{reason}: {remedy}");
                let degraded = context
                    .get()
                    .map(|node| node.mesh.access().conditions().degrade("admin", reason, remedy));
                // The task holds the condition, so the condition ends with this incarnation.
                listening.spawn(std::future::pending().map(|()| drop(degraded)));
                return Ok(State { path: None, _listening: listening });
            }
        }
        Ok(State { path: Some(path), _listening: listening })
    }
}

/// Serves clients, and creates the socket again whenever another program has deleted it.
async fn listen_at(path: PathBuf, mut listener: Listener, context: Arc<OnceLock<NodeContext>>) {
    /// Interval at which the path is checked.
    const CHECK_INTERVAL: Duration = Duration::from_secs(2);
    loop {
        let rebound = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let checked = path.clone();
                let is_missing =
                    macula_core::threads::spawn_blocking(move || !checked.exists()).await;
                if is_missing.unwrap_or(false)
                    && let Ok(listener) = Listener::bind(&path)
                {
                    tracing::warn!(path = %path.display(), "created the admin socket again, which another program has deleted");
                    return listener;
                }
            }
        };
        listener = tokio::select! {
            () = listen(&listener, &context) => return,
            rebound = rebound => rebound,
        };
    }
}

/// Serves clients until the future is dropped.
async fn listen(listener: &Listener, context: &Arc<OnceLock<NodeContext>>) {
    let connections = Arc::new(Semaphore::new(CLIENTS_MAX));
    let queue = Arc::new(RequestQueue::new());
    let mut clients = JoinSet::new();
    let mut logged_at = None;

    // The semaphore is never closed.
    while let Ok(permit) = Arc::clone(&connections).acquire_owned().await {
        let client = match listener.accept().await {
            Ok(client) => client,
            // Temporary errors, such as too many open files.
            Err(error) => {
                let now = TokioClock.now();
                if logged_at.is_none_or(|at| now.saturating_duration_since(at) > LOG_INTERVAL) {
                    logged_at = Some(now);
                    tracing::warn!(%error, "admin socket cannot accept a client; retrying");
                }
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        while clients.try_join_next().is_some() {}
        if let Err(reason) = listener.admit(&client) {
            if let Some(context) = context.get() {
                deny(&context.mesh, "admin", &requester(&client), &reason);
            }
            let refusal = encode(RequestFailure::new(ErrorCode::Forbidden, reason).lines());
            // The send buffer has capacity for one line. The node does not wait for a client that
            // does not read it.
            drop(client.try_write(&refusal));
            continue;
        }

        let context = Arc::clone(context);
        let queue = Arc::clone(&queue);
        let serving = async move {
            if let Err(error) = Box::pin(serve(client, &context, permit, &queue)).await {
                tracing::debug!(%error, "connection of an admin client failed");
            }
        };
        clients.spawn(serving.boxed());
    }
}

/// Queue of the requests without a reserve.
struct RequestQueue {
    queued: Semaphore,
    active: Semaphore,
}

impl RequestQueue {
    fn new() -> Self {
        Self { queued: Semaphore::new(QUEUED_MAX), active: Semaphore::new(ACTIVE_MAX) }
    }

    /// Waits until a request may be handled. Returns `None` if the queue stays full.
    async fn acquire_slot(&self) -> Option<[SemaphorePermit<'_>; 2]> {
        let queued = tokio::time::timeout(QUEUE_TIMEOUT, self.queued.acquire()).await.ok()?.ok()?;
        Some([queued, self.active.acquire().await.ok()?])
    }
}

/// Parses the line of a request.
pub(super) fn parse(
    line: &[u8],
) -> Result<(&'static OperationEntry, ParsedRequest, Resumption), RequestFailure> {
    ExactValue::check_text(line).map_err(malformed)?;
    let mut fields: Map<String, Value> = serde_json::from_slice(line).map_err(malformed)?;

    let command = fields.remove("command").unwrap_or_default();
    let command = command.as_str().ok_or_else(|| malformed("missing field `command`"))?;
    let entry = OperationEntry::find(command)
        .ok_or_else(|| malformed(format!("unknown command {:?}", shortened(command))))?;

    // Only a stream has these fields. In any other request they stay, and its parser refuses them.
    let is_stream = entry.event_schema.is_some();
    let mut take =
        |name| if is_stream { fields.remove(name).unwrap_or_default() } else { Value::Null };
    let resumption = Resumption::new(take(LAST_EVENT_ID).as_str(), take(NOTICES) == true);
    let request = (entry.parse)(fields.into()).map_err(malformed)?;
    Ok((entry, request, resumption))
}

fn malformed(reason: impl std::fmt::Display) -> RequestFailure {
    RequestFailure::invalid(format!("invalid request: {reason}"))
}

/// Reads one request, and responds to it.
async fn serve(
    stream: Stream,
    context: &OnceLock<NodeContext>,
    connection_permit: impl Send,
    queue: &RequestQueue,
) -> std::io::Result<()> {
    let client = requester(&stream);
    let (read, mut write) = split(stream);
    let mut read = BufReader::new(read.take(LINE_LEN_MAX));
    let mut line = Vec::new();
    let received = tokio::time::timeout(REQUEST_TIMEOUT, read.read_until(b'\n', &mut line)).await;
    received.map_err(|_elapsed| std::io::Error::other("the client sent no request in time"))??;

    let (entry, request, resumption) = match parse(&line) {
        Ok(parsed) => parsed,
        Err(_) if read.get_ref().limit() == 0 && !line.ends_with(b"\n") => {
            let reason = format!("the request has more than {LINE_LEN_MAX} bytes");
            return fail(&mut write, RequestFailure::invalid(reason)).await;
        }
        Err(failure) => return fail(&mut write, failure).await,
    };

    let needs_slot = !entry.has_reserve && matches!(request, ParsedRequest::Single(_));
    let slot = if needs_slot { queue.acquire_slot().await } else { None };
    if needs_slot && slot.is_none() {
        if let Some(node) = context.get() {
            node.limits.count_refusal("requests");
        }
        return fail(&mut write, too_many_requests(QUEUED_MAX)).await;
    }
    let Some(node) = context.get() else {
        return fail(&mut write, RequestFailure::unavailable("the node is not up yet")).await;
    };

    // A request names the length of the bytes that follow it.
    read.get_mut().set_limit(u64::MAX);
    let mut call =
        AdminCall { node, entry, client, grant: &Grant::All, upload: None, download: None };
    match request {
        ParsedRequest::Single(request) => {
            call.upload = Some(Box::new(read));
            match request.respond(&mut call).await {
                Ok(response) => respond(&mut write, response.json).await?,
                Err(failure) => return fail(&mut write, failure).await,
            }
            match call.download {
                Some(download) => download.send(&mut write).await,
                None => Ok(()),
            }
        }
        ParsedRequest::Stream(request) => {
            // A stream can last for days, so it counts against the limit of streams and not that of clients.
            drop(connection_permit);
            let opening = async {
                let permit = node.limits.socket_stream(entry.has_reserve)?;
                request.follow(&mut call, resumption, permit).await
            };
            match opening.await {
                Ok((first, events)) => follow(read, write, first, events).await,
                Err(failure) => fail(&mut write, failure).await,
            }
        }
    }
}

/// Sends events until the client disconnects or the node ends. A slow client slows down its own
/// stream only.
async fn follow(
    mut read: impl AsyncRead + Unpin,
    mut write: WriteHalf,
    first: Value,
    mut events: EventStream,
) -> std::io::Result<()> {
    respond(&mut write, first).await?;
    let mut rest = [0];
    loop {
        tokio::select! {
            event = events.next() => match event {
                None => return Ok(()),
                Some(Ok(event)) => respond(&mut write, event).await?,
                Some(Err(failure)) => return fail(&mut write, failure).await,
            },
            // The client sends nothing more, so a read returns only when it disconnects.
            _gone = read.read(&mut rest) => return Ok(()),
        }
    }
}

async fn respond(write: &mut WriteHalf, json: Value) -> std::io::Result<()> {
    write.write_all(&encode(vec![SocketResponse::Ok(json)])).await
}

async fn fail(write: &mut WriteHalf, failure: RequestFailure) -> std::io::Result<()> {
    write.write_all(&encode(failure.lines())).await
}

fn encode(lines: Vec<SocketResponse>) -> Vec<u8> {
    let mut bytes = Vec::new();
    for line in lines {
        // JSON values and texts can always be written.
        drop(serde_json::to_writer(&mut bytes, &line));
        bytes.push(b'\n');
    }
    bytes
}

#[cfg(test)]
mod tests;
