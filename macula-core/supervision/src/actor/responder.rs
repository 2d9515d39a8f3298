//! The way of a reply to its caller, on this node or on another.

use std::any::Any;
use std::fmt::Debug;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::oneshot;

use crate::clock::{Clock as _, TokioClock};
use crate::worker::ActorCallError;

/// Means to reply to a request after its method has returned.
///
/// Give the method a parameter of this type in place of a return value. Its callers see no difference:
///
/// ```
/// use macula_supervision::actor;
/// use macula_supervision::actor::Responder;
///
/// #[derive(Default)]
/// struct Auction {
///     bidders: Vec<Responder<String>>,
/// }
///
/// #[actor]
/// impl Auction {
///     /// `auction.winner().await` gives a `String`.
///     async fn winner(&mut self, bidder: Responder<String>) {
///         self.bidders.retain(|bidder| !bidder.is_cancelled());
///         self.bidders.push(bidder);
///     }
///
///     async fn close(&mut self, winner: String) {
///         for bidder in self.bidders.drain(..) {
///             bidder.send(winner.clone());
///         }
///     }
/// }
/// ```
///
/// If the responder is dropped, the caller gets [`ActorCallError::NoReply`].
#[doc(alias("noreply", "ReplyTo", "RpcReplyPort"))]
pub struct Responder<T>(Option<Box<dyn ReplyChannel<T>>>);

impl<T> Responder<T> {
    /// Sends the reply. The caller may have gone, which is no error.
    pub fn send(mut self, reply: T) {
        if let Some(channel) = self.0.take() {
            channel.send(reply);
        }
    }

    /// Returns true if no caller waits: it has given up, or the request was a cast.
    #[must_use]
    pub fn is_cancelled(&self) -> bool {
        self.0.as_ref().is_none_or(|channel| channel.is_abandoned())
    }

    /// Returns the responder of a request without a caller.
    pub(super) const fn none() -> Self {
        Self(None)
    }

    pub(super) fn new(channel: impl ReplyChannel<T> + 'static) -> Self {
        Self(Some(Box::new(channel)))
    }
}

impl<T: Send + 'static> Responder<T> {
    /// Returns the responder for a caller in this process, and the receiver of the outcome.
    pub(super) fn local(time: CallTime) -> (Self, oneshot::Receiver<Result<T, ActorCallError>>) {
        let (sender, outcome) = oneshot::channel();
        (Self::new(LocalReplyChannel { sender, time }), outcome)
    }
}

impl<T: 'static> Responder<T> {
    /// Returns the same responder, and a means to see whether its caller still waits. A cast has none.
    pub(super) fn watched(mut self) -> (Self, Option<OwedReply>) {
        let Some(channel) = self.0.take() else { return (self, None) };
        let token = Arc::new(());
        let owed =
            OwedReply { responder: Arc::downgrade(&token), deadline: channel.time().deadline };
        (Self::new(WatchedChannel { channel, _token: token }), Some(owed))
    }
}

/// Reply that is to be sent after its method has returned.
pub(super) struct OwedReply {
    responder: Weak<()>,
    deadline: Instant,
}

impl OwedReply {
    /// Returns true until the responder is used or dropped, or the call has timed out.
    pub(super) fn is_awaited(&self) -> bool {
        self.responder.strong_count() > 0 && TokioClock.now() < self.deadline
    }
}

/// Channel whose end an [`OwedReply`] can see.
struct WatchedChannel<T> {
    channel: Box<dyn ReplyChannel<T>>,
    _token: Arc<()>,
}

impl<T> ReplyChannel<T> for WatchedChannel<T> {
    fn send(self: Box<Self>, reply: T) {
        self.channel.send(reply);
    }

    fn fail(self: Box<Self>, error: ActorCallError) {
        self.channel.fail(error);
    }

    fn is_abandoned(&self) -> bool {
        self.channel.is_abandoned()
    }

    fn time(&self) -> CallTime {
        self.channel.time()
    }
}

impl<T> Drop for Responder<T> {
    fn drop(&mut self) {
        let error =
            if std::thread::panicking() { ActorCallError::Failed } else { ActorCallError::NoReply };
        self.fail(error);
    }
}

impl<T> Debug for Responder<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Responder").field("is_cancelled", &self.is_cancelled()).finish()
    }
}

/// Time for which a caller waits.
#[derive(Debug, Clone, Copy)]
pub struct CallTime {
    /// Time limit of the whole call.
    pub timeout: Duration,
    /// End of that limit.
    pub deadline: Instant,
}

/// Information about a call from another node. The crate of those calls has its type.
pub type RemoteCallInfo = Box<dyn Any + Send + Sync>;

/// Connection to one waiting caller.
pub trait ReplyChannel<T>: Send + Sync {
    /// Ends the call with its reply.
    fn send(self: Box<Self>, reply: T);

    /// Ends the call with an error.
    fn fail(self: Box<Self>, error: ActorCallError);

    /// Returns true if the caller has given up.
    fn is_abandoned(&self) -> bool;

    /// Returns the time for which the caller waits.
    fn time(&self) -> CallTime;

    /// Returns the information for the handler, if the call has come through the mesh.
    fn remote_info(&self) -> Option<RemoteCallInfo> {
        None
    }
}

/// [`Responder`] without the type of its reply.
pub trait AnyResponder {
    /// Returns the time for which the caller waits, or `None` for a request without a caller.
    fn time(&self) -> Option<CallTime>;

    /// Returns true if the request had a caller, which has given up.
    fn is_abandoned(&self) -> bool;

    /// Returns the information for the handler, if the call has come through the mesh.
    fn remote_info(&self) -> Option<RemoteCallInfo>;

    /// Ends the call with an error, unless it has ended.
    fn fail(&mut self, error: ActorCallError);
}

impl<T> AnyResponder for Responder<T> {
    fn time(&self) -> Option<CallTime> {
        self.0.as_ref().map(|channel| channel.time())
    }

    fn is_abandoned(&self) -> bool {
        self.0.as_ref().is_some_and(|channel| channel.is_abandoned())
    }

    fn remote_info(&self) -> Option<RemoteCallInfo> {
        self.0.as_ref()?.remote_info()
    }

    fn fail(&mut self, error: ActorCallError) {
        if let Some(channel) = self.0.take() {
            channel.fail(error);
        }
    }
}

struct LocalReplyChannel<T> {
    sender: oneshot::Sender<Result<T, ActorCallError>>,
    time: CallTime,
}

// A send fails only if the caller has gone.
impl<T: Send> ReplyChannel<T> for LocalReplyChannel<T> {
    fn send(self: Box<Self>, reply: T) {
        self.sender.send(Ok(reply)).ok();
    }

    fn fail(self: Box<Self>, error: ActorCallError) {
        self.sender.send(Err(error)).ok();
    }

    fn is_abandoned(&self) -> bool {
        self.sender.is_closed()
    }

    fn time(&self) -> CallTime {
        self.time
    }
}
