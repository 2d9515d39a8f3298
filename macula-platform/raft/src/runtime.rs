//! Tokio as the runtime of openraft, with longer timeouts.
//!
//! openraft 0.9 waits for a vote no longer than it refuses votes after contact with a leader. That time has to be short,
//! and a distant voter needs longer. So these timeouts outlast those of the [network](super::network), which follow the
//! round trip.

use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::{Either, Map};
use openraft::async_runtime::TokioOneShotSender;
use openraft::{AsyncRuntime, TokioRuntime};
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, Sleep, Timeout};

/// Timeout of openraft for append requests. It is longer than that of the
/// [network](super::network), which knows their length and the link.
pub(super) const APPEND_TIMEOUT: Duration = Duration::from_secs(24 * 60 * 60);

/// Time that is added to each timeout of openraft: more than the network waits for a vote with the longest lease.
const TIMEOUT_EXTENSION: Duration = Duration::from_secs(60);

/// Future with a timer, or without one.
type MaybeTimed<R, F> = Either<Timeout<F>, Map<F, fn(R) -> Result<R, Elapsed>>>;

/// Runtime of openraft.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RaftRuntime;

impl AsyncRuntime for RaftRuntime {
    type JoinError = JoinError;
    type JoinHandle<T: Send + 'static> = JoinHandle<T>;
    type Sleep = Sleep;
    type Instant = Instant;
    type TimeoutError = Elapsed;
    type Timeout<R, T: Future<Output = R> + Send> = MaybeTimed<R, T>;
    type ThreadLocalRng = <TokioRuntime as AsyncRuntime>::ThreadLocalRng;
    type OneshotSender<T: Send> = TokioOneShotSender<T>;
    type OneshotReceiver<T: Send> = oneshot::Receiver<T>;
    type OneshotReceiverError = oneshot::error::RecvError;

    fn spawn<T: Future<Output: Send + 'static> + Send + 'static>(task: T) -> JoinHandle<T::Output> {
        TokioRuntime::spawn(task)
    }

    fn sleep(duration: Duration) -> Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Instant) -> Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + Send>(duration: Duration, future: F) -> MaybeTimed<R, F> {
        // The network ends each append long before this time, so an append needs no second timer.
        if duration >= APPEND_TIMEOUT {
            return Either::Right(future.map(Ok as fn(R) -> _));
        }
        Either::Left(TokioRuntime::timeout(duration + TIMEOUT_EXTENSION, future))
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: Instant,
        future: F,
    ) -> MaybeTimed<R, F> {
        Either::Left(TokioRuntime::timeout_at(deadline, future))
    }

    fn is_panic(error: &JoinError) -> bool {
        TokioRuntime::is_panic(error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        TokioRuntime::thread_rng()
    }

    fn oneshot<T: Send>() -> (TokioOneShotSender<T>, oneshot::Receiver<T>) {
        TokioRuntime::oneshot()
    }
}
