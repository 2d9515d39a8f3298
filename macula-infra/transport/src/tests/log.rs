//! The log of one test, as text.

use std::sync::Arc;

use parking_lot::Mutex;
use tracing::Dispatch;
use tracing::subscriber::{DefaultGuard, NoSubscriber};

/// Collects what the current thread logs, until it is dropped.
pub(crate) struct TestLog {
    text: LogText,
    _installed: DefaultGuard,
    /// With only one subscriber, `tracing` lets a thread of another test disable a call site.
    _second: Dispatch,
}

impl TestLog {
    pub(crate) fn install() -> Self {
        let text = LogText::default();
        let writer = text.clone();
        let second = Dispatch::new(NoSubscriber::new());
        let subscriber = tracing_subscriber::fmt().with_writer(move || writer.clone()).finish();
        Self { text, _installed: tracing::subscriber::set_default(subscriber), _second: second }
    }

    /// Returns the text since the last call.
    pub(crate) fn take(&self) -> String {
        String::from_utf8(std::mem::take(&mut *self.text.0.lock())).unwrap()
    }
}

#[derive(Clone, Default)]
struct LogText(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for LogText {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
