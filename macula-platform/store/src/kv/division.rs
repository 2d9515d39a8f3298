//! Division of a [wide](super::limits::WIDE_OPS_MAX) transaction into commands that release 0.3.0 applies.
//!
//! The commands share one log entry, so no reader and no other write comes between them. The *head* has the session and the
//! conditions of the transaction, and puts the key [`DIVIDED`]. Each *part* has some of the writes, and needs that key. So no
//! part runs if a condition fails, or if the session finds the head to be a duplicate.
//!
//! Only two limits could refuse a single part: the size of the values that it replaces, and the fixed size of the store.
//! [`divide`] checks both in advance.

use bytes::Bytes;
use macula_core::identity::NodeId;

use super::command::{Command, Compare, NO_SESSION, SessionHeader, Txn, TxnCondition, TxnOp};
use super::limits::{ALL_LEN_MAX, DIVIDED, OPS_MAX};
use super::state::State;
use super::state::log_entry::{LoggedCommand, SHARED_COMMAND_LEN_MAX};
use super::wire::{self, LeaseUse};

/// Position of the head among the commands. Its result is that of the transaction.
pub(super) const HEAD_INDEX: usize = 1;

/// Length of the keys and values of a part with several writes, in bytes. A shared entry takes commands below 64 KiB.
const PART_LEN_MAX: usize = 56 << 10;

/// Distance that the store must have from its fixed size, in bytes. Writes whose requests have ended may still be applied.
const SIZE_MARGIN: u64 = 32 << 20;

/// Returns the encoded commands of a transaction; `None` if a part would be too long, or might be refused.
///
/// The state has all earlier writes of these rows. The writes under way, with this one, add at most `growing_len` bytes.
pub(super) fn divide(
    state: &State,
    growing_len: u64,
    header: SessionHeader,
    command: &Command,
    node: NodeId,
) -> Option<Vec<Bytes>> {
    let Command::Txn(txn) = command else { return None };
    if !state.has_space_below(ALL_LEN_MAX - SIZE_MARGIN, growing_len) {
        return None;
    }

    let encode = |header: SessionHeader, conditions, then| {
        let command = Command::Txn(Txn { conditions, then, ..Txn::default() });
        let mut logged = LoggedCommand::new(header.with(command), node, LeaseUse::Program);
        logged.is_blind = true;
        wire::write(&logged).ok().filter(|encoded| encoded.len() <= SHARED_COMMAND_LEN_MAX)
    };
    let no_session = SessionHeader { session: NO_SESSION, opened: 0, serial: 0, done_below: 0 };
    let mark = TxnOp::Put { key: DIVIDED.into(), value: Bytes::new(), lease: None };
    let head = encode(header, txn.conditions.clone(), vec![mark])?;
    let unmark = encode(no_session, Vec::new(), vec![TxnOp::Delete(DIVIDED.into())])?;

    // A restore can put any key, so the key is also deleted first.
    let mut commands = vec![unmark.clone(), head];
    let mut rest = txn.then.as_slice();
    while !rest.is_empty() {
        let part = rest.split_off(..part_count(rest))?;
        state.check_found_len(part).ok()?;
        let is_marked = TxnCondition { key: DIVIDED.into(), holds: Compare::Exists };
        commands.push(encode(no_session, vec![is_marked], part.to_vec())?);
    }
    commands.push(unmark);
    Some(commands)
}

/// Returns the number of the first operations that make a part.
fn part_count(ops: &[TxnOp]) -> usize {
    let mut len = 0;
    let fitting = ops.iter().take(OPS_MAX).take_while(|op| {
        len += op.key().len();
        if let TxnOp::Put { value, .. } = op {
            len += value.len();
        }
        len <= PART_LEN_MAX
    });
    fitting.count().max(1)
}
