//! The hook that turns a token into a user.

use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::BoxFuture;
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::{Error, ErrorCode, Result, User};

use crate::error::{ClientFailure, ClientResult, isolate_future};
use crate::metrics::AUTHENTICATIONS;

/// Time limit of the hook. Clients give up a connection after 5 s.
const HOOK_TIMEOUT: Duration = Duration::from_secs(4);

/// Hook that turns a token into a user. Any `async fn(String) -> Result<Option<User>>` is one.
///
/// The gateway calls it for each HTTP request and each socket, and again before the user's [expiry](User::with_expiry).
pub trait Authenticator: Send + Sync + 'static {
    /// Returns the user of a token, or `None` to refuse it. The time limit is 4 s.
    ///
    /// # Errors
    ///
    /// Any error if the token cannot be checked now. A new client gets `unavailable`, and an open socket keeps its user until the expiry.
    fn authenticate(&self, token: String) -> BoxFuture<'_, Result<Option<User>>>;
}

impl<F, R> Authenticator for F
where
    F: Fn(String) -> R + Send + Sync + 'static,
    R: Future<Output = Result<Option<User>>> + Send + 'static,
{
    fn authenticate(&self, token: String) -> BoxFuture<'_, Result<Option<User>>> {
        Box::pin(self(token))
    }
}

/// Authenticator of a gateway, with its time limit and its metric.
pub(crate) struct MeteredAuthenticator {
    hook: Box<dyn Authenticator>,
    accepted: metrics::Counter,
}

impl MeteredAuthenticator {
    pub(crate) fn new(hook: Box<dyn Authenticator>) -> Self {
        Self { hook, accepted: metrics::counter!(AUTHENTICATIONS, "code" => "ok") }
    }

    /// Returns the user of a token, and the time that the token has left.
    pub(crate) async fn authenticate(&self, token: String) -> ClientResult<(User, Duration)> {
        let ask = isolate_future(async {
            Ok(tokio::time::timeout(HOOK_TIMEOUT, self.hook.authenticate(token)).await)
        });
        let answer = match ask.await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_elapsed)) => Err(Error::other("the authenticator has not answered within 4 s")),
            Err(_) => Err(Error::other("the authenticator has panicked")),
        };

        let failure = match answer {
            Ok(Some(user)) if let Some(left) = time_left(&user) => {
                self.accepted.increment(1);
                return Ok((user, left));
            }
            Ok(_) => invalid_token(),
            Err(cause) => {
                ClientFailure::new(ErrorCode::Unavailable, "the token cannot be checked now")
                    .logged(&cause)
            }
        };
        metrics::counter!(AUTHENTICATIONS, "code" => failure.code.to_string()).increment(1);
        Err(failure)
    }
}

pub(crate) fn invalid_token() -> ClientFailure {
    ClientFailure::new(ErrorCode::Unauthenticated, "the token is invalid or has expired")
}

/// Returns the time until the expiry of a user; `None` after it.
pub(crate) fn time_left(user: &User) -> Option<Duration> {
    let Some(expiry) = user.expires_at() else { return Some(Duration::MAX) };
    expiry.duration_since(UNIX_EPOCH + TokioClock.since_epoch()).ok()
}
