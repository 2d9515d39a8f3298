//! Unsent frames of one stream. Unlike in a channel, the producer can look at them and take one back.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit};

use crate::wire::GatewayFrame;

/// Frame with its part of the connection's budget, if it needs one.
#[derive(Debug)]
pub(crate) struct UnsentFrame {
    pub(crate) frame: GatewayFrame,
    _permit: Option<OwnedSemaphorePermit>,
}

impl UnsentFrame {
    pub(crate) const fn new(frame: GatewayFrame, permit: Option<OwnedSemaphorePermit>) -> Self {
        Self { frame, _permit: permit }
    }
}

/// Queue with one reader. Each producer bounds its own frames.
#[derive(Debug, Default)]
pub(crate) struct UnsentFrames {
    frames: Mutex<VecDeque<UnsentFrame>>,
    changed: Notify,
}

impl UnsentFrames {
    pub(crate) fn change(&self, change: impl FnOnce(&mut VecDeque<UnsentFrame>)) {
        change(&mut self.frames.lock());
        self.changed.notify_one();
    }

    pub(crate) fn push(&self, frame: GatewayFrame) {
        self.change(|frames| frames.push_back(UnsentFrame::new(frame, None)));
    }

    pub(crate) async fn next(&self) -> GatewayFrame {
        loop {
            let first = self.frames.lock().pop_front();
            match first {
                Some(unsent) => return unsent.frame,
                // An idle stream does not keep the memory of a burst.
                None => self.frames.lock().shrink_to(4),
            }
            self.changed.notified().await;
        }
    }
}
