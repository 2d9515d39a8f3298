//! The admin socket as a named pipe.
//!
//! All users share the names of pipes, so another user could take a known name first. The name is therefore random, and
//! a private file at the socket's path contains it. The name only counts while the node has that file open for writing.

use std::cell::Cell;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::windows::fs::OpenOptionsExt as _;
use std::path::Path;
use std::sync::mpsc::sync_channel;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use macula_core::os::{PRIVATE_MODE, create_file, restrict_pipe};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf};
pub(crate) use tokio::net::windows::named_pipe::NamedPipeServer as Stream;
use tokio::net::windows::named_pipe::{ClientOptions, NamedPipeClient, ServerOptions};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::Mutex;

pub(crate) use self::{BlockingPipe as BlockingStream, OwnerPipe as Listener};

/// Beginning of a pipe's name. Hexadecimal digits follow.
const PREFIX: &str = r"\\.\pipe\macula-";

/// Maximum length of a pipe's name, in bytes.
const NAME_LEN_MAX: u64 = 256;

/// Maximum number of bytes in one read or write of a client.
const CHUNK_LEN_MAX: usize = 64 << 10;

/// Time for which a client waits until the node accepts it, and the interval of its attempts.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(5);

/// `FILE_SHARE_READ | FILE_SHARE_DELETE`.
const SHARE_ALL_BUT_WRITE: u32 = 1 | 4;

const ERROR_SHARING_VIOLATION: i32 = 32;
const ERROR_PIPE_BUSY: i32 = 231;

pub(crate) type WriteHalf = tokio::io::WriteHalf<Stream>;

/// Listening pipe that only its owner, the administrators and the system may open.
#[derive(Debug)]
pub(crate) struct OwnerPipe {
    /// File with the name, which is closed before the name becomes free.
    _file: File,
    name: String,
    /// Instance of the pipe for the next client.
    next: Mutex<Stream>,
}

impl OwnerPipe {
    /// Creates a pipe, and the file with its name. The file of an ended process is replaced.
    ///
    /// # Errors
    ///
    /// If another file has that path, or a process listens there. Neither is changed.
    pub(crate) fn bind(path: &Path) -> io::Result<Self> {
        match read_name(path) {
            Ok(_) if has_writer(path) => {
                return Err(io::Error::other("another process listens on this socket"));
            }
            Ok(_stale) => std::fs::remove_file(path)?,
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }

        let name = format!("{PREFIX}{:016x}", getrandom::u64().map_err(io::Error::other)?);
        // Until the restriction, other users cannot write to the pipe. Later instances share the restriction.
        let mut first =
            ServerOptions::new().first_pipe_instance(true).write_dac(true).create(&name)?;
        restrict_pipe(&mut first)?;

        let mut file =
            create_file(File::options().write(true).create_new(true), path, PRIVATE_MODE)?;
        file.write_all(name.as_bytes())?;
        file.sync_data()?;
        Ok(Self { _file: file, name, next: Mutex::new(first) })
    }

    pub(crate) async fn accept(&self) -> io::Result<Stream> {
        let mut next = self.next.lock().await;
        let connected = next.connect().await;
        let client = std::mem::replace(&mut *next, ServerOptions::new().create(&self.name)?);
        connected.map(|()| client)
    }

    /// Admits a client: the system has checked it against the pipe's access control list.
    pub(crate) const fn admit(&self, _client: &Stream) -> Result<(), String> {
        Ok(())
    }
}

/// Describes a client for the audit.
pub(crate) fn requester(_client: &Stream) -> String {
    "the node's user or an administrator at the admin socket".to_owned()
}

pub(crate) fn split(stream: Stream) -> (ReadHalf<Stream>, WriteHalf) {
    tokio::io::split(stream)
}

pub(crate) fn connect(path: &Path) -> io::Result<BlockingPipe> {
    let name = read_name(path)?;
    if !has_writer(path) {
        return Err(ErrorKind::ConnectionRefused.into());
    }

    let pipe = block_on(Some(CONNECT_TIMEOUT), async move {
        loop {
            match ClientOptions::new().open(&name) {
                Err(error) if error.raw_os_error() == Some(ERROR_PIPE_BUSY) => {
                    tokio::time::sleep(CONNECT_RETRY_DELAY).await;
                }
                opened => return opened,
            }
        }
    })?;
    Ok(BlockingPipe {
        pipe: Arc::new(Mutex::new(pipe)),
        read_timeout: Cell::new(None),
        write_timeout: Cell::new(None),
    })
}

/// Client's end of a pipe, with the timeouts that a synchronous pipe lacks.
pub(crate) struct BlockingPipe {
    pipe: Arc<Mutex<NamedPipeClient>>,
    read_timeout: Cell<Option<Duration>>,
    write_timeout: Cell<Option<Duration>>,
}

impl BlockingPipe {
    pub(crate) fn set_read_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.read_timeout.set(timeout);
        Ok(())
    }

    pub(crate) fn set_write_timeout(&self, timeout: Option<Duration>) -> io::Result<()> {
        self.write_timeout.set(timeout);
        Ok(())
    }
}

impl Read for BlockingPipe {
    fn read(&mut self, mut buffer: &mut [u8]) -> io::Result<usize> {
        let pipe = Arc::clone(&self.pipe);
        let mut chunk = vec![0; buffer.len().min(CHUNK_LEN_MAX)];
        let chunk = block_on(self.read_timeout.get(), async move {
            let len = pipe.lock().await.read(&mut chunk).await?;
            chunk.truncate(len);
            Ok(chunk)
        })?;
        buffer.write(&chunk)
    }
}

impl Write for BlockingPipe {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let pipe = Arc::clone(&self.pipe);
        let chunk = bytes.get(..CHUNK_LEN_MAX).unwrap_or(bytes).to_vec();
        block_on(self.write_timeout.get(), async move { pipe.lock().await.write(&chunk).await })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Runs an operation on another thread, because the caller's thread may belong to a runtime.
fn block_on<T: Send + 'static>(
    timeout: Option<Duration>,
    operation: impl Future<Output = io::Result<T>> + Send + 'static,
) -> io::Result<T> {
    static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
        Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("admin-client")
            .enable_all()
            .build()
    });

    let (done, result) = sync_channel(1);
    RUNTIME.as_ref().map_err(io::Error::other)?.spawn(async move {
        drop(done.send(tokio::time::timeout(timeout.unwrap_or(Duration::MAX), operation).await));
    });
    result.recv().map_err(io::Error::other)??
}

/// Reads the name of a pipe. The name is empty if a process was killed before it wrote one.
fn read_name(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(path)?.take(NAME_LEN_MAX).read_to_end(&mut bytes)?;
    let is_number = |digits: &str| digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    let is_name =
        |name: &String| name.is_empty() || name.strip_prefix(PREFIX).is_some_and(is_number);
    let name = String::from_utf8(bytes).ok().filter(is_name);
    name.ok_or_else(|| io::Error::other("the path exists and is not a socket"))
}

/// Returns true if a process has a file open for writing.
fn has_writer(path: &Path) -> bool {
    let opened = File::options().read(true).share_mode(SHARE_ALL_BUT_WRITE).open(path);
    opened.is_err_and(|error| error.raw_os_error() == Some(ERROR_SHARING_VIOLATION))
}
