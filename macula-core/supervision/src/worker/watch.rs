//! Runs an actor's code, and converts a panic into a typed reason with its location.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Once;
use std::task::Poll;

use crate::exit::ExitReason;

thread_local! {
    static WATCHING: Cell<bool> = const { Cell::new(false) };
    static LOCATION: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs a panic hook that records the location of panics in watched code, once for the process.
///
/// The previous hook runs for every panic. The process may abort before a supervisor reports the panic, and a filter
/// may hide that report.
#[inline]
fn install_hook() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if WATCHING.get() {
                let location = info.location().map(ToString::to_string);
                LOCATION.with_borrow_mut(|last| *last = location);
            }
            previous(info);
        }));
    });
}

/// Runs a function to its end, or to its panic.
///
/// # Errors
///
/// [`ExitReason::Panic`].
pub fn catch_panic<T>(function: impl FnOnce() -> T) -> Result<T, ExitReason> {
    install_hook();

    let outer = WATCHING.replace(true);
    let result = catch_unwind(AssertUnwindSafe(function));
    WATCHING.set(outer);

    result.map_err(|payload| {
        ExitReason::panic(message(payload.as_ref()), LOCATION.with_borrow_mut(Option::take))
    })
}

/// Runs a future to its end, or to its panic.
///
/// # Errors
///
/// As [`catch_panic`].
pub async fn watched<F: Future>(future: F) -> Result<F::Output, ExitReason> {
    let mut future = pin!(future);
    poll_fn(move |context| match catch_panic(|| future.as_mut().poll(context)) {
        Ok(polled) => polled.map(Ok),
        Err(panic) => Poll::Ready(Err(panic)),
    })
    .await
}

fn message(payload: &(dyn Any + Send)) -> String {
    payload
        .downcast_ref::<&str>()
        .map(ToString::to_string)
        .or_else(|| payload.downcast_ref::<String>().cloned())
        .unwrap_or_else(|| "a panic without a message".to_owned())
}

#[cfg(test)]
mod tests {
    use super::{ExitReason, watched};

    #[tokio::test]
    async fn panic_reason_has_message_and_location() {
        let reason = watched(async { panic!("out of {}", "cheese") }).await.unwrap_err();
        let ExitReason::Panic { message, location } = reason else { panic!("{reason}") };
        assert_eq!(message, "out of cheese");
        assert!(location.unwrap().contains("watch.rs:"));
    }

    #[tokio::test]
    async fn panic_reason_accepts_payload_of_any_type() {
        let reason = watched(async { std::panic::panic_any(7_u8) }).await.unwrap_err();
        assert_eq!(reason.kind(), "panic");
    }
}
