//! Replies of an entity, now and after each change.

use std::marker::PhantomData;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt as _};
use macula_core::wire;
use macula_platform::entity::{EncodedFollower, Error, REPLY_LIMITS};
use serde::de::DeserializeOwned;

/// Sequence of the replies to a request that only reads, from [`EntityRef::follow`](super::EntityRef::follow).
///
/// Each reply is that of a committed state, and is never older than an earlier one. States can be skipped, but not the last one.
///
/// ```
/// use macula_workload::{Node, Result, entity};
///
/// #[derive(Default, serde::Serialize, serde::Deserialize)]
/// struct Order {
///     step: String,
/// }
///
/// #[entity(kind = "order")]
/// impl Order {
///     async fn status(&self) -> String {
///         self.step.clone()
///     }
/// }
///
/// async fn wait_until_shipped(node: &Node) -> Result<()> {
///     // `#[entity]` has made the request `OrderStatus` from the method `status`.
///     let mut status = node.entity::<Order>("17").follow(&OrderStatus);
///     while status.next().await? != "shipped" {}
///     Ok(())
/// }
/// ```
#[derive(derive_more::Debug)]
#[debug("EntityFollower({replies:?})")]
#[must_use = "a follower ends when it is dropped"]
pub struct EntityFollower<T> {
    replies: Result<EncodedFollower, Error>,
    timeout: Duration,
    reply: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned + 'static> EntityFollower<T> {
    pub(super) const fn new(replies: Result<EncodedFollower, Error>) -> Self {
        Self { replies, timeout: Duration::from_secs(60), reply: PhantomData }
    }

    /// Sets the time for which the follower waits for an owner that handles its request. The default is a minute.
    ///
    /// The limit is checked after each read, which can take 20 s.
    pub fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Returns the current reply at first, and then waits for one that differs.
    ///
    /// # Errors
    ///
    /// The errors of a call, and [`Error::Invalid`] for a request that changes anything. [`Error::Unavailable`],
    /// [`Error::Overloaded`] and [`Error::Unsupported`] come only after the [time limit](Self::timeout). The follower continues
    /// after an error.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no reply is lost.
    pub async fn next(&mut self) -> Result<T, Error> {
        let replies = self.replies.as_mut().map_err(|error| error.clone())?;
        let reply = replies.next_reply(self.timeout).await?;
        wire::from_body(&reply, &REPLY_LIMITS).map_err(|error| {
            Error::Undecodable(format!("the reply is no {}: {error}", std::any::type_name::<T>()))
        })
    }

    /// Returns a stream of what [`next`](Self::next) returns. It ends after the first error.
    pub fn into_stream(self) -> BoxStream<'static, Result<T, Error>> {
        let next = |mut all: Self| async { Ok(Some((all.next().await?, all))) };
        Box::pin(stream::try_unfold(self, next).fuse())
    }
}
