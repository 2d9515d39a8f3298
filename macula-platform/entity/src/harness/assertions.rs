//! Failed assertions of the code under test. A supervisor restarts the actor that has panicked, so no result would show them.

use std::cell::RefCell;
use std::path::Path;
use std::sync::Once;

thread_local! {
    /// A simulated cluster runs on the thread of its test.
    static FIRST_FAILURE: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Records from now on the panics in the code of entities and jobs. Those in the handlers of tests do not count.
pub(super) fn record() {
    static INSTALLED: Once = Once::new();
    INSTALLED.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if panic.location().is_some_and(|at| is_under_test(Path::new(at.file()))) {
                FIRST_FAILURE.with_borrow_mut(|first| {
                    first.get_or_insert_with(|| panic.to_string());
                });
            }
            previous(panic);
        }));
    });
}

/// Returns the first such panic on this thread since the last call.
pub(super) fn take_failure() -> Option<String> {
    FIRST_FAILURE.take()
}

fn is_under_test(file: &Path) -> bool {
    let is_in = |folders: [&str; 2]| file.iter().any(|part| folders.iter().any(|it| part == *it));
    is_in(["entity", "jobs"]) && !is_in(["tests", "harness"])
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::time::Duration;

    use macula_core::clock::{Clock as _, TokioClock};
    use macula_core::machine::Machine as _;

    use crate::config::Config;
    use crate::proto::host::{Input, ShardHost};

    #[test]
    fn broken_premise_is_recorded_although_its_panic_is_caught() {
        super::record();
        let now = TokioClock.now();
        let mut host = ShardHost::new(Config::default(), (now, Duration::ZERO), 1);

        let unknown_commit = Input::Committed(7, Ok(()));
        catch_unwind(AssertUnwindSafe(|| host.handle(now, unknown_commit))).unwrap_err();
        let failure = super::take_failure().unwrap();
        assert!(failure.contains("the commit 7 has ended, and is not in flight"), "{failure}");
    }
}
