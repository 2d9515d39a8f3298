//! Commands of clients at the leader: their checks, and their way into the log.

use std::borrow::Cow;
use std::mem::take;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula_core::features::{Feature, FeatureSet, Rollout};
use macula_core::identity::NodeId;
use macula_core::network::{Caller, PartPath};
use macula_platform_raft::timer;
use smallvec::SmallVec;

use super::proposer::SharedCommands;
use super::shares::CapacityInUse;
use super::{KvMember, StoreServer, permissions, rate_limited, read, volumes};
use crate::kv::command::{Command, KvRejection, Txn, TxnOp};
use crate::kv::compact_put::CompactPut;
use crate::kv::division::{HEAD_INDEX, divide};
use crate::kv::hosted_rows;
use crate::kv::limits::{OPS_MAX, PLACEMENT};
use crate::kv::state::log_entry::{LoggedCommand, SHARED_COMMAND_LEN_MAX, large_entry};
use crate::kv::state::quota::WriteLoad;
use crate::kv::validate::{self, size};
use crate::kv::wire::{self, Apply, Consistency, KvErrorResponse, KvResponse};

/// Time without acknowledgements of a majority after which a leader accepts no more commands.
const QUORUM_SILENCE_MAX: Duration = Duration::from_secs(2);

/// First byte of a command with exactly the fields of a [`KvSessionRequest`](crate::kv::command::KvSessionRequest): a map of five entries.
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

/// Form of a single command in the log.
enum EntryForm {
    /// The command has an entry of its own.
    Own(Bytes),
    /// The command is part of a shared entry. Its result is that of the part at `result_index`.
    Shared { parts: SharedCommands, result_index: usize },
}

/// Checks of the commands in one request, with the capacity that they hold until they are applied.
struct WriteAdmission<'a> {
    server: &'a StoreServer,
    member: &'a KvMember,
    caller: &'a Caller,
    held: SmallVec<CapacityInUse<'a>, 2>,
    /// True if the whole request is reserved as growth of the store, so that no command needs a check of the quota.
    is_within_quota: bool,
}

impl StoreServer {
    /// Applies one command.
    pub(super) async fn apply(
        &self,
        member: &KvMember,
        caller: &Caller,
        apply: &Apply,
    ) -> Result<KvResponse, KvErrorResponse> {
        let command = apply.command();
        if apply.is_blind {
            validate::blind_command(command)?;
        } else {
            validate::command(command)?;
        }
        member.may_propose(QUORUM_SILENCE_MAX)?;

        if *command == Command::Open && caller.node() != self.0.node {
            self.0
                .session_rates
                .lock()
                .take(timer::now(), caller.node(), 1)
                .map_err(rate_limited)?;
        }
        permissions::check_command(member, caller, command).await?;

        // A retry needs no further entry. Otherwise a command would never get its response while a commit takes
        // longer than the client's attempt, and retries would add to the load that delays the commits.
        let stored_result = || member.state().stored_result(apply.header(), command);
        if let Some(result) = stored_result() {
            return Ok(KvResponse::Applied(result));
        }

        // The results of a shared entry have a limit. Clients of release 0.1.0 cannot be told to ask again.
        match self.admit_and_commit(member, caller, apply).await? {
            KvResponse::Deferred => stored_result().map(KvResponse::Applied).ok_or_else(|| {
                let reason = "the result of the command is not stored".to_owned();
                KvErrorResponse::Unknown { reason, leader: None }
            }),
            response => Ok(response),
        }
    }

    /// Commits a permitted command in the form that suits it, if it is within the limits.
    async fn admit_and_commit(
        &self,
        member: &KvMember,
        caller: &Caller,
        apply: &Apply,
    ) -> Result<KvResponse, KvErrorResponse> {
        let command = apply.command();
        let compact = match CompactPut::of(apply.header(), command) {
            Some(put) if apply.is_blind && self.shares_entries(member) => Some(put),
            _ => None,
        };
        let mut encoded = match compact {
            Some(put) => put.encode(),
            None => encode_for_log(apply, caller.node())?,
        };

        let mut admission = self.admission(member, caller, encoded.len())?;
        admission.admit(command).await?;
        let proposer = &self.0.proposer;
        let _present = proposer.begin_request();

        let form = if is_wide(command)
            && let Some(parts) = Box::pin(self.divided(member, caller, apply)).await?
        {
            EntryForm::Shared { parts: SharedCommands::new(&parts), result_index: HEAD_INDEX }
        } else if self.takes_large_entry(member, command, apply.is_blind) {
            EntryForm::Own(large_entry(&encoded))
        } else if compact.is_some() || self.is_merged(member, command, encoded.len()) {
            EntryForm::Shared { parts: SharedCommands::new(&[&encoded]), result_index: 0 }
        } else {
            // An undivided wide transaction is refused when it is applied. The session then refuses its duplicates too.
            EntryForm::Own(take(&mut encoded))
        };
        drop(encoded);

        match form {
            EntryForm::Own(entry) => proposer.commit(member, entry).await.map(KvResponse::Applied),
            EntryForm::Shared { parts, result_index } => {
                let responses = proposer.commit_shared(member, parts).await;
                Ok(responses.into_iter().nth(result_index).unwrap_or(KvResponse::Deferred))
            }
        }
    }

    /// Returns true if a command of `len` bytes waits, and shares the next entry with other requests.
    fn is_merged(&self, member: &KvMember, command: &Command, len: usize) -> bool {
        let Command::Txn(txn) = command else { return false };
        if len > SHARED_COMMAND_LEN_MAX || self.0.proposer.awaited_entry(member).is_none() {
            return false;
        }

        // The first shared entry ends the way back to release 0.2.0, which single writes of programs leave open.
        if hosted_rows::is_guarded(txn) {
            self.may_share_entries(member)
        } else {
            self.shares_entries(member)
        }
    }

    /// Returns the commands of a shared entry for a wide transaction, if that is possible.
    async fn divided(
        &self,
        member: &KvMember,
        caller: &Caller,
        apply: &Apply,
    ) -> Result<Option<Vec<Bytes>>, KvErrorResponse> {
        if !self.may_share_entries(member) {
            return Ok(None);
        }

        // A new leader may not have applied the last writes of these rows yet. A read waits for them.
        read(member, Consistency::Lease, |_| ()).await?;
        let growing_len = size(self.0.growing_len.used());
        Ok(divide(&member.state(), growing_len, apply.header(), apply.command(), caller.node()))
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
        commands: &[Bytes],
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

        let proposer = &self.0.proposer;
        let _present = proposer.begin_request();
        let committed = if form == BatchForm::Shared && !logged.is_empty() {
            let commands = SharedCommands::new(&logged);
            drop(logged);
            proposer.commit_shared(member, commands).await
        } else {
            let commit =
                |command: Cow<'_, [u8]>| proposer.commit(member, command.into_owned().into());
            let commits = Vec::from_iter(logged.into_iter().map(commit));
            let response = |result: Result<_, _>| {
                result.map_or_else(KvResponse::Declined, KvResponse::Applied)
            };
            join_all(commits).await.into_iter().map(response).collect()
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

    /// Returns true if the log has shared entries, and may get further ones.
    fn shares_entries(&self, member: &KvMember) -> bool {
        let has_begun = member.state().has_shared_entries();
        has_begun && self.rollout(member, Feature::KvSharedEntries) == Rollout::Active
    }

    /// Returns true if the log may get a shared entry, even if that is its first.
    fn may_share_entries(&self, member: &KvMember) -> bool {
        // Earlier releases cannot follow a log with a shared entry. So the first one waits until the members are settled.
        let has_begun = member.state().has_shared_entries();
        (has_begun || !member.members().is_changing)
            && self.rollout(member, Feature::KvSharedEntries) == Rollout::Active
    }

    /// Returns the form in which all members can apply a batch of `count` commands.
    fn batch_form(&self, member: &KvMember, count: usize) -> BatchForm {
        let is_shared =
            if count > 1 { self.may_share_entries(member) } else { self.shares_entries(member) };
        if is_shared {
            BatchForm::Shared
        } else if self.rollout(member, Feature::KvBatches) == Rollout::Active {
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
        let held = if is_within_quota { [capacity, growth].into() } else { [capacity].into() };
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
    async fn admit_encoded<'c>(
        &mut self,
        encoded: &'c Bytes,
        form: BatchForm,
    ) -> Result<Option<Cow<'c, [u8]>>, KvErrorResponse> {
        let Self { member, caller, .. } = *self;
        let compact = CompactPut::decode(encoded);
        let request = match compact {
            Some(put) if form == BatchForm::Shared && self.is_within_quota => {
                // Such a put is valid, and has neither a lease nor a reserved key.
                caller.check_path(PartPath::One(put.key)).map_err(KvErrorResponse::Forbidden)?;
                return Ok(Some(Cow::Borrowed(encoded)));
            }
            Some(put) => put.to_request(),
            None => wire::read(encoded).map_err(unreadable)?,
        };

        if !wire::fits_batch(&request.command, encoded.len()) {
            return Ok(None);
        }
        validate::command(&request.command)?;
        permissions::check_command_keys(member, caller, &request.command)?;
        permissions::check_command(member, caller, &request.command).await?;
        self.admit(&request.command).await?;

        // A put keeps no replaced value in any form.
        if compact.is_some() {
            if form == BatchForm::Shared {
                return Ok(Some(Cow::Borrowed(encoded)));
            }
            let blind = encode_for_log(&Apply::blind(request), caller.node())?;
            return Ok(Some(Cow::Owned(blind.into())));
        }

        // The client's bytes are logged only if they have no further field, which voters might read as the leader's.
        let is_entry =
            form != BatchForm::Reencoded && encoded.first() == Some(&SESSION_REQUEST_MARKER);
        if is_entry {
            return Ok(Some(Cow::Borrowed(encoded)));
        }
        Ok(Some(Cow::Owned(wire::write(&request).map_err(unreadable)?.into())))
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

/// Encodes the command of a node as the log has it.
fn encode_for_log(apply: &Apply, node: NodeId) -> Result<Bytes, KvRejection> {
    let mut logged =
        LoggedCommand::with_header(apply.header(), apply.command(), node, apply.lease_use());
    logged.is_blind = apply.is_blind;
    wire::write(&logged).map_err(unreadable)
}

fn unreadable(error: impl ToString) -> KvRejection {
    KvRejection::Unreadable(error.to_string())
}
