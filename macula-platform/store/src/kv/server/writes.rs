//! Commands of clients at the leader: their checks, and their way into the log.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use macula_core::features::Feature;
use macula_core::identity::NodeId;
use macula_core::network::Caller;
use macula_platform_raft::{Proposal, ProposeError, timer, transfer_time};

use super::leases::APPLY_TIMEOUT;
use super::shares::CapacityInUse;
use super::{KvMember, StoreServer, permissions, rate_limited};
use crate::kv::command::{Command, KvRejection, KvSessionRequest, Txn};
use crate::kv::state::log_entry::LoggedCommand;
use crate::kv::state::quota::WriteLoad;
use crate::kv::validate::{self, size};
use crate::kv::wire::{self, Apply, KvErrorResponse, KvResponse};

/// Time without acknowledgements of a majority after which a leader accepts no more commands.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(2);

/// First byte of a command with exactly the fields of a [`KvSessionRequest`]: a map of five entries.
const SESSION_REQUEST_MARKER: u8 = 0x85;

/// Command after its checks.
enum Admitted<'a> {
    /// The command needs no log entry.
    Answered(KvResponse),
    /// The command was proposed, and has a length in bytes. It holds capacity for its entry and its growth.
    Proposed(Proposal, usize, (CapacityInUse<'a>, Option<CapacityInUse<'a>>)),
}

impl StoreServer {
    /// Applies one command.
    pub(super) async fn apply(
        &self,
        member: &KvMember,
        caller: &Caller,
        apply: Apply,
    ) -> Result<KvResponse, KvErrorResponse> {
        validate::command(apply.command())?;
        member.may_propose(QUORUM_SILENCE_MAX)?;
        let admitted = self.admit(member, caller, apply, None).await?;
        Ok(results(member, vec![admitted]).await.pop().unwrap_or(KvResponse::Deferred))
    }

    /// Applies the encoded commands of a batch. Each has its own log entry, and its own response.
    pub(super) async fn apply_all(
        &self,
        member: &KvMember,
        caller: &Caller,
        commands: Vec<Bytes>,
    ) -> Result<Vec<KvResponse>, KvErrorResponse> {
        member.may_propose(QUORUM_SILENCE_MAX)?;
        // A member of an earlier release has another decoder, so it gets only entries that this one has encoded.
        let members = member.members();
        let is_new = |node| {
            self.0.call.features_of(node).is_some_and(|has| has.contains(Feature::KvBatches))
        };
        let keeps_encoding =
            members.voters.union(&members.learners).all(|member| member.node().is_ok_and(is_new));
        let mut admitted = Vec::with_capacity(commands.len());
        for encoded in commands {
            let checked = async {
                let request: KvSessionRequest = wire::read(&encoded).map_err(unreadable)?;
                if !wire::fits_batch(&request.command, encoded.len()) {
                    return Ok(Admitted::Answered(KvResponse::Deferred));
                }
                validate::command(&request.command)?;
                permissions::check_command_keys(member, caller, &request.command)?;
                let is_entry = keeps_encoding && encoded.first() == Some(&SESSION_REQUEST_MARKER);
                self.admit(member, caller, request.into(), is_entry.then_some(encoded)).await
            };
            let declined = |declined| Admitted::Answered(KvResponse::Declined(declined));
            admitted.push(checked.await.unwrap_or_else(declined));
        }
        Ok(results(member, admitted).await)
    }

    /// Checks a valid command against the state and the limits, and proposes it. `entry` is its encoding, if it has one.
    async fn admit(
        &self,
        member: &KvMember,
        caller: &Caller,
        apply: Apply,
        entry: Option<Bytes>,
    ) -> Result<Admitted<'_>, KvErrorResponse> {
        let (node, lease_use) = (caller.node(), apply.lease_use());
        let request = KvSessionRequest::from(apply);
        if request.command == Command::Open && node != self.0.node {
            self.0.session_rates.lock().take(timer::now(), node, 1).map_err(rate_limited)?;
        }
        permissions::check_command(member, caller, &request.command).await?;
        // A retry needs no further entry. Otherwise a command would never get its response while a commit takes
        // longer than the client's attempt, and retries would add to the load that delays the commits.
        let stored = member.state().stored_result(&request);
        if let Some(result) = stored {
            return Ok(Admitted::Answered(KvResponse::Applied(result)));
        }
        let growth = match &request.command {
            Command::Grant { .. } => self.0.leases.check_share(node).map(|()| None)?,
            Command::Txn(txn) => self.reserve_growth(member, node, txn)?,
            _ => None,
        };
        self.0.leases.check_claims(member, &request.command).await?;
        let encode = || wire::write(&LoggedCommand::new(request, node, lease_use));
        let entry = entry.map_or_else(encode, Ok).map_err(unreadable)?;
        let (len, capacity) = (entry.len(), self.reserve(node, entry.len())?);
        Ok(Admitted::Proposed(member.submit(entry).await, len, (capacity, growth)))
    }

    /// Reserves the bytes that a transaction adds to the store, within the quota. If only the writes under way would exceed
    /// that, the client tries again.
    fn reserve_growth(
        &self,
        member: &KvMember,
        node: NodeId,
        txn: &Txn,
    ) -> Result<Option<CapacityInUse<'_>>, KvErrorResponse> {
        let (state, growing) = (member.state(), &self.0.growing_len);
        let growth = state.growth(&txn.then).max(state.growth(&txn.otherwise));
        if growth == 0 {
            return Ok(None);
        }
        let reserved = growing.take(node, usize::try_from(growth).unwrap_or(usize::MAX))?;
        let [own_len, all_len] =
            [growing.used_by(node), growing.used()].map(|len| size(len).saturating_sub(growth));
        if state
            .check_quota(txn, self.quota(), WriteLoad { node: node.into(), own_len, all_len })
            .is_ok()
        {
            return Ok(Some(reserved));
        }
        state.check_quota(txn, self.quota(), WriteLoad::idle(node.into()))?;
        Err(KvErrorResponse::Busy("the writes under way may fill the store".to_owned()))
    }
}

/// Waits for the results of commands, in their order.
async fn results(member: &KvMember, commands: Vec<Admitted<'_>>) -> Vec<KvResponse> {
    let len_of = |command: &Admitted<'_>| match command {
        Admitted::Answered(_) => 0,
        Admitted::Proposed(_, len, _) => *len,
    };
    let timeout = APPLY_TIMEOUT + transfer_time(commands.iter().map(len_of).sum());
    // After a full disk, the commands are applied once it has space, unless the member ends before.
    let mut given_up = pin!(tokio::time::timeout(timeout, member.disk_filled()));
    let unknown =
        |reason, leader| KvResponse::Declined(KvErrorResponse::Unknown { reason, leader });
    let (mut responses, mut failure) = (Vec::with_capacity(commands.len()), None);
    for command in commands {
        responses.push(match (command, &failure) {
            (Admitted::Answered(response), _) => response,
            (Admitted::Proposed(..), Some(failure)) => KvResponse::clone(failure),
            (Admitted::Proposed(proposal, _, _capacity), None) => tokio::select! {
                biased;
                applied = proposal.applied() => match applied {
                    Ok((_, result)) => KvResponse::Applied(result),
                    // The command was proposed, and only the next leader knows its result.
                    Err(ProposeError::NotLeader { leader }) => {
                        unknown("the leader was deposed".to_owned(), leader.map(Into::into))
                    }
                    Err(error) => unknown(error.to_string(), None),
                },
                reason = &mut given_up => {
                    let reason = reason.unwrap_or_else(|_elapsed| "the command was not committed in time".to_owned());
                    failure.insert(unknown(reason, None)).clone()
                }
            },
        });
    }
    responses
}

fn unreadable(error: impl ToString) -> KvRejection {
    KvRejection::Unreadable(error.to_string())
}
