//! Commands of clients at the leader: their checks, and their way into the log.

use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use macula_core::features::{Feature, FeatureSet, Rollout};
use macula_core::identity::NodeId;
use macula_core::network::{Caller, PartPath};
use macula_core::wire::body_len;
use macula_platform_raft::{ProposeError, timer, transfer_time};

use super::leases::APPLY_TIMEOUT;
use super::shares::CapacityInUse;
use super::{KvMember, StoreServer, permissions, rate_limited, read, volumes};
use crate::kv::command::{Command, KvRejection, KvSessionRequest, Txn, TxnOp};
use crate::kv::compact_put::CompactPut;
use crate::kv::division::{HEAD_INDEX, divide};
use crate::kv::limits::{OPS_MAX, PLACEMENT};
use crate::kv::state::log_entry::{LoggedCommand, large_entry, shared_entry};
use crate::kv::state::quota::WriteLoad;
use crate::kv::validate::{self, size};
use crate::kv::wire::{self, Apply, Consistency, KvErrorResponse, KvResponse};

/// Time without acknowledgements of a majority after which a leader accepts no more commands.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(2);

/// First byte of a command with exactly the fields of a [`KvSessionRequest`]: a map of five entries.
const SESSION_REQUEST_MARKER: u8 = 0x85;

/// Form of a batch in the log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum BatchForm {
    /// The commands share one entry.
    Shared,
    /// Each command is an entry.
    Separate,
    /// Each command is an entry that the leader has encoded, because release 0.1.0 has another decoder.
    Reencoded,
}

/// Checks of the commands in one request, with the capacity that they hold until they are applied.
struct WriteAdmission<'a> {
    server: &'a StoreServer,
    member: &'a KvMember,
    caller: &'a Caller,
    held: Vec<CapacityInUse<'a>>,
    /// True if the whole request is reserved as growth of the store, so that no command needs a check of the quota.
    is_within_quota: bool,
}

impl StoreServer {
    /// Applies one command.
    pub(super) async fn apply(
        &self,
        member: &KvMember,
        caller: &Caller,
        apply: Apply,
    ) -> Result<KvResponse, KvErrorResponse> {
        if apply.is_blind {
            validate::blind_command(apply.command())?;
        } else {
            validate::command(apply.command())?;
        }
        member.may_propose(QUORUM_SILENCE_MAX)?;

        let lease_use = apply.lease_use();
        let is_blind = apply.is_blind;
        let request = KvSessionRequest::from(apply);
        if request.command == Command::Open && caller.node() != self.0.node {
            self.0
                .session_rates
                .lock()
                .take(timer::now(), caller.node(), 1)
                .map_err(rate_limited)?;
        }
        permissions::check_command(member, caller, &request.command).await?;

        // A retry needs no further entry. Otherwise a command would never get its response while a commit takes
        // longer than the client's attempt, and retries would add to the load that delays the commits.
        let stored = member.state().stored_result(&request);
        if let Some(result) = stored {
            return Ok(KvResponse::Applied(result));
        }

        let mut admission =
            self.admission(member, caller, body_len(&request).map_err(unreadable)?)?;
        admission.admit(&request.command).await?;

        if is_wide(&request.command)
            && let Some(commands) = Box::pin(self.divided(member, caller, &request)).await?
        {
            let responses = commit_shared(member, commands).await;
            return Ok(responses.into_iter().nth(HEAD_INDEX).unwrap_or(KvResponse::Deferred));
        }

        // Any other entry of a wide transaction is refused when it is applied. The session then refuses its duplicates too.
        let is_large = self.takes_large_entry(member, &request.command, is_blind);
        let mut logged = LoggedCommand::new(request, caller.node(), lease_use);
        logged.is_blind = is_blind;
        let encoded = wire::write(&logged).map_err(unreadable)?;
        drop(logged);
        let entry = if is_large { large_entry(&encoded) } else { encoded };
        Ok(commit(member, vec![entry]).await.pop().unwrap_or(KvResponse::Deferred))
    }

    /// Returns the commands of a shared entry for a wide transaction, if that is possible.
    async fn divided(
        &self,
        member: &KvMember,
        caller: &Caller,
        request: &KvSessionRequest,
    ) -> Result<Option<Vec<Bytes>>, KvErrorResponse> {
        if self.batch_form(member, HEAD_INDEX + 1) != BatchForm::Shared {
            return Ok(None);
        }

        // A new leader may not have applied the last writes of these rows yet. A read waits for them.
        read(member, Consistency::Lease, |_| ()).await?;
        let growing_len = size(self.0.growing_len.used());
        Ok(divide(&member.state(), growing_len, request, caller.node()))
    }

    /// Returns true if a command gets a [`large_entry`]. Earlier releases cannot read a log with such an entry, so
    /// only a command that would be refused otherwise gets one. A wide one gets none, because its sender can make narrow ones.
    fn takes_large_entry(&self, member: &KvMember, command: &Command, is_blind: bool) -> bool {
        let Command::Txn(txn) = command else { return false };
        if !is_claim(txn) {
            let exceeds_limit =
                is_blind && !is_wide(command) && member.state().check_found_len(&txn.then).is_err();
            return exceeds_limit
                && self.rollout(member, Feature::KvLargeCommits) == Rollout::Active;
        }

        // A claim that is refused behind other entries is repeated by its host, and then meets the full lease here.
        let checked = member.state().check_leases(&txn.then, false);
        let exceeds_limit = matches!(checked, Err(KvRejection::Full { .. }));

        // Hosts claim the most shards after the crash of another one, which is often a member. Waiting for that member would
        // leave its entities without an owner. The price is that it cannot return with an earlier release.
        exceeds_limit
            && self.rollout_assuming(member, Feature::KvLargeCommits, FeatureSet::ALL)
                == Rollout::Active
    }

    /// Applies the encoded commands of a batch. Each has its own revision, and its own response.
    pub(super) async fn apply_all(
        &self,
        member: &KvMember,
        caller: &Caller,
        commands: Vec<Bytes>,
    ) -> Result<Vec<KvResponse>, KvErrorResponse> {
        member.may_propose(QUORUM_SILENCE_MAX)?;
        let mut admission =
            self.admission(member, caller, commands.iter().map(Bytes::len).sum())?;
        let form = self.batch_form(member, commands.len());

        // `answers` has an element for each command, which is `None` if the command goes into the log.
        let mut answers = Vec::with_capacity(commands.len());
        let mut logged = Vec::with_capacity(commands.len());
        for encoded in commands {
            answers.push(match admission.admit_encoded(encoded, form).await {
                Ok(Some(command)) => {
                    logged.push(command);
                    None
                }
                Ok(None) => Some(KvResponse::Deferred),
                Err(declined) => Some(KvResponse::Declined(declined)),
            });
        }

        let is_shared = form == BatchForm::Shared && !logged.is_empty();
        let committed = if is_shared {
            commit_shared(member, logged).await
        } else {
            commit(member, logged).await
        };

        // The results have the order of the logged commands, so they fill the gaps one by one.
        let mut committed = committed.into_iter();
        let response =
            |answer: Option<_>| answer.or_else(|| committed.next()).unwrap_or(KvResponse::Deferred);
        Ok(answers.into_iter().map(response).collect())
    }

    /// Returns the state of a feature that all voters and learners need.
    pub(in crate::kv) fn rollout(&self, member: &KvMember, feature: Feature) -> Rollout {
        // A member that has left the mesh may return with an earlier release, as long as that can follow the log.
        let assumed = if member.state().has_shared_entries() {
            FeatureSet::ALL.without(&[Feature::KvLargeCommits])
        } else {
            FeatureSet::NONE
        };
        self.rollout_assuming(member, feature, assumed)
    }

    /// As [`rollout`](Self::rollout), if members that have left the mesh have the `assumed` features.
    fn rollout_assuming(
        &self,
        member: &KvMember,
        feature: Feature,
        assumed: FeatureSet,
    ) -> Rollout {
        let members = member.members();
        let call = &self.0.call;
        let nodes = members.voters.union(&members.learners).filter_map(|member| member.node().ok());
        let announced = nodes.map(|node| (node, call.features_of(node).unwrap_or(assumed)));
        feature.rollout(call.features_of(self.0.node).unwrap_or_default(), announced)
    }

    /// Returns the form in which all members can apply a batch of `count` commands.
    fn batch_form(&self, member: &KvMember, count: usize) -> BatchForm {
        let has_begun = member.state().has_shared_entries();
        let all_have = |feature| self.rollout(member, feature) == Rollout::Active;
        // Earlier releases cannot follow a log with a shared entry. So the first one waits until the members are settled.
        let may_begin = || count > 1 && !member.members().is_changing;
        if (has_begun || may_begin()) && all_have(Feature::KvSharedEntries) {
            BatchForm::Shared
        } else if all_have(Feature::KvBatches) {
            BatchForm::Separate
        } else {
            BatchForm::Reencoded
        }
    }

    /// Reserves capacity for commands of `len` bytes.
    fn admission<'a>(
        &'a self,
        member: &'a KvMember,
        caller: &'a Caller,
        len: usize,
    ) -> Result<WriteAdmission<'a>, KvErrorResponse> {
        let growing = &self.0.growing_len;
        let capacity = self.reserve(caller.node(), len)?;
        let growth = growing.take(caller.node(), len)?;

        // No command adds more than its own length. Near a limit that bound is too coarse, so it is released, and
        // each transaction reserves its exact growth.
        let limit = self.volume_limit(member);
        let state = member.state();
        let len = size(growing.used());
        let is_within_quota =
            state.is_far_from_quota(self.quota(), len) && volumes::has_space(limit, &state, len);
        let held = if is_within_quota { vec![capacity, growth] } else { vec![capacity] };
        Ok(WriteAdmission { server: self, member, caller, held, is_within_quota })
    }

    /// Reserves the bytes that a transaction adds to the store, within the quota. If only the writes under way would exceed
    /// that, the client tries again.
    fn reserve_growth(
        &self,
        member: &KvMember,
        node: NodeId,
        txn: &Txn,
    ) -> Result<Option<CapacityInUse<'_>>, KvErrorResponse> {
        let state = member.state();
        let growing = &self.0.growing_len;
        let growth = state.growth(&txn.then).max(state.growth(&txn.otherwise));
        let limit = self.volume_limit(member);
        volumes::check(limit, &state, txn, growth)?;
        if growth == 0 {
            return Ok(None);
        }

        let reserved = growing.take(node, usize::try_from(growth).unwrap_or(usize::MAX))?;
        // The load is that of the other writes, without the growth that was just reserved.
        let load = WriteLoad {
            node: node.into(),
            own_len: size(growing.used_by(node)).saturating_sub(growth),
            all_len: size(growing.used()).saturating_sub(growth),
        };
        let fits = state.check_quota(txn, self.quota(), load).is_ok()
            && volumes::check(limit, &state, txn, growth + load.all_len).is_ok();
        if fits {
            return Ok(Some(reserved));
        }

        // The refusal is final only if the transaction does not fit without the other writes either.
        state.check_quota(txn, self.quota(), WriteLoad::idle(node.into()))?;
        Err(KvErrorResponse::Busy("the writes under way may fill the store".to_owned()))
    }
}

impl WriteAdmission<'_> {
    /// Checks a command of a batch, and returns its encoding for the log; `None` if the command has to be sent alone.
    async fn admit_encoded(
        &mut self,
        encoded: Bytes,
        form: BatchForm,
    ) -> Result<Option<Bytes>, KvErrorResponse> {
        let Self { member, caller, .. } = *self;
        let request = match CompactPut::decode(&encoded) {
            Some(put) if form == BatchForm::Shared && self.is_within_quota => {
                // Such a put is valid, and has neither a lease nor a reserved key.
                caller.check_path(PartPath::One(put.key)).map_err(KvErrorResponse::Forbidden)?;
                return Ok(Some(encoded));
            }
            Some(put) => put.to_request(),
            None => wire::read(&encoded).map_err(unreadable)?,
        };

        if !wire::fits_batch(&request.command, encoded.len()) {
            return Ok(None);
        }
        validate::command(&request.command)?;
        permissions::check_command_keys(member, caller, &request.command)?;
        permissions::check_command(member, caller, &request.command).await?;
        self.admit(&request.command).await?;

        // The client's bytes are logged only if they have no further field, which voters might read as the leader's.
        let is_entry =
            form != BatchForm::Reencoded && encoded.first() == Some(&SESSION_REQUEST_MARKER);
        Ok(Some(if is_entry { encoded } else { wire::write(&request).map_err(unreadable)? }))
    }

    /// Checks a permitted command against the state and the limits.
    async fn admit(&mut self, command: &Command) -> Result<(), KvErrorResponse> {
        let Self { server, member, caller, .. } = *self;
        let node = caller.node();
        match command {
            Command::Grant { .. } => server.0.leases.check_share(node)?,
            Command::Txn(txn) if !self.is_within_quota => {
                self.held.extend(server.reserve_growth(member, node, txn)?);
            }
            _ => {}
        }
        server.0.leases.check_claims(member, command).await
    }
}

/// Returns true for a transaction that only puts keys of the placement. Its host needs none of the earlier values.
fn is_claim(txn: &Txn) -> bool {
    let puts_placement =
        |op: &TxnOp| matches!(op, TxnOp::Put { key, .. } if key.starts_with(PLACEMENT.as_bytes()));
    txn.otherwise.is_empty() && txn.then.iter().all(puts_placement)
}

const fn is_wide(command: &Command) -> bool {
    matches!(command, Command::Txn(txn) if txn.then.len() > OPS_MAX)
}

/// Proposes commands as one entry, and waits for their responses.
async fn commit_shared(member: &KvMember, commands: Vec<Bytes>) -> Vec<KvResponse> {
    let count = commands.len();
    let entry = shared_entry(&commands);
    drop(commands);
    match commit(member, vec![entry]).await.pop() {
        Some(KvResponse::Applied(responses)) => wire::read(&responses).unwrap_or_default(),
        failure => vec![failure.unwrap_or(KvResponse::Deferred); count],
    }
}

/// Proposes entries, and waits for their results.
async fn commit(member: &KvMember, entries: Vec<Bytes>) -> Vec<KvResponse> {
    let timeout = APPLY_TIMEOUT + transfer_time(entries.iter().map(Bytes::len).sum());
    let mut proposals = Vec::with_capacity(entries.len());
    for entry in entries {
        proposals.push(member.submit(entry).await);
    }

    // After a full disk, the commands are applied once it has space, unless the member ends before.
    let mut given_up = pin!(tokio::time::timeout(timeout, member.disk_filled()));
    let unknown =
        |reason, leader| KvResponse::Declined(KvErrorResponse::Unknown { reason, leader });
    let mut responses = Vec::with_capacity(proposals.len());
    let mut failure = None;
    for proposal in proposals {
        responses.push(match &failure {
            // `given_up` has completed, and must not be polled again.
            Some(failure) => KvResponse::clone(failure),
            None => tokio::select! {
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
