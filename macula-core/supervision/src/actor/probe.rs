//! A stand-in for an actor in tests.

use std::fmt::Debug;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use crate::mailbox::Mailbox;
use crate::proto::ChildFate;
use crate::record::ChildRecord as _;

use super::handle::ActorHandle;
use super::mailbox::MailboxStep;
use super::message::ActorMessage as _;
use super::record::ActorRecord;
use super::request::{ActorInterface, ActorRequest};
use super::responder::Responder;

/// Time for which a probe waits for a request.
const EXPECT_TIMEOUT: Duration = Duration::from_secs(30);

/// Mailbox without an actor, from which a test takes the requests and replies to them.
///
/// ```
/// use macula_supervision::actor;
/// use macula_supervision::actor::{ActorHandle, ActorProbe};
///
/// #[derive(Default)]
/// struct Prices;
///
/// #[actor]
/// impl Prices {
///     async fn look_up(&self, product: String) -> u32 {
///         unimplemented!("asks another company for the price of {product}")
///     }
/// }
///
/// async fn price_of_two(prices: ActorHandle<Prices>) -> Option<u32> {
///     Some(2 * prices.look_up("tea".into()).await.ok()?)
/// }
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() {
/// let mut prices = ActorProbe::<Prices>::new();
/// let total = tokio::spawn(price_of_two(prices.handle()));
///
/// let (request, caller) = prices.expect::<PricesLookUp>().await;
/// assert_eq!(request.product, "tea");
/// caller.send(3);
/// assert_eq!(total.await.unwrap(), Some(6));
/// # }
/// ```
///
/// After the drop of the probe, its handles behave as those of an actor that has ended.
#[doc(alias("TestProbe", "mock"))]
pub struct ActorProbe<A: ActorInterface>(ActorHandle<A>);

impl<A: ActorInterface> ActorProbe<A> {
    /// Creates a probe with the default mailbox.
    #[must_use]
    pub fn new() -> Self {
        let record = ActorRecord::new(Mailbox::default(), None);
        record.begin_start(1);
        record.open(1);
        Self(ActorHandle(Arc::new(record)))
    }

    /// Returns a handle for the code under test.
    #[must_use]
    pub fn handle(&self) -> ActorHandle<A> {
        self.0.clone()
    }

    /// Returns true if no request waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.mailbox_stats().waiting == 0
    }

    /// Waits for the next request, and returns it with the means to reply.
    ///
    /// # Panics
    ///
    /// If the next request is another one, or if none arrives within 30 s.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, no request is lost.
    #[expect(clippy::panic, reason = "a failed expectation fails the test")]
    pub async fn expect<R: ActorRequest<A>>(&mut self) -> (R, Responder<R::Reply>) {
        let record = &mut self.0.0;
        let next = poll_fn(|task| match record.step(task.waker()) {
            MailboxStep::Handle(envelope) => Poll::Ready(envelope.message),
            _ => Poll::Pending,
        });

        let expected = std::any::type_name::<R>();
        match tokio::time::timeout(EXPECT_TIMEOUT, next).await.map(R::from_message) {
            Ok(Ok(request)) => request,
            Ok(Err(other)) => {
                panic!("the probe expected {expected}, and got a request for {}", other.method())
            }
            Err(_elapsed) => panic!(
                "the probe expected {expected}, and got no request within {EXPECT_TIMEOUT:?}"
            ),
        }
    }
}

impl<A: ActorInterface> Default for ActorProbe<A> {
    fn default() -> Self {
        Self::new()
    }
}

impl<A: ActorInterface> Debug for ActorProbe<A> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ActorProbe").field("waiting", &self.0.mailbox_stats().waiting).finish()
    }
}

impl<A: ActorInterface> Drop for ActorProbe<A> {
    fn drop(&mut self) {
        self.0.0.set_next_state(ChildFate::Gone);
        self.0.0.close(1);
    }
}
