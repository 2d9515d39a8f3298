//! Batches of reads and writes at a voter.

use bytes::Bytes;
use macula_core::network::{Caller, PartPath};

use super::{KvMember, len_of, permissions, read, read_key};
use crate::kv::limits::PAGE_LEN_MAX;
use crate::kv::state::State;
use crate::kv::validate;
use crate::kv::wire::{BATCH_COUNT_MAX, Consistency, KvErrorResponse, KvRequest, KvResponse};

/// Returns the number of reads or writes in a request, by which limits count it.
pub(super) fn count(request: &KvRequest) -> Result<usize, KvErrorResponse> {
    let (KvRequest::Writes { commands: items, .. } | KvRequest::Reads { keys: items, .. }) =
        request
    else {
        return Ok(1);
    };
    validate::check_count("requests", items.len(), BATCH_COUNT_MAX)?;
    Ok(items.len().max(1))
}

/// Reads keys from one state, after one confirmation by a quorum.
pub(super) async fn read_all(
    member: &KvMember,
    caller: &Caller,
    keys: &[Bytes],
    level: Consistency,
) -> Result<Vec<KvResponse>, KvErrorResponse> {
    let query = |state: &State| keys.iter().map(|key| read_key(state, key)).collect();
    let mut responses: Vec<KvResponse> = read(member, level, query).await?;
    let votes = || permissions::votes(member, caller.node());
    for (key, response) in keys.iter().zip(&mut responses) {
        if let Err(denial) = permissions::check_read(caller, PartPath::One(key), &votes) {
            *response = KvResponse::Declined(KvErrorResponse::Forbidden(denial));
        }
    }
    Ok(responses)
}

/// Returns the response to a batch, which has at most the size of a page.
pub(super) fn response(mut responses: Vec<KvResponse>) -> KvResponse {
    let mut left = PAGE_LEN_MAX;
    for response in &mut responses {
        match left.checked_sub(len_of(response)) {
            Some(rest) => left = rest,
            None => *response = KvResponse::Deferred,
        }
    }
    KvResponse::Batch(responses)
}
