//! Client of the admin socket.

use std::io::{BufRead as _, BufReader, ErrorKind, Read as _, Take, Write as _};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;

use super::request::{ExtendedRequest, Request, Response};
use super::short::Short;

/// Maximum length of a response, in bytes: all that a transaction found, in hexadecimal.
const ANSWER_LEN_MAX: u64 = 16 << 20;

/// Time limit of a client for a response: longer than any command takes.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);

/// The same for the status of a node, which responds at once unless its process hangs.
const STATUS_WITHIN: Duration = Duration::from_secs(5);

/// The same for requests whose time grows with the number of keys.
const LONG_WITHIN: Duration = Duration::from_secs(3_600);

/// Error of a request to a running node.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// No process listens at the socket.
    #[error("{}: no node listens on this socket ({source}): start the node", path.display())]
    NotThere {
        /// The socket.
        path: PathBuf,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// The node is another user's.
    #[error("{}: the node belongs to another user: run the command as that user, or as root", path.display())]
    NotYours {
        /// The socket.
        path: PathBuf,
    },
    /// No response in time. The node may carry out the request all the same.
    #[error(
        "{}: no response from the node within {}; the request may still take effect", path.display(),
        humantime::format_duration(ANSWER_WITHIN)
    )]
    TimedOut {
        /// The socket.
        path: PathBuf,
    },
    /// No response in time to a request for many keys. The node may carry out the request all the same.
    #[error(
        "{}: no response from the node within {}; the request may still take effect", path.display(),
        humantime::format_duration(LONG_WITHIN)
    )]
    Unfinished {
        /// The socket.
        path: PathBuf,
    },
    /// The process of the node runs, but does not respond.
    #[error(
        "{}: the node does not respond within {}: its process hangs or is stopped", path.display(),
        humantime::format_duration(STATUS_WITHIN)
    )]
    Hangs {
        /// The socket.
        path: PathBuf,
    },
    /// The talk was cut off.
    #[error("{}: lost the connection to the node: {source}", path.display())]
    CutOff {
        /// The socket.
        path: PathBuf,
        /// Error of the operating system.
        source: std::io::Error,
    },
    /// The node has ended, or has closed the connection.
    #[error("{}: the node closed the connection: check that the node is still running", path.display())]
    Ended {
        /// The socket.
        path: PathBuf,
    },
    /// The response is invalid.
    #[error("{}: invalid response from the node: {why}", path.display())]
    NoAnswer {
        /// The socket.
        path: PathBuf,
        /// Reason in words.
        why: String,
    },
    /// The node refused the request, or the request failed.
    #[error("{0}")]
    Refused(String),
    /// The request is invalid. Nothing was done.
    #[error("{0}")]
    Wrong(String),
}

/// Sends a request to the node at a socket, and waits for its response for at most a minute,
/// or a few seconds for the status.
///
/// # Errors
///
/// [`Error`].
pub fn ask(path: &Path, request: &Request) -> Result<Value, Error> {
    let within = if matches!(request, Request::Status {}) { STATUS_WITHIN } else { ANSWER_WITHIN };
    SocketClient::begin(path, request, &[], within).map(|(answer, _asking)| answer)
}

/// Sends a request, and reads the response and the events that follow it. `each` gets the response
/// first, and returns false to stop.
///
/// # Errors
///
/// [`Error`], also when the node ends.
pub fn follow(
    path: &Path,
    request: &Request,
    each: impl FnMut(Value) -> bool,
) -> Result<(), Error> {
    follow_any(path, request, each)
}

impl ExtendedRequest {
    /// As [`ask`]. `upload` has the bytes that follow the request, if any. Returns the response, and the bytes that
    /// follow it.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub fn exchange(&self, path: &Path, upload: &[u8]) -> Result<(Value, Vec<u8>), Error> {
        let (answer, mut asking) = SocketClient::begin(path, self, upload, LONG_WITHIN)?;
        let mut download = Vec::new();
        if let Self::KvBackup {} = self {
            let len = answer.get("len").and_then(Value::as_u64).unwrap_or_default();
            asking.read.get_mut().set_limit(len);
            asking.read.read_to_end(&mut download).map_err(|source| asking.cut_off(source))?;
            if u64::try_from(download.len()) != Ok(len) {
                return Err(Error::Ended { path: path.to_owned() });
            }
        }
        Ok((answer, download))
    }

    /// As [`follow`].
    ///
    /// # Errors
    ///
    /// [`Error`], also when the node ends.
    pub fn follow(&self, path: &Path, each: impl FnMut(Value) -> bool) -> Result<(), Error> {
        follow_any(path, self, each)
    }
}

fn follow_any(
    path: &Path,
    request: &impl Serialize,
    mut each: impl FnMut(Value) -> bool,
) -> Result<(), Error> {
    let (mut told, mut asking) = SocketClient::begin(path, request, &[], ANSWER_WITHIN)?;
    asking
        .read
        .get_ref()
        .get_ref()
        .set_read_timeout(None)
        .map_err(|source| asking.cut_off(source))?;
    while each(told) {
        told = asking.next()?;
    }
    Ok(())
}

/// A talk with a node.
struct SocketClient<'a> {
    path: &'a Path,
    read: BufReader<Take<UnixStream>>,
    /// Time limit for the response.
    within: Duration,
}

impl<'a> SocketClient<'a> {
    /// Sends the request and the bytes that follow it, and waits for the response.
    fn begin(
        path: &'a Path,
        request: &impl Serialize,
        upload: &[u8],
        within: Duration,
    ) -> Result<(Value, Self), Error> {
        let not_there = |source| Error::NotThere { path: path.to_owned(), source };
        let stream = Short::of(path).and_then(|short| UnixStream::connect(short.path()));
        let stream = stream.map_err(|source| match source.kind() {
            ErrorKind::PermissionDenied => Error::NotYours { path: path.to_owned() },
            _ => not_there(source),
        })?;
        let read = BufReader::new(stream.take(ANSWER_LEN_MAX));
        let mut asking = Self { path, read, within };
        let line = serde_json::to_string(request);
        let line = line.map_err(|error| asking.no_answer(error.to_string()))?;
        let stream = asking.read.get_mut().get_mut();
        let said = stream
            .set_read_timeout(Some(within))
            .and_then(|()| stream.set_write_timeout(Some(within)))
            .and_then(|()| stream.write_all(format!("{line}\n").as_bytes()));
        said.map_err(|source| asking.cut_off(source))?;
        // A node that refuses the request does not read these bytes. Its response has the reason.
        drop(asking.read.get_mut().get_mut().write_all(upload));
        Ok((asking.next()?, asking))
    }

    fn next(&mut self) -> Result<Value, Error> {
        self.read.get_mut().set_limit(ANSWER_LEN_MAX);
        let mut answer = String::new();
        self.read.read_line(&mut answer).map_err(|source| self.cut_off(source))?;
        if !answer.ends_with('\n')
            && answer.len() < usize::try_from(ANSWER_LEN_MAX).unwrap_or(usize::MAX)
        {
            return Err(Error::Ended { path: self.path.to_owned() });
        }
        match serde_json::from_str(&answer).map_err(|error| self.no_answer(error.to_string()))? {
            Response::Ok(value) => Ok(value),
            Response::Error(why) => Err(Error::Refused(why)),
            Response::Wrong(why) => Err(Error::Wrong(why)),
        }
    }

    fn cut_off(&self, source: std::io::Error) -> Error {
        let path = self.path.to_owned();
        match source.kind() {
            ErrorKind::WouldBlock | ErrorKind::TimedOut => match self.within {
                STATUS_WITHIN => Error::Hangs { path },
                LONG_WITHIN => Error::Unfinished { path },
                _ => Error::TimedOut { path },
            },
            _ => Error::CutOff { path, source },
        }
    }

    fn no_answer(&self, why: String) -> Error {
        Error::NoAnswer { path: self.path.to_owned(), why }
    }
}
