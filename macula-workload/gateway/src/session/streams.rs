//! Open streams of one socket.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{AbortHandle, Abortable, BoxStream, SelectAll, abortable};
use macula_workload::User;
use tokio::sync::Semaphore;

use super::calls::SocketEntity;
use crate::error::{ClientFailure, ClientResult};
use crate::proto::Input;
use crate::route::{AllowedStream, ClientStreamRequest, StreamHandle, WorkerInputs};
use crate::shared::Shared;
use crate::usage::UsagePermit;
use crate::views::ViewCursor;
use crate::wire::{OpenFrame, ProtocolRevision, SetFrame};

pub(super) struct SocketStreams {
    open: Vec<SocketStream>,
    frames: SelectAll<Abortable<BoxStream<'static, Input>>>,
    message_budget: Arc<Semaphore>,
}

struct SocketStream {
    id: u64,
    frame: OpenFrame,
    running: RunningStream,
    _permit: UsagePermit,
}

/// Stream that ends when this is dropped.
struct RunningStream {
    request: Bytes,
    handle: StreamHandle,
    abort: AbortHandle,
}

impl Drop for RunningStream {
    fn drop(&mut self) {
        self.abort.abort();
        if let StreamHandle::View(cursor) = &self.handle {
            cursor.end();
        }
    }
}

impl RunningStream {
    fn start(
        id: u64,
        allowed: AllowedStream,
        all: &mut SelectAll<Abortable<BoxStream<'static, Input>>>,
    ) -> Self {
        let AllowedStream { request, frames, handle } = allowed;
        let (frames, abort) = abortable(frames.map(move |frame| Input::Stream(id, frame)).boxed());
        all.push(frames);
        Self { request, handle, abort }
    }
}

impl SocketStreams {
    pub(super) fn new(messages_len_max: usize) -> Self {
        let message_budget = Semaphore::new(messages_len_max).into();
        Self { open: Vec::new(), frames: SelectAll::new(), message_budget }
    }

    pub(super) fn open(
        &mut self,
        shared: &Shared,
        user: &User,
        revision: ProtocolRevision,
        id: u64,
        frame: OpenFrame,
    ) -> ClientResult<()> {
        let _permit = shared.usage.streams.take_for(user, 1)?;
        let request =
            ClientStreamRequest { user, frame: &frame, revision, budget: &self.message_budget };
        let running = RunningStream::start(id, shared.allow_stream(request)?, &mut self.frames);

        // A push alone would reserve space for four streams in each socket.
        self.open.reserve_exact(1);
        self.open.push(SocketStream { id, frame, running, _permit });
        Ok(())
    }

    /// Applies the rules to a new token. A stream goes on, or follows another request under its id. Returns the refused ones.
    pub(super) fn recheck(
        &mut self,
        shared: &Shared,
        user: &User,
        revision: ProtocolRevision,
    ) -> Vec<(u64, ClientFailure)> {
        let mut refused = Vec::new();
        for SocketStream { id, frame, running, .. } in &mut self.open {
            let request =
                ClientStreamRequest { user, frame, revision, budget: &self.message_budget };
            match shared.allow_stream(request) {
                Ok(allowed) if allowed.request == running.request => {}
                Ok(allowed) => *running = RunningStream::start(*id, allowed, &mut self.frames),
                Err(failure) => refused.push((*id, failure)),
            }
        }
        refused
    }

    pub(super) fn end(&mut self, id: u64) {
        self.open.retain(|stream| stream.id != id);
    }

    pub(super) fn clear(&mut self) {
        self.frames.clear();
        self.open.clear();
    }

    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Input>> {
        self.frames.poll_next_unpin(cx)
    }

    pub(super) fn worker(&self, id: u64) -> Option<&dyn WorkerInputs> {
        match self.handle(id)? {
            StreamHandle::Worker(worker) => Some(worker.as_ref()),
            StreamHandle::None | StreamHandle::View(_) | StreamHandle::Presence(_) => None,
        }
    }

    pub(super) fn set_value(&self, id: u64, set: &SetFrame) -> ClientResult<()> {
        match self.handle(id) {
            Some(StreamHandle::Presence(connection)) => connection.set(set.value.as_deref()),
            _ => Err(ClientFailure::invalid("only a stream of presence takes `set`")),
        }
    }

    pub(super) fn views_of(&self, entity: &SocketEntity) -> Vec<Arc<ViewCursor>> {
        let mut cursors = Vec::new();
        for SocketStream { frame, running, .. } in &self.open {
            if let StreamHandle::View(cursor) = &running.handle
                && SocketEntity::of("views", &frame.route, frame.to.as_deref()).as_ref()
                    == Some(entity)
            {
                cursors.push(Arc::clone(cursor));
            }
        }
        cursors
    }

    fn handle(&self, id: u64) -> Option<&StreamHandle> {
        self.open.iter().find(|stream| stream.id == id).map(|stream| &stream.running.handle)
    }
}
