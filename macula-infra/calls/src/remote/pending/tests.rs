//! Each caller is removed at its deadline, whatever other callers and their runtimes do.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock, WAIT_MAX};
use macula_core::settings::secs;
use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot::error::TryRecvError;

use super::{ExpectedResponse, PendingRequests, ResponseReceiver};

fn call(requests: &Mutex<PendingRequests>, timeout: Duration) -> (u64, ResponseReceiver) {
    let (expected, response) = ExpectedResponse::reply(timeout, TokioClock.now() + timeout);
    (requests.lock().insert(expected), response)
}

fn paused_runtime() -> Runtime {
    Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

#[tokio::test(start_paused = true)]
async fn callers_expire_at_their_deadlines_in_any_order_of_arrival() {
    let requests = PendingRequests::new();
    let began = TokioClock.now();
    let expiry = async |response: ResponseReceiver| {
        response.await.unwrap_err();
        (TokioClock.now() - began).as_secs()
    };

    let [(answered, _), (_, late), (_, early), (_, last)] =
        [1, 7, 2, 9].map(|timeout| call(&requests, secs(timeout)));
    requests.lock().remove(answered).unwrap();
    assert_eq!(expiry(early).await, 2);

    // The timer is set for the seventh second now.
    let [(_, later), (_, earlier)] = [6, 1].map(|timeout| call(&requests, secs(timeout)));
    for (response, second) in [(earlier, 3), (late, 7), (later, 8), (last, 9)] {
        assert_eq!(expiry(response).await, second);
    }
    assert!(requests.lock().queues.is_empty());
}

#[tokio::test(start_paused = true)]
async fn answered_calls_leave_no_deadline_and_no_task() {
    let requests = PendingRequests::new();
    for _ in 0..10 {
        let (long, _response) = call(&requests, WAIT_MAX);
        call(&requests, secs(1)).1.await.unwrap_err();
        requests.lock().remove(long).unwrap();
    }
    assert!(requests.lock().queues[0].sorted.is_empty());

    drop(requests.lock().take_all());
    tokio::time::sleep(secs(1)).await;
    assert_eq!(Handle::current().metrics().num_alive_tasks(), 0);
}

#[test]
fn blocked_runtime_delays_no_timeout_of_another_and_leaves_no_queue_after_its_end() {
    let requests = PendingRequests::new();
    let blocked = paused_runtime();
    let (_, mut waiting) = blocked.block_on(async { call(&requests, secs(1)) });

    let time_out = || paused_runtime().block_on(async { call(&requests, secs(5)).1.await });
    time_out().unwrap_err();
    assert_eq!(waiting.try_recv(), Err(TryRecvError::Empty));

    drop(blocked);
    time_out().unwrap_err();
    assert!(requests.lock().queues.is_empty());
}

#[test]
fn timer_of_runtime_without_queue_expires_no_caller_of_another() {
    let requests = PendingRequests::new();
    let (calling, other) = (paused_runtime(), paused_runtime());
    let (_, mut waiting) = calling.block_on(async { call(&requests, secs(1)) });

    let expired = requests.lock().expire(other.handle().id(), TokioClock.now() + secs(60));

    assert_eq!((expired.callers.len(), expired.next_at), (0, None));
    assert_eq!(waiting.try_recv(), Err(TryRecvError::Empty));
}
