//! Streams of items in one direction or in both.
//!
//! The caller [opens](super::Rpc::stream) a stream, sends items until it [finishes](StreamSender::finish),
//! and reads items until there are no more. The handler does the same. When the handler returns,
//! the stream ends on both sides with its result. Each side sends about 2,048 items or 256 KiB ahead
//! of the reader at most, so a slow reader slows down only its own stream.
//!
//! An item is one frame of at most `transport.frame_len_max` bytes (64 KiB by default). A longer
//! item is refused with [`CallError::TooLarge`], which has the maximum, and the stream goes on.
//! Send larger data in parts, or in a call.
//!
//! A stream lasts as long as it makes progress. The caller ends it with [`CallError::TimedOut`] when neither side has
//! sent or read an item for its [timeout](super::StreamBuilder::timeout).
//!
//! If the caller drops one of its halves too early, the stream is cancelled and its handler is
//! dropped.

mod endpoint;
mod session;
#[doc(hidden)]
pub mod wire;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt::Display;
use std::marker::PhantomData;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use macula_core::clock::{Clock as _, TokioClock, WAIT_MAX, millis};
use macula_core::identity::NodeId;
use macula_core::supervision::HandlerTasks;
use macula_core::topic::Topic;
use macula_core::wire::HeaderFlags;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::options::{CallOptions, Options};
#[doc(hidden)]
pub use super::proto::flow::{CreditGrant, WINDOW};
use crate::names::{CallPolicy, CallTarget, NamedCall, Resolver};
use crate::remote::{
    CallError, CallHandler, Context, decode, nested_depth, procedure, respond, send_frame,
};
use endpoint::{ItemSendError, StreamEndpoint, StreamTimeouts, StreamTransport};
pub use session::StreamService;
use session::{ConnectionStreams, InboundStreamRequest, OutboundStreamGuard};
use wire::{FIRST_KIND, OPEN, StreamOpenRequest};

/// Maximum length of the buffer that a sender keeps for the next item, in bytes.
const BUFFER_LEN_MAX: usize = 4 * 1024;

/// Returns the stream handler for an async function.
pub(super) fn handler<Q, R, E, F>(
    tasks: HandlerTasks,
    options: &Options,
    function: impl Fn(StreamReceiver<Q>, StreamSender<R>, Context) -> F + Send + Sync + 'static,
) -> Arc<dyn CallHandler>
where
    Q: 'static,
    R: 'static,
    E: Display + Send + 'static,
    F: Future<Output = Result<(), E>> + Send + 'static,
{
    let function = Arc::new(function);
    let run = move |InboundStreamRequest { call, endpoint }| -> BoxFuture<'static, ()> {
        let function = Arc::clone(&function);
        Box::pin(async move {
            endpoint.accept();
            let (sender, receiver) = halves(&endpoint, None);
            tokio::select! {
                biased;
                () = respond(&call, |context| function(receiver, sender, context)) => {}
                () = endpoint.report_progress() => {}
            }
        })
    };
    session::handler(tasks, options, Box::new(run))
}

/// Returns both halves of one endpoint.
fn halves<Q, R>(
    endpoint: &Arc<StreamEndpoint>,
    guard: Option<OutboundStreamGuard>,
) -> (StreamSender<Q>, StreamReceiver<R>) {
    let guard = guard.map(Arc::new);
    let half = || Half { endpoint: Arc::clone(endpoint), is_done: false, _guard: guard.clone() };
    let sender = StreamSender { half: half(), buffer: BytesMut::new(), _items: PhantomData };
    (sender, StreamReceiver { half: half(), ahead: VecDeque::new(), _items: PhantomData })
}

/// Half of one endpoint. If an opener drops it too early, the stream is cancelled.
struct Half {
    endpoint: Arc<StreamEndpoint>,
    is_done: bool,
    _guard: Option<Arc<OutboundStreamGuard>>,
}

impl Drop for Half {
    fn drop(&mut self) {
        if !self.is_done {
            self.endpoint.abort();
        }
    }
}

/// Sends the items of one side of a stream.
///
/// ```no_run
/// # use macula_infra_calls::remote::CallError;
/// # use macula_infra_calls::rpc::{StreamReceiver, StreamSender};
/// # async fn example(rpc: macula_infra_calls::rpc::Rpc) -> Result<(), Box<dyn std::error::Error>> {
/// async fn double(
///     mut numbers: StreamReceiver<u64>, mut doubles: StreamSender<u64>,
/// ) -> Result<(), CallError> {
///     while let Some(number) = numbers.next().await? {
///         doubles.send(&(2 * number)).await?;
///     }
///     Ok(())
/// }
///
/// rpc.serve_stream("math.double", double).await?;
/// # Ok(())
/// # }
/// ```
#[derive(derive_more::Debug)]
#[debug("StreamSender({:?})", self.half.endpoint)]
#[must_use = "dropping the sender before `finish` aborts the stream"]
pub struct StreamSender<T> {
    half: Half,
    /// Buffer for the encoded item, reused for the next one.
    buffer: BytesMut,
    _items: PhantomData<fn(T)>,
}

/// Reads the items of the other side of a stream.
///
/// ```no_run
/// # async fn example(rpc: macula_infra_calls::rpc::Rpc) -> Result<(), Box<dyn std::error::Error>> {
/// let (mut requests, mut lines) = rpc.stream::<String, String>("logs.follow").await?;
/// requests.send(&"errors".to_owned()).await?;
/// while let Some(line) = lines.next().await? {
///     println!("{line}");
/// }
/// # Ok(())
/// # }
/// ```
#[derive(derive_more::Debug)]
#[debug("StreamReceiver({:?})", self.half.endpoint)]
#[must_use = "dropping the receiver aborts the stream"]
pub struct StreamReceiver<T> {
    half: Half,
    /// Items that were taken together with the last one.
    ahead: VecDeque<Bytes>,
    _items: PhantomData<fn() -> T>,
}

impl<T: Serialize + Sync> StreamSender<T> {
    /// Sends an item, and waits while the other side has not read enough of those before.
    ///
    /// # Errors
    ///
    /// [`CallError`] with the reason why the stream ended, or [`CallError::TooLarge`] for an item that
    /// is longer than a frame. Such an item was not sent, and the stream goes on.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the item was not sent.
    pub async fn send(&mut self, item: &T) -> Result<(), CallError> {
        let endpoint = &self.half.endpoint;
        let result = match endpoint.encode(item, &mut self.buffer) {
            // Most items need no wait, and so no boxed future.
            Ok(()) => match endpoint.try_send(&self.buffer) {
                Ok(()) => Ok(()),
                Err(ItemSendError::Ended(reason)) => Err(reason),
                Err(ItemSendError::NoCredit | ItemSendError::NoCapacity) => {
                    endpoint.send(&self.buffer).await
                }
            },
            Err(error) => Err(error),
        };

        if self.buffer.capacity() > BUFFER_LEN_MAX {
            self.buffer = BytesMut::new();
        }
        result
    }
}

impl<T> StreamSender<T> {
    /// Finishes sending. The other side may go on. A handler need not call this, because its return
    /// ends the stream.
    pub fn finish(mut self) {
        self.half.is_done = true;
        self.half.endpoint.finish();
    }

    /// Returns true if the stream has ended.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.half.endpoint.is_over()
    }
}

impl<T: DeserializeOwned> StreamReceiver<T> {
    /// Returns the next item. `None` after the other side has finished sending, or the stream has
    /// ended without an error. Items that have arrived are read before the end.
    ///
    /// # Errors
    ///
    /// [`CallError`]: the stream ended with this error, or the item is of another type.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing is lost.
    pub async fn next(&mut self) -> Result<Option<T>, CallError> {
        let item = self.half.endpoint.next(&mut self.ahead).await?;
        item.map(|item| decode(&item, item.len())).transpose()
    }

    /// Returns a stream of what [`next`](Self::next) returns. It ends after the first error.
    pub fn into_stream(self) -> BoxStream<'static, Result<T, CallError>>
    where
        T: Send + 'static,
    {
        Box::pin(
            stream::try_unfold(self, |mut all| async {
                Ok(all.next().await?.map(|one| (one, all)))
            })
            .fuse(),
        )
    }
}

/// Opens a stream to a provider of a procedure.
pub(super) async fn open<Q, R>(
    names: &Resolver,
    topic: &Topic,
    options: &CallOptions,
) -> Result<(StreamSender<Q>, StreamReceiver<R>), CallError> {
    let (sender, receiver) = open_untyped(names, topic, options).await?;
    let sender = StreamSender { half: sender.half, buffer: BytesMut::new(), _items: PhantomData };
    let StreamReceiver { half, ahead, .. } = receiver;
    Ok((sender, StreamReceiver { half, ahead, _items: PhantomData }))
}

/// Both halves of a stream without the types of their items.
type UntypedHalves = (StreamSender<()>, StreamReceiver<()>);

fn open_untyped<'a>(
    names: &'a Resolver,
    topic: &'a Topic,
    options: &'a CallOptions,
) -> BoxFuture<'a, Result<UntypedHalves, CallError>> {
    // Boxed, so that programs do not compile it again.
    Box::pin(async move {
        let target = &options.target(procedure(topic));
        // A second stream would be a second handler.
        let policy = &CallPolicy { hedges: false, ..options.policy() };
        NamedCall { names, target, policy, began: target.began }
            .run(|node, left| Box::pin(open_at(names, target, node, left)))
            .await
    })
}

/// Opens a stream to one node, of `left` that can be tried.
async fn open_at(
    names: &Resolver,
    target: &CallTarget,
    node: NodeId,
    left: usize,
) -> Result<UntypedHalves, CallError> {
    let opening = async {
        let requesting = request(names, target, node, left);
        let requested = tokio::time::timeout_at(target.deadline.into(), requesting).await;
        let (sender, receiver) = requested.map_err(|_elapsed| CallError::queue_full(node))??;

        let endpoint = &sender.half.endpoint;
        let accepted = tokio::time::timeout_at(target.deadline.into(), endpoint.accepted()).await;
        accepted.unwrap_or(Err(CallError::TimedOut { within: target.timeout }))?;

        drop(tokio::spawn(Arc::clone(endpoint).enforce_limits()));
        Ok((sender, receiver))
    };
    opening.await.inspect_err(|error| names.invalidate_on(&target.name, node, error))
}

/// Requests a stream from one node.
async fn request(
    names: &Resolver,
    target: &CallTarget,
    node: NodeId,
    left: usize,
) -> Result<UntypedHalves, CallError> {
    // An open stream may be idle for the timeout of the call. The whole stream has a deadline only
    // within an outer call.
    let deadline =
        Context::current().map_or_else(|| TokioClock.now() + WAIT_MAX, |outer| outer.deadline());
    let timeouts = StreamTimeouts { deadline, idle: target.timeout };
    let context = names.calling();
    let depth = nested_depth();

    if node == context.node() {
        context.served.authorize_own_call(&target.name)?;
        let [opener, acceptor] = StreamEndpoint::pair(timeouts);
        InboundStreamRequest::new(acceptor, node, target.headers.clone(), depth, None)
            .submit(&context.served, &target.name);
        return Ok(halves(&opener, None));
    }

    names.connected(node, left, target).await?;
    let guard = context.link(node).await?;
    let link = Arc::clone(guard.link());

    let unsupported = || CallError::Unsupported("streams".to_owned());
    let streams = link.session::<ConnectionStreams>(FIRST_KIND).ok_or_else(unsupported)?;
    let id = streams.next_id();
    let transport = StreamTransport::Link(guard);
    let endpoint = StreamEndpoint::new(id, None, transport, timeouts);
    let halves = halves(&endpoint, Some(streams.add(&link, &endpoint)?));

    let request = StreamOpenRequest {
        to: &target.name,
        within_ms: millis(deadline.saturating_duration_since(TokioClock.now())),
        idle_ms: Some(millis(target.timeout)),
        depth: (depth > 0).then_some(depth),
        credit: WINDOW,
        headers: (!target.headers.is_empty()).then_some(Cow::Borrowed(&target.headers)),
    };
    send_frame(&link, (OPEN, HeaderFlags::default(), id), &request).await?;
    Ok(halves)
}
