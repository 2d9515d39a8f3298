//! Audit: denied actions, failed handshakes, and changes of the shared state of a mesh.

#[doc(hidden)]
pub mod metrics;
mod ring;

use std::fmt::Debug;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use macula_core::audit::{ChangeRecorder, RequestOrigin, RequestedChange};
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::json_lines::JsonLines;
use parking_lot::Mutex;
use serde::Serialize;

use ring::{AuditRing, EntrySource};

/// Maximum number of audit entries of each kind that a node stores. The oldest are dropped first,
/// beginning with those of a source that has more than an eighth of all.
pub const AUDITED_MAX: usize = 1_024;

/// Maximum length of a name and of a reason in an entry, in bytes. Peers can influence both.
const TEXT_LEN_MAX: usize = 1_024;

/// Target of the `tracing` event of each entry.
const TARGET: &str = "macula::audit";

/// Audit entry of one denial.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DenialRecord {
    /// Time of the denial since the Unix epoch, by this node's clock.
    pub at: Duration,
    /// Node that was denied the action, if known.
    pub node: Option<NodeId>,
    /// Denied action: an action of the access rules, or `connect`, `store`, `find` or `relay`.
    pub action: &'static str,
    /// Resource; or for a connection, the known identity and address of the peer.
    pub name: String,
    /// Reason of the denial.
    pub why: String,
}

/// Audit entry of one change that was made or refused.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ChangeRecord {
    /// Time of the entry since the Unix epoch, by this node's clock.
    pub at: Duration,
    /// The change, and its origin.
    pub change: RequestedChange,
}

/// Audit of a node. Clones share it.
///
/// The newest [`AUDITED_MAX`] denials of nodes are stored, and as many failed handshakes and changes.
/// So an outsider without a certificate cannot displace entries about nodes.
///
/// Each denial is counted in `macula_access_refused_total`, and each change in
/// `macula_audit_changes_total`. Each entry is also an event of `tracing` with the target
/// `macula::audit`. For each kind there are at most 100 events in a second after a burst of 1,000. One
/// node or address has an eighth of that.
#[derive(Clone)]
pub struct Audit(Arc<Shared>);

struct Shared {
    entries: Mutex<AuditEntries>,
    files: OnceLock<JsonLines>,
}

struct AuditEntries {
    /// Denials of nodes with a proven identity.
    denials: AuditRing<DenialRecord>,
    /// Failed handshakes.
    handshakes: AuditRing<DenialRecord>,
    changes: AuditRing<ChangeRecord>,
}

impl Default for Audit {
    fn default() -> Self {
        let now = TokioClock.now();
        let entries = AuditEntries {
            denials: AuditRing::new(now),
            handshakes: AuditRing::new(now),
            changes: AuditRing::new(now),
        };
        Self(Arc::new(Shared { entries: Mutex::new(entries), files: OnceLock::new() }))
    }
}

impl Debug for Audit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let entries = self.0.entries.lock();
        let denials = entries.denials.len() + entries.handshakes.len();
        let changes = entries.changes.len();
        drop(entries);

        f.debug_struct("Audit").field("denials", &denials).field("changes", &changes).finish()
    }
}

/// Line of an audit file.
#[derive(Serialize)]
struct AuditLine<'a> {
    /// Time in RFC 3339.
    at: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    node: Option<NodeId>,
    #[serde(skip_serializing_if = "Option::is_none")]
    operator: Option<&'a str>,
    action: &'a str,
    name: &'a str,
    allowed: bool,
    #[serde(rename = "why", skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
}

fn shorten(text: &mut String) {
    text.truncate(text.floor_char_boundary(TEXT_LEN_MAX));
}

fn time(since_epoch: Duration) -> String {
    let at = std::time::UNIX_EPOCH.checked_add(since_epoch).unwrap_or(std::time::UNIX_EPOCH);
    humantime::format_rfc3339_millis(at).to_string()
}

impl Audit {
    /// Returns the newest denials and failed handshakes, the oldest first.
    #[must_use]
    pub fn recent(&self) -> Vec<DenialRecord> {
        let entries = self.0.entries.lock();
        let all = entries.denials.iter().chain(entries.handshakes.iter());
        let mut all: Vec<DenialRecord> = all.cloned().collect();
        drop(entries);
        all.sort_by_key(|entry| entry.at);
        all
    }

    /// Returns the newest changes, the oldest first.
    #[must_use]
    pub fn changes(&self) -> Vec<ChangeRecord> {
        self.0.entries.lock().changes.iter().cloned().collect()
    }

    /// Also writes all later entries to files in a folder, one JSON object a line: `changes.jsonl`,
    /// `denials.jsonl` and `handshakes.jsonl`. Each has at most `file_len_max` bytes and is then renamed
    /// to `changes.jsonl.1`, for instance. Entries that the disk does not take are lost, and counted in
    /// `macula_audit_lost_total`. Only the first call has an effect.
    ///
    /// # Errors
    ///
    /// If the system starts no thread.
    pub fn write_to(&self, folder: PathBuf, file_len_max: u64) -> std::io::Result<()> {
        let on_loss = || ::metrics::counter!(metrics::LOST).increment(1);
        // A node has one folder.
        drop(self.0.files.set(JsonLines::open(folder, file_len_max, on_loss)?));
        Ok(())
    }

    fn write(&self, file: &'static str, line: &AuditLine<'_>) {
        if let Some(files) = self.0.files.get()
            && !files.append(file, line)
        {
            ::metrics::counter!(metrics::LOST).increment(1);
        }
    }

    /// Stores a denial. One without a node counts as a failed handshake.
    pub fn record_denial(&self, mut entry: DenialRecord) {
        ::metrics::counter!(metrics::REFUSED, "action" => entry.action).increment(1);
        shorten(&mut entry.name);
        shorten(&mut entry.why);

        let now = TokioClock.now();
        let stored = entry.clone();
        let (is_logged, file) = {
            let mut entries = self.0.entries.lock();
            match entry.node {
                Some(node) => {
                    let source = EntrySource::Node(node);
                    (entries.denials.push(now, source, stored), "denials.jsonl")
                }
                None => {
                    let source = EntrySource::of_label(&entry.name);
                    (entries.handshakes.push(now, source, stored), "handshakes.jsonl")
                }
            }
        };
        if !is_logged {
            return;
        }

        let DenialRecord { at, node, action, name, why: reason } = entry;
        let line = AuditLine {
            at: time(at),
            node,
            operator: None,
            action,
            name: &name,
            allowed: false,
            reason: Some(&reason),
        };
        self.write(file, &line);

        let node = node.map(|node| node.to_string()).unwrap_or_default();
        tracing::warn!(target: TARGET, node, action, name, why = reason, "denied a request");
    }
}

impl ChangeRecorder for Audit {
    fn record(&self, mut change: RequestedChange) {
        shorten(&mut change.name);
        if let Some(refusal) = &mut change.refusal {
            shorten(refusal);
        }

        let outcome = if change.refusal.is_none() { "made" } else { "refused" };
        let action = change.action;
        ::metrics::counter!(metrics::CHANGES, "action" => action, "outcome" => outcome)
            .increment(1);

        let source = match &change.origin {
            RequestOrigin::Node(node) => EntrySource::Node(*node),
            RequestOrigin::Operator(_) => EntrySource::Other,
        };
        let at = TokioClock.since_epoch();
        let entry = ChangeRecord { at, change: change.clone() };
        let is_logged = self.0.entries.lock().changes.push(TokioClock.now(), source, entry);
        if !is_logged {
            return;
        }

        let RequestedChange { origin, name, refusal, .. } = change;
        let (node, operator, by) = match &origin {
            RequestOrigin::Node(node) => (Some(*node), None, node.to_string()),
            RequestOrigin::Operator(operator) => (None, Some(operator.as_str()), operator.clone()),
        };
        let allowed = refusal.is_none();
        let reason = refusal.as_deref();
        let line = AuditLine { at: time(at), node, operator, action, name: &name, allowed, reason };
        self.write("changes.jsonl", &line);

        match reason {
            None => tracing::info!(target: TARGET, by, action, name, "carried out a change"),
            Some(reason) => {
                tracing::warn!(target: TARGET, by, action, name, why = reason, "refused a change");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use macula_core::audit::{ChangeRecorder as _, RequestOrigin, RequestedChange};
    use macula_core::identity::Keypair;

    use super::{AUDITED_MAX, Audit, DenialRecord, TEXT_LEN_MAX};

    fn denial(node: Option<u8>, at_s: u64) -> DenialRecord {
        let node = node.map(|number| Keypair::from_seed([number; 32]).node_id());
        let (at, name) = (Duration::from_secs(at_s), format!("192.0.2.{}:7", at_s % 250));
        DenialRecord { at, node, action: "connect", name, why: "test".to_owned() }
    }

    #[test]
    fn failed_handshakes_displace_neither_denials_nor_changes() {
        let audit = Audit::default();
        let long = DenialRecord { why: "ä".repeat(TEXT_LEN_MAX), ..denial(Some(1), 0) };
        audit.record_denial(long);
        let origin = RequestOrigin::Operator("uid 0".to_owned());
        let (action, name) = ("raft_remove", "a node".to_owned());
        let change = RequestedChange { origin, action, name, refusal: Some("test".to_owned()) };
        audit.record(change.clone());
        for at_s in 1..=2 * AUDITED_MAX as u64 {
            audit.record_denial(denial(None, at_s));
        }
        let recent = audit.recent();
        assert_eq!((recent.len(), recent[0].node), (AUDITED_MAX + 1, denial(Some(1), 0).node));
        assert_eq!(recent[0].why.len(), TEXT_LEN_MAX);
        let changes: Vec<RequestedChange> =
            audit.changes().into_iter().map(|entry| entry.change).collect();
        assert_eq!(changes, [change]);
    }

    #[test]
    fn audit_writes_entries_as_json_lines_by_kind() {
        let folder = std::env::temp_dir().join(format!("macula-audit-{}", std::process::id()));
        let audit = Audit::default();
        audit.write_to(folder.clone(), 1 << 20).unwrap();
        let node = Keypair::from_seed([1; 32]).node_id();
        let (origin, action, name) =
            (RequestOrigin::Node(node), "raft_remove", "\u{202e}".to_owned());
        audit.record(RequestedChange { origin, action, name, refusal: None });
        // The lines are written by a thread.
        let changes = loop {
            match std::fs::read_to_string(folder.join("changes.jsonl")) {
                Ok(text) if text.ends_with('\n') => break text,
                _ => std::thread::yield_now(),
            }
        };
        std::fs::remove_dir_all(&folder).unwrap();
        let rest = format!(
            "\",\"node\":\"{node}\",\"action\":\"raft_remove\",\"name\":\"\\u202e\",\"allowed\":true}}\n"
        );
        assert!(changes.starts_with("{\"at\":\"") && changes.ends_with(&rest), "{changes}");
    }

    #[tokio::test(start_paused = true)]
    async fn audit_stores_changes_beyond_rate_limit_of_log() {
        let audit = Audit::default();
        for node in [None, Some(1), Some(2)] {
            audit.record_denial(denial(node, 0));
        }
        for number in 0..200 {
            let (origin, name) = (RequestOrigin::Operator("uid 0".to_owned()), number.to_string());
            audit.record(RequestedChange { origin, action: "raft_remove", name, refusal: None });
        }
        assert_eq!(format!("{audit:?}"), "Audit { denials: 3, changes: 200 }");
    }
}
