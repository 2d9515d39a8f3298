//! Commands of a client. Each is applied once, in a session.

use std::time::Instant;

use futures_util::future::BoxFuture;

use super::Kv;
use super::batches::Batchable;
use super::error::{Error, expected};
use super::session::{InFlightCommand, OPENING};
use crate::kv::command::{
    Command, KvCommandResult, KvRejection, KvSessionRequest, Revision, SessionHeader, TxnOp,
};
use crate::kv::compact_put::CompactPut;
use crate::kv::validate;
use crate::kv::wire::{self, Apply, KvRequest, KvResponse, LeaseUse};

impl Kv {
    pub(super) fn apply(&self, command: Command) -> BoxFuture<'_, Result<KvCommandResult, Error>> {
        self.apply_marked(command, LeaseUse::Program)
    }

    /// Applies a command. A lease that it grants has this purpose.
    pub(super) fn apply_marked(
        &self,
        command: Command,
        purpose: LeaseUse,
    ) -> BoxFuture<'_, Result<KvCommandResult, Error>> {
        // Boxed, so that programs do not compile it again.
        Box::pin(async move {
            validate::command(&command)?;
            let request = |header: SessionHeader| {
                KvRequest::Apply(Apply::new(header.with(command.clone()), purpose))
            };
            self.apply_in_session(values_len(&command), request).await
        })
    }

    /// Applies a put that [fits](CompactPut::fits) the compact form.
    pub(super) async fn put_compact(&self, key: &[u8], value: &[u8]) -> Result<Revision, Error> {
        let result =
            self.apply_in_session(value.len(), |header| CompactPut { header, key, value }).await?;
        expected!(result, KvCommandResult::Done { revision, .. } => revision)
    }

    /// Applies a command with values of `len` bytes.
    async fn apply_in_session<R: Batchable>(
        &self,
        len: usize,
        request: impl Fn(SessionHeader) -> R,
    ) -> Result<KvCommandResult, Error> {
        let sessions = &self.inner.sessions;
        let until = self.until();
        let new_id = || {
            let mut random = self.inner.router.voters.random.lock();
            // The lowest bit is set, so that the id is never `NO_SESSION`.
            u128::from(random.next_u64()) << 64 | u128::from(random.next_u64() | 1)
        };

        loop {
            let in_flight = match sessions.try_begin(len, new_id) {
                Some(in_flight) => in_flight,
                None => {
                    Box::pin(tokio::time::timeout_at(until.into(), sessions.begin(len, new_id)))
                        .await
                        .map_err(|_elapsed| {
                            Error::NotDone("too many commands are in flight".to_owned())
                        })?
                }
            };
            let opened = match in_flight.session.opened.get() {
                Some(opened) => *opened,
                None => Box::pin(self.open(&in_flight, until)).await?,
            };

            match self.apply_once(&request(in_flight.header(opened)), until).await? {
                // The session was evicted. Another session may send the command only if no attempt can have been applied.
                (KvCommandResult::Refused(KvRejection::Forgotten), was_tried) => {
                    self.inner.sessions.forget(&in_flight.session);
                    if was_tried {
                        return Err(Error::Unknown(KvRejection::Forgotten.to_string()));
                    }
                }
                (KvCommandResult::Refused(refusal), _) => return Err(Error::Refused(refusal)),
                (result, _) => return Ok(result),
            }
        }
    }

    /// Opens a session, unless it is open. Returns the index at which it was opened.
    async fn open(&self, in_flight: &InFlightCommand<'_>, until: Instant) -> Result<u64, Error> {
        let open = || async {
            let once = KvSessionRequest {
                session: in_flight.session.id,
                opened: 0,
                serial: OPENING,
                done_below: OPENING,
                command: Command::Open,
            };
            // An unused session has no visible effect.
            let (result, _was_tried) = self
                .apply_once(&KvRequest::Apply(once.into()), until)
                .await
                .map_err(Error::of_read)?;
            match result {
                KvCommandResult::Opened { at } => Ok(at),
                // The id is in use. The next session has another one.
                KvCommandResult::Refused(KvRejection::Forgotten) => {
                    self.inner.sessions.forget(&in_flight.session);
                    Err(Error::NotDone("the session id belongs to another client".to_owned()))
                }
                other => Err(Error::unexpected(&other)),
            }
        };
        in_flight.session.opened.get_or_try_init(open).await.copied()
    }

    /// Sends a command to the leader. Returns its result, and whether an earlier attempt may have been applied.
    async fn apply_once(
        &self,
        request: &dyn Batchable,
        until: Instant,
    ) -> Result<(KvCommandResult, bool), Error> {
        let answered = self.send_batched(request, None, until).await?;
        let result = match answered.reply {
            KvResponse::Put(revision) => {
                KvCommandResult::Done { held: true, found: Vec::new(), revision }
            }
            KvResponse::Applied(result) => wire::read(&result)
                .map_err(|reason| Error::Unknown(format!("invalid response: {reason}")))?,
            other => return Err(Error::unexpected(&other)),
        };
        Ok((result, answered.was_tried))
    }
}

/// Returns the size of the values that a command puts, in bytes.
fn values_len(command: &Command) -> usize {
    let Command::Txn(txn) = command else { return 0 };
    let len = |op: &TxnOp| if let TxnOp::Put { value, .. } = op { value.len() } else { 0 };
    txn.then.iter().chain(&txn.otherwise).map(len).sum()
}
