//! Supervised actors: one spreads revocation lists, and the other looks after certificates.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use macula_core::clock::TokioClock;
use macula_core::driver::{Effects, InputQueue, MachineActor, MachineParts, Wake};
use macula_core::identity::NodeId;
use macula_core::path::InvalidId;
use macula_core::supervision::{ChildSpec, Start, Worker, background};
use macula_core::wire::{Limits, encode, from_body};
use macula_infra_peers::actor_inbox::AttachGuard;
use macula_infra_transport::tls::{HeldList, ListId, ListRefusal, SignedList};
use ractor::Actor;

use crate::client::{Enrolment, Shared};
use crate::proto::{EncodedList, Input, ListSpread, Output};
use crate::{issuer, renewal, session, standing};

/// Maximum number of queued messages. The senders of further ones repeat them.
const INBOX_LEN_MAX: usize = 1_024;

/// Maximum length of one part of a list, in bytes.
const PART_LEN_MAX: usize = 32 * 1024;

/// Delay after a failed write of the lists.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(30);

/// Creates the worker that exchanges revocation lists with peers. `frame_len_max` is the limit of the transport.
///
/// # Errors
///
/// Never: its id is valid.
pub fn revocations_worker(
    enrolment: Enrolment,
    frame_len_max: usize,
) -> Result<Worker<impl Actor<Msg = Wake>>, InvalidId> {
    Worker::with("revocations", move |_: &_| {
        let shared = Arc::clone(&enrolment.0);
        let inbox = InputQueue::new(INBOX_LEN_MAX);
        let attached = shared.spread.attach(&inbox);

        // The lock orders each of these inputs before the one for the end of its connection.
        let links = shared.links.lock();
        inbox.push_unbounded(held(&shared));
        for link in links.values().filter_map(Weak::upgrade) {
            inbox.push_unbounded(Input::Resumed { conn: link.id, node: link.node() });
        }
        drop(links);

        let spread =
            ListSpread::new(shared.credentials().node(), PART_LEN_MAX.min(frame_len_max / 2));
        let effects = SpreadEffects { shared, _attached: attached };
        Ok(Start::Run(
            MachineActor::default(),
            MachineParts::new(spread, effects, TokioClock, inbox),
        ))
    })
}

/// Creates the worker that renews this node's certificate, saves its lists, and does the upkeep of an issuer.
///
/// # Errors
///
/// Never: its id is valid.
pub fn certificates_worker(enrolment: Enrolment) -> Result<ChildSpec, InvalidId> {
    let worker =
        background::worker("certificates", "the upkeep of certificates has ended", move || {
            let shared = Arc::clone(&enrolment.0);
            async move {
                tokio::select! {
                    biased;
                    () = follow_credentials(&shared) => {}
                    () = issuer::upkeep::run(&shared.local, shared.issuer.subscribe()) => {}
                    () = renewal::run(&shared) => {}
                    () = standing::run(&shared) => {}
                    () = keep_lists_saved(&shared) => {}
                }
            }
        });
    Ok(worker?.into())
}

/// Tells the peers of each new certificate and list of this node.
async fn follow_credentials(shared: &Shared) {
    let credentials = shared.credentials();
    let mut changes = credentials.changes();
    let mut chain = credentials.own_chain();
    loop {
        shared.spread.send_unbounded(held(shared));
        if changes.changed().await.is_err() {
            return;
        }

        let previous = std::mem::replace(&mut chain, credentials.own_chain());
        if chain != previous {
            session::announce_chain(shared);
        }
    }
}

async fn keep_lists_saved(shared: &Shared) {
    let credentials = shared.credentials();
    let mut changes = credentials.changes();
    loop {
        if let Err(error) = shared.local.save_lists().await {
            let reason = format!("cannot save the revocation lists: {error}");
            let remedy = "make `node.data_folder` writable; until then, a restart forgets these lists until the first peer sends them";
            let _degraded = credentials.conditions().degrade("identity", reason, remedy);
            tokio::time::sleep(SAVE_RETRY_DELAY).await;
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

fn held(shared: &Shared) -> Input {
    let revocations = shared.credentials().revocations();
    let encoded = revocations.lists().filter_map(|list| {
        let bytes = encode(&list.signed).ok()?;
        Some((list.id, EncodedList { number: list.number, bytes }))
    });
    Input::Held(encoded.collect::<BTreeMap<ListId, EncodedList>>())
}

struct SpreadEffects {
    shared: Arc<Shared>,
    _attached: AttachGuard<Input>,
}

impl Effects<ListSpread> for SpreadEffects {
    fn apply(&mut self, _now: Instant, output: Output, inbox: &InputQueue<Input>) {
        match output {
            Output::Send { conn, message } => {
                let link = self.shared.links.lock().get(&conn).and_then(Weak::upgrade);
                match link {
                    Some(link) => session::send_list_message(&link, &message),
                    None => inbox.push_unbounded(Input::Closed { conn }),
                }
            }
            Output::Received { from, bytes } => {
                if take_list(&self.shared, from, &bytes).is_ok() {
                    inbox.push_unbounded(held(&self.shared));
                }
            }
        }
    }
}

/// Verifies an encoded list of a peer, and puts it into effect.
pub(crate) fn take_list(shared: &Shared, from: NodeId, bytes: &[u8]) -> Result<(), ListRefusal> {
    let credentials = shared.credentials();
    let list: SignedList = from_body(bytes, &Limits::for_body(bytes.len()))
        .map_err(|error| ListRefusal::Malformed(error.to_string()))?;

    let added = credentials.add_list(list.clone());
    match &added {
        Ok(()) => {}
        Err(ListRefusal::Older | ListRefusal::Shrunk) if list.issuer.is_some() => {
            recover_own_entries(shared, list);
        }
        Err(ListRefusal::Older) => {}
        Err(refusal) => {
            credentials.audit_denial(Some(from), "revocation_list", "", &refusal.to_string());
        }
    }
    added
}

/// Passes another version of this issuer's own list on to it, since the issuer may have lost some of the entries.
fn recover_own_entries(shared: &Shared, list: SignedList) {
    let credentials = shared.credentials();
    let Some(issuer) = shared.issuer.borrow().clone() else { return };
    if let Ok(list) = HeldList::verify(list, &credentials.authorities())
        && list.id == ListId::of_issuer(credentials.node())
        && let Err(error) = issuer.sign_list(credentials, &list.entries, list.number)
    {
        tracing::warn!(%error, "cannot restore entries of this issuer's revocation list");
    }
}
