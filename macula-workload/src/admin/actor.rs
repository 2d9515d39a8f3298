//! The supervised actor that listens at the socket.

use std::os::unix::fs::{FileTypeExt as _, MetadataExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::file::remove_temporary_files;
use macula_core::path::InvalidId;
use macula_core::supervision::Worker;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::io::Take;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;

use super::context::NodeContext;
use super::handlers::{answer, deny, transfer_backup};
use super::limits::has_reserve;
use super::request::{AdminRequest, LINE_LEN_MAX, Response};
use super::short::Short;
use super::streams::EventStream;

/// Maximum number of concurrent clients. Further ones wait.
const CLIENTS_MAX: usize = 256;

/// Maximum number of requests that are handled concurrently. A client that has sent no request yet
/// does not count.
const ANSWERED_MAX: usize = 16;

/// Maximum number of requests that are handled or wait for that. The other clients are a reserve for operators.
const QUEUED_MAX: usize = CLIENTS_MAX / 4 * 3;

/// Time after which a request beyond [`QUEUED_MAX`] is refused.
const QUEUE_WITHIN: Duration = Duration::from_secs(1);

/// Delay after a failed accept.
const ACCEPT_AGAIN: Duration = Duration::from_millis(200);

/// Minimum time between two log lines about failed accepts.
const TELL_EVERY: Duration = Duration::from_secs(60);

/// The user that may do everything.
const ROOT: u32 = 0;

/// Time limit for a client to send its request.
const ASK_WITHIN: Duration = Duration::from_secs(10);

/// The socket is closed, by whatever.
#[derive(Debug)]
pub(crate) struct AdminSocketClosed(String);

/// The actor.
#[derive(Debug)]
pub(crate) struct AdminSocket;

/// Path of the socket, and the node that it gives access to, which is set once the node has been
/// built.
#[derive(Debug, Clone)]
pub(crate) struct AdminSocketParts {
    pub(crate) path: PathBuf,
    pub(crate) about: Arc<OnceLock<NodeContext>>,
}

/// The worker.
///
/// # Errors
///
/// Never: its id is one.
pub(crate) fn worker(
    path: PathBuf,
    about: Arc<OnceLock<NodeContext>>,
) -> Result<Worker<AdminSocket>, InvalidId> {
    Worker::new("admin", move || {
        (AdminSocket, AdminSocketParts { path: path.clone(), about: Arc::clone(&about) })
    })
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

impl Actor for AdminSocket {
    type Msg = AdminSocketClosed;
    type State = State;
    type Arguments = AdminSocketParts;

    async fn pre_start(
        &self,
        myself: ActorRef<AdminSocketClosed>,
        AdminSocketParts { path, about }: AdminSocketParts,
    ) -> Result<State, ActorProcessingErr> {
        let mut listening = JoinSet::new();
        match bound(&path) {
            Ok((listener, owner)) => {
                listening.spawn(async move {
                    let why = listen(&listener, owner, &about).await;
                    drop(myself.cast(AdminSocketClosed(why.to_owned())));
                });
            }
            // A node is useful without it.
            Err(error) => {
                tracing::warn!(
                    path = %path.display(), %error,
                    "no admin socket, so commands cannot reach this node: set admin.socket to a path in a folder that the node may write to"
                );
                return Ok(State { path: None, _listening: listening });
            }
        }
        Ok(State { path: Some(path), _listening: listening })
    }

    async fn handle(
        &self,
        _myself: ActorRef<AdminSocketClosed>,
        AdminSocketClosed(why): AdminSocketClosed,
        _state: &mut State,
    ) -> Result<(), ActorProcessingErr> {
        Err(format!("the admin socket closed: {why}").into())
    }
}

/// Binds a socket that only its owner may open, and returns it with the owner's user id. A socket
/// that an ended process has left behind is replaced. The socket gets its name only after its mode
/// is set.
///
/// # Errors
///
/// If another file has that name, or a process listens there. Neither is changed.
fn bound(path: &Path) -> std::io::Result<(UnixListener, u32)> {
    let short = Short::of(path)?;
    let path = short.path();
    match std::fs::symlink_metadata(path) {
        Ok(there) if !there.file_type().is_socket() => {
            return Err(std::io::Error::other("the path exists and is not a socket"));
        }
        Ok(_) if std::os::unix::net::UnixStream::connect(path).is_ok() => {
            return Err(std::io::Error::other("another process listens on this socket"));
        }
        Ok(_) => {}
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(error),
    }
    // The process id may be that of the killed process: in a container it is always 1.
    remove_temporary_files(path);
    let mut beside = path.as_os_str().to_owned();
    beside.push(format!(".{}.new", std::process::id()));
    let beside = PathBuf::from(beside);
    let listener = UnixListener::bind(&beside)?;
    let named = std::fs::set_permissions(&beside, std::fs::Permissions::from_mode(0o600))
        .and_then(|()| std::fs::rename(&beside, path))
        .and_then(|()| std::fs::metadata(path));
    if named.is_err() {
        drop(std::fs::remove_file(&beside));
    }
    named.map(|metadata| (listener, metadata.uid()))
}

/// Serves clients until the semaphore of the connections is closed, and returns the reason.
async fn listen(
    listener: &UnixListener,
    owner: u32,
    about: &Arc<OnceLock<NodeContext>>,
) -> &'static str {
    let seats = Arc::new(Semaphore::new(CLIENTS_MAX));
    let turns = Arc::new(RequestQueue::new());
    let mut clients = JoinSet::new();
    let mut told_at = None;
    loop {
        let Ok(seat) = Arc::clone(&seats).acquire_owned().await else {
            return "the connection semaphore is closed";
        };
        let client = match listener.accept().await {
            Ok((client, _address)) => client,
            // The process has too many files open, for instance. That passes.
            Err(error) => {
                let now = TokioClock.now();
                if told_at.is_none_or(|at| now.saturating_duration_since(at) > TELL_EVERY) {
                    told_at = Some(now);
                    tracing::warn!(%error, "admin socket cannot accept a client; retrying");
                }
                tokio::time::sleep(ACCEPT_AGAIN).await;
                continue;
            }
        };
        while clients.try_join_next().is_some() {}
        // A client of another user may have connected before the mode was set.
        let user = client.peer_cred().ok().map(|peer| peer.uid());
        if ![Some(owner), Some(ROOT)].contains(&user) {
            tracing::warn!(?user, "refused a client of another user at the admin socket");
            let why =
                format!("only the node's own user (uid {owner}) and root may use this socket");
            if let Some(about) = about.get() {
                deny(&about.mesh, "admin", &requester(&client), &why);
            }
            let refusal = serde_json::to_vec(&Response::Error(why)).unwrap_or_default();
            // The send buffer has capacity for one line. The node does not wait for a client that
            // does not read it.
            drop(client.try_write(&[refusal.as_slice(), b"\n"].concat()));
            continue;
        }
        let (about, turns) = (Arc::clone(about), Arc::clone(&turns));
        clients.spawn(async move {
            if let Err(error) = Box::pin(serve(client, &about, seat, &turns)).await {
                tracing::debug!(%error, "connection of an admin client failed");
            }
        });
    }
}

/// Describes a client for the audit.
fn requester(client: &UnixStream) -> String {
    let user = client.peer_cred().map(|user| (user.uid(), user.pid().unwrap_or_default()));
    user.map_or_else(
        |_unknown| "a user at the admin socket".to_owned(),
        |(uid, pid)| format!("uid {uid}, process {pid}, at the admin socket"),
    )
}

/// Queue of the requests without a reserve.
struct RequestQueue {
    queued: Semaphore,
    answered: Semaphore,
}

impl RequestQueue {
    fn new() -> Self {
        Self { queued: Semaphore::new(QUEUED_MAX), answered: Semaphore::new(ANSWERED_MAX) }
    }

    /// Waits for the turn of a request. Returns `None` if the queue stays full.
    async fn turn(&self) -> Option<[SemaphorePermit<'_>; 2]> {
        let queued = tokio::time::timeout(QUEUE_WITHIN, self.queued.acquire()).await.ok()?.ok()?;
        Some([queued, self.answered.acquire().await.ok()?])
    }
}

/// Name of a request's command.
#[derive(Default, serde::Deserialize)]
struct CommandName {
    command: String,
    /// Request that this one wraps, whose command counts.
    request: Option<Box<Self>>,
}

async fn serve(
    client: UnixStream,
    about: &OnceLock<NodeContext>,
    seat: impl Send,
    turns: &RequestQueue,
) -> std::io::Result<()> {
    let by = requester(&client);
    let (read, mut write) = client.into_split();
    let mut line = Vec::new();
    let mut read = BufReader::new(read.take(LINE_LEN_MAX));
    let asked = tokio::time::timeout(ASK_WITHIN, read.read_until(b'\n', &mut line)).await;
    let len =
        asked.map_err(|_elapsed| std::io::Error::other("the client sent no request in time"))??;
    let is_cut = !line.ends_with(b"\n") && u64::try_from(len).unwrap_or(u64::MAX) >= LINE_LEN_MAX;
    let CommandName { command, request } = serde_json::from_slice(&line).unwrap_or_default();
    let command = request.map_or(command, |wrapped| wrapped.command);
    if let (Ok(request), Some(about)) = (AdminRequest::parse(&line), about.get())
        && request.is_followed()
    {
        drop(seat);
        return Box::pin(follow((read, write), about, &command, request)).await;
    }
    let turn = if has_reserve(&command) { None } else { Some(turns.turn().await) };
    if let Some(None) = turn {
        about.get().inspect(|about| about.limits.count_refusal("requests"));
        let why = format!("too many concurrent requests (at most {QUEUED_MAX}): try again later");
        return say(&mut write, &Response::Error(why)).await;
    }
    let response = match (AdminRequest::parse(&line), about.get()) {
        (Err(_), _) if is_cut => {
            Response::Wrong(format!("the request has more than {LINE_LEN_MAX} bytes"))
        }
        (Err(error), _) => Response::Wrong(format!("invalid request: {error}")),
        (Ok(_), None) => Response::Error("the node is not up yet".to_owned()),
        (Ok(request), Some(about)) if request.has_backup() => {
            // The request names the length of the bytes that follow it.
            read.get_mut().set_limit(u64::MAX);
            return Box::pin(transfer_backup(about, &by, request, read, write)).await;
        }
        (Ok(request), Some(about)) => match answer(about, &by, request).await {
            Ok(value) => Response::Ok(value),
            Err(declined) => declined.into(),
        },
    };
    say(&mut write, &response).await
}

async fn say(write: &mut OwnedWriteHalf, response: &Response) -> std::io::Result<()> {
    let mut line = serde_json::to_vec(response)?;
    line.push(b'\n');
    write.write_all(&line).await
}

/// Sends events until the client disconnects or the node ends. A slow client slows down its own
/// stream only.
async fn follow(
    (mut read, mut write): (BufReader<Take<OwnedReadHalf>>, OwnedWriteHalf),
    about: &NodeContext,
    command: &str,
    request: AdminRequest,
) -> std::io::Result<()> {
    let opened =
        async { EventStream::open(about, request, about.limits.socket_stream(command)?).await };
    let (answer, mut events) = match opened.await {
        Ok(opened) => opened,
        Err(declined) => return say(&mut write, &declined.into()).await,
    };
    say(&mut write, &Response::Ok(answer)).await?;
    let mut rest = [0];
    loop {
        tokio::select! {
            event = events.next() => match event {
                None => return Ok(()),
                Some(Ok(event)) => say(&mut write, &Response::Ok(event)).await?,
                Some(Err(declined)) => return say(&mut write, &declined.into()).await,
            },
            // The client sends nothing more, so a read returns only when it disconnects.
            _gone = read.read(&mut rest) => return Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
