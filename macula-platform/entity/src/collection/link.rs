//! Link of a stored collection to its rows, and the checks that keep the link in its state.
//!
//! The host deletes the rows of a collection whose reference has left the state. So a link that goes anywhere else arrives
//! without its entries. It can leave in two ways, and both are refused:
//!
//! - By an encoding, for example of a message. Only the encoding of a state [shows the reference](with_references).
//! - As a value, for example through a channel. The entity [watches](WatchedLinks) whether the link outlives its request.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::scope;
use crate::error::Error;
use crate::rows::reference::CollectionRef;

tokio::task_local! {
    /// Set while a whole state is encoded or converted.
    static IN_STATE_CODEC: ();

    /// Set while a state is decoded for the handler of a projection.
    static FOR_PROJECTION: ();
}

/// Runs the encoding or the conversion of a whole state. Only there is a stored collection encoded, as its reference.
#[doc(hidden)]
pub fn with_references<T>(codec: impl FnOnce() -> T) -> T {
    IN_STATE_CODEC.sync_scope((), codec)
}

/// Runs the decoding of a state for a projection, whose handler may write that state as text, with the references.
#[doc(hidden)]
pub fn decode_for_projection<T>(decode: impl FnOnce() -> T) -> T {
    FOR_PROJECTION.sync_scope((), decode)
}

#[derive(Debug, Clone)]
pub(super) struct RowLink {
    pub(super) reference: CollectionRef,
    is_projected: bool,
    /// Present if the link was made in a turn, while the collection needs its rows.
    watch: Option<Arc<LinkWatch>>,
}

#[derive(Debug)]
pub(super) struct LinkWatch {
    id: u64,
    /// True once a read or an encoding has failed. The holder may drop the link after that, before the request ends.
    was_refused: AtomicBool,
}

/// Links that the turns of one entity have made. The entity keeps this as long as its decoded state.
#[derive(Debug, Default)]
pub(crate) struct WatchedLinks(Vec<Arc<LinkWatch>>);

impl RowLink {
    pub(super) fn new(reference: CollectionRef) -> Self {
        let watch = if reference.len > 0 { scope::watch(reference.id) } else { None };
        Self { reference, is_projected: FOR_PROJECTION.try_with(|()| ()).is_ok(), watch }
    }

    /// Lets the link leave the state, because the collection has dropped all stored entries.
    pub(super) fn unwatch(&mut self) {
        self.watch = None;
    }

    /// Returns true if an encoding gets the reference. Macula's own messages and replies are no text.
    pub(super) fn shows_reference(&self, is_text: bool) -> bool {
        IN_STATE_CODEC.try_with(|()| ()).is_ok() || (self.is_projected && is_text)
    }

    /// Returns the error of any other encoding. A running request fails with it, also if its handler ignores it.
    pub(super) fn refuse_encoding(&self) -> Error {
        self.note_refusal();
        let error = Error::Failed(format!(
            "a stored {} cannot be encoded, because its entries stay with its entity: read them in a handler with \
             `range(..).first(count)`, and pass on that page",
            self.reference.of
        ));
        scope::note_failure(&error);
        error
    }

    /// Returns the error of a read outside of the entity's handlers.
    pub(super) fn refuse_read(&self) -> Error {
        self.note_refusal();
        Error::Invalid(
            "only the handlers of its entity can read a stored collection: add a request that returns a page"
                .to_owned(),
        )
    }

    fn note_refusal(&self) {
        if let Some(watch) = &self.watch {
            watch.was_refused.store(true, Ordering::SeqCst);
        }
    }
}

impl WatchedLinks {
    pub(super) fn add(&mut self, id: u64) -> Arc<LinkWatch> {
        let watch = Arc::new(LinkWatch { id, was_refused: AtomicBool::new(false) });
        self.0.push(Arc::clone(&watch));
        watch
    }

    /// Stops watching the collections that have left the state. Returns true if the program still needs one of them.
    pub(super) fn release(&mut self, ids: &BTreeSet<u64>) -> bool {
        let released = Vec::from_iter(self.0.extract_if(.., |watch| ids.contains(&watch.id)));

        // A holder notes a refusal before it drops the link. So the flag is read only after the link is known to be gone.
        let is_needed = |watch| {
            Arc::into_inner(watch).is_none_or(|watch: LinkWatch| watch.was_refused.into_inner())
        };
        released.into_iter().any(is_needed)
    }

    /// Forgets the links that the program has dropped.
    pub(super) fn prune(&mut self) {
        self.0.retain(|watch| Arc::strong_count(watch) > 1);
    }
}
