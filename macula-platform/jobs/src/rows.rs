//! Rows of a queue. Their keys and values are a stored format.
//!
//! | key | value |
//! |---|---|
//! | `ready/NUMBER` | jobs that wait for a worker, or run. Those of one priority that arrive together share a row |
//! | `delayed/TIME-JOB` | a job that waits for its time |
//! | `blocked/KEY<tab>NUMBER` | a job that waits for earlier ones with its key |
//! | `dead/JOB` | a dead letter |
//! | `delayed/TIME-NUMBER`, `dead/NUMBER` | such jobs in a full store, where they share rows. The numbers are below those of jobs |
//! | `result/TIME-JOB` | jobs with a [`KeptResult`], which expire at that time |
//! | `index/NUMBER` | a page of the [index](crate::index) |
//! | `key/KEY` | [`KeyRow`] |
//! | `unique/KEY` | number of the waiting job with this key |
//! | `once/KEY` | [`JobOnceRow`] |
//! | `expiry/TIME-KEY` | the index of these times. The value is empty, or the [`JobDigest`] of the job |
//!
//! A later release may add fields to jobs, to keys and to the record. This release ignores them, and writes them back.

use std::collections::BTreeSet;
use std::fmt::{self, Write as _};
use std::ops::Range;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::wire;
use macula_platform_entity::{EntityAddress, Error, RowPage};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use crate::encoding::{encode_list, encoded_as_tuple};
use crate::history::JobHistory;
use crate::limits::{ERROR_LEN_MAX, SUSPECT_LOSSES};
use crate::priority::Priority;
use crate::status::JobState;

pub(crate) const READY: &str = "ready/";
pub(crate) const DELAYED: &str = "delayed/";
pub(crate) const BLOCKED: &str = "blocked/";
pub(crate) const DEAD: &str = "dead/";
pub(crate) const RESULT: &str = "result/";
pub(crate) const INDEX: &str = "index/";
pub(crate) const EXPIRY: &str = "expiry/";
pub(crate) const KEY: &str = "key/";
pub(crate) const UNIQUE: &str = "unique/";
pub(crate) const ONCE: &str = "once/";

/// Tables whose rows are lists of jobs.
pub(crate) const JOB_TABLES: [(JobState, &str); 4] = [
    (JobState::Ready, READY),
    (JobState::Delayed, DELAYED),
    (JobState::Blocked, BLOCKED),
    (JobState::Dead, DEAD),
];

/// Numbers that entities give to jobs. Those of a queue are times in microseconds, and so are lower.
pub(crate) const ENTITY_NUMBERS: Range<u64> = (1 << 62)..(1 << 63);

/// Bytes that a job counts beside its body and its key.
const JOB_OVERHEAD: usize = 64;

/// Number of the blocked jobs of each priority that the row of a key names. The last one suffices unless it is cancelled.
const NAMED_BLOCKED_MAX: usize = 4;

/// Maximum length of a decimal number with a separator.
const NUMBER_LEN_MAX: usize = 21;

/// Encoded length of the field `from` of a job, with its name.
const FROM_LEN: usize = 14;

/// Job in a row. Times are milliseconds since the Unix epoch.
///
/// A new job already has `due_ms` and the count of its errors, so that a full store has the space for their changes.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct JobEntry {
    pub(crate) id: u64,
    /// Number that the queue would have given to a job that its entity has numbered.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) arrival: u64,
    pub(crate) body: Bytes,
    /// Time for which the job was enqueued.
    pub(crate) at_ms: u64,
    /// Time of the next attempt, or since which the job is ready or dead.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) due_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) unique: Option<String>,
    /// Key of `unique` that the start of an attempt has freed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) freed: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) report: Option<Box<ReportTarget>>,
    /// Entity that has enqueued the job, unless `report` names it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) sender: Option<Box<EntityAddress>>,
    /// Key of `once` of a job with a `sender`, whose deletion frees the key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) once: Option<Box<str>>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) priority: Priority,
    /// Name of the schedule that has added the job.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) schedule: Option<Box<str>>,
    /// First bytes of the id of the node whose program has enqueued the job, or 0. A number costs a plain job no allocation.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) from: u64,
    /// Trace context of the enqueue, if that was recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) trace: Option<Box<str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) user: Option<Box<str>>,
    /// Node of the last attempt that had a result, if the queue keeps results.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) node: Option<Box<NodeId>>,
    pub(crate) failures: JobFailures,
    /// A full store has no space for further entries.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) history: JobHistory,
    /// True if the job was cancelled during an attempt, and so ends with that attempt.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_cancelled: bool,
    /// Set in the table of results.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) result: Option<Box<KeptResult>>,
    /// True in the copy for a worker, if the queue keeps results.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) keeps_output: bool,
    /// True while the record has a claim to the job.
    #[serde(skip)]
    pub(crate) is_claimed: bool,
    #[serde(skip)]
    pub(crate) unknown: UnknownFields,
}

/// End of a job. Without an output or a cancellation, the job has failed.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KeptResult {
    /// Empty if the worker has not sent the output.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) output: Option<Bytes>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_cancelled: bool,
}

/// Entity and request that get the result of a job.
#[derive(Debug, Clone)]
pub(crate) struct ReportTarget {
    pub(crate) entity: EntityAddress,
    pub(crate) request: String,
}
encoded_as_tuple!(ReportTarget: entity, request);

/// Use of a key of `once`.
pub(crate) struct JobOnceRow {
    /// Number of the job that had the key.
    pub(crate) job: u64,
    pub(crate) until_ms: u64,
}
encoded_as_tuple!(JobOnceRow: job, until_ms);

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct JobFailures {
    pub(crate) errors: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) losses: u32,
    /// Workers of these losses, and the time of the last one. A full store has no space for either.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) lost_by: Vec<LastPull>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) lost_ms: Option<u64>,
    /// Losses whose worker has not returned, and which no longer count against the limit.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) voided: u32,
    /// Losses whose worker has returned. Those are no attempts.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) returned: u32,
    /// Count of attempts that a worker has got while a loss was open. The count does not fall below it.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) attempts_min: Option<u32>,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) undecoded: u32,
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) last_error: String,
    /// True if the entity of a dead letter has got the error.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) is_reported: bool,
}

/// Last pull of a worker before its loss.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LastPull {
    pub(crate) worker: u64,
    pub(crate) serial: u64,
}
encoded_as_tuple!(LastPull: worker, serial);

/// Jobs of one key.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct KeyRow {
    /// Number of those that are ready, running or delayed.
    pub(crate) active: usize,
    /// Range of the numbers of the blocked ones. An operator may have deleted some.
    pub(crate) first: u64,
    pub(crate) end: u64,
    /// Job that has become active last. This field and the next two are hints, which an owner of release 0.4.0 does not update.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) latest: Option<ActiveJob>,
    /// Numbers of the last blocked jobs with a high priority, and with a normal one.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) high: BTreeSet<u64>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) normal: BTreeSet<u64>,
    #[serde(skip)]
    pub(crate) unknown: UnknownFields,
}

/// Job of a key that is ready, runs or is delayed.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ActiveJob {
    pub(crate) job: u64,
    pub(crate) priority: Priority,
}
encoded_as_tuple!(ActiveJob: job, priority);

/// Hashes that tell whether two jobs are equal.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct JobDigest {
    /// Hash of the encoding, which is the same for all versions of a program that write these bytes.
    body: u64,
    /// Hash of the normal form, which is the same for all orders of a hash map.
    normal: u64,
}

/// Stored bytes of a value, if they may have fields of a later release.
#[derive(Debug, Clone, Default)]
pub(crate) struct UnknownFields(Option<Box<[u8]>>);

impl JobDigest {
    pub(crate) fn new(body: &[u8], normal_form: Option<&[u8]>) -> Self {
        Self { body: short_hash(body), normal: short_hash(normal_form.unwrap_or(body)) }
    }

    /// Decodes a row of the index of expiries.
    pub(crate) fn decode(row: &str, value: &[u8]) -> Result<Option<Self>, Error> {
        if value.is_empty() { Ok(None) } else { decode(row, value).map(Some) }
    }

    pub(crate) const fn matches(self, other: Self) -> bool {
        self.body == other.body || self.normal == other.normal
    }
}

/// Returns the first 64 bits of a BLAKE3 hash. That is enough, because a forged collision only drops the forger's own job.
fn short_hash(bytes: &[u8]) -> u64 {
    let mut hash = [0; 8];
    blake3::Hasher::new().update(bytes).finalize_xof().fill(&mut hash);
    u64::from_le_bytes(hash)
}

impl UnknownFields {
    /// Compares a decoded value with its stored bytes.
    pub(crate) fn of(value: &impl Serialize, stored: &[u8]) -> Self {
        if has_all_fields(value, stored) { Self(None) } else { Self(Some(stored.into())) }
    }

    /// Encodes the changed value together with these fields.
    pub(crate) fn encode_with<T: Serialize + DeserializeOwned>(&self, value: &T) -> Bytes {
        let Some(stored) = &self.0 else { return encode(value) };
        wire::encode_over_by_position(value, stored)
            .unwrap_or_else(|error| unreachable!("plain data has an encoding: {error}"))
    }

    /// Returns an upper bound of their length.
    fn len(&self) -> usize {
        self.0.as_ref().map_or(0, |stored| stored.len())
    }
}

/// Returns true if decoding has skipped no field. Releases only add fields, so the length tells that without an allocation.
fn has_all_fields(value: &impl Serialize, stored: &[u8]) -> bool {
    wire::body_len(value).is_ok_and(|len| len == stored.len())
}

impl KeyRow {
    pub(crate) fn decode(row: &str, value: &[u8]) -> Result<Self, Error> {
        let mut key: Self = decode(row, value)?;
        key.unknown = UnknownFields::of(&key, value);
        Ok(key)
    }

    pub(crate) fn note_blocked(&mut self, number: u64, priority: Priority) {
        let numbers = match priority {
            Priority::High => &mut self.high,
            Priority::Normal => &mut self.normal,
            Priority::Low => return,
        };
        numbers.insert(number);
        if numbers.len() > NAMED_BLOCKED_MAX {
            numbers.pop_first();
        }
    }

    /// Passes the numbers of blocked jobs before `first`.
    pub(crate) fn advance_to(&mut self, first: u64) {
        self.first = first;
        self.high.retain(|number| *number >= first);
        self.normal.retain(|number| *number >= first);
    }

    /// Returns the numbers of the blocked jobs that may outrank a priority.
    pub(crate) fn urgent_numbers(&self, own: Priority) -> impl Iterator<Item = u64> {
        let all = [(Priority::High, &self.high), (Priority::Normal, &self.normal)];
        let urgent = all.into_iter().filter(move |(priority, _)| priority.outranks(own));
        urgent.flat_map(|(_, numbers)| numbers.range(self.first..)).copied()
    }

    /// Returns the value of the row. A key without jobs has no row.
    pub(crate) fn to_value(&self) -> Option<Bytes> {
        (self.active > 0).then(|| self.unknown.encode_with(self))
    }
}

impl JobEntry {
    /// Returns a number that grows in the order in which jobs have arrived.
    ///
    /// A stored job without its `arrival` precedes each deletion that the record has.
    pub(crate) fn order(&self) -> u64 {
        if ENTITY_NUMBERS.contains(&self.id) { self.arrival } else { self.id }
    }

    /// Returns the size that counts against the limit of the queue, which is the same in all states.
    pub(crate) fn len(&self) -> usize {
        JOB_OVERHEAD + self.body.len() + self.key.as_ref().map_or(0, String::len)
    }

    /// Returns about the length of the encoding.
    pub(crate) fn encoded_len(&self) -> usize {
        let report = self.report.as_deref().map(|to| to.entity.id().len() + to.request.len());
        self.len()
            + self.unique.as_ref().map_or(0, String::len)
            + self.freed.as_deref().map_or(0, str::len)
            + self.once.as_deref().map_or(0, str::len)
            + self.schedule.as_deref().map_or(0, str::len)
            + self.node.as_ref().map_or(0, |_| JOB_OVERHEAD)
            + self.user.as_deref().map_or(0, str::len)
            + if self.from == 0 { 0 } else { FROM_LEN }
            + self.trace.as_deref().map_or(0, str::len)
            + report.map_or(0, |len| JOB_OVERHEAD + len)
            + self.sender.as_ref().map_or(0, |sender| JOB_OVERHEAD + sender.id().len())
            + self.output().map_or(0, Bytes::len)
            + self.failures.last_error.len()
            + self.failures.lost_by.len() * size_of::<LastPull>()
            + self.history.encoded_len()
            + self.unknown.len()
    }

    /// Returns the output of a job that has succeeded.
    pub(crate) fn output(&self) -> Option<&Bytes> {
        self.result.as_ref()?.output.as_ref()
    }

    /// Returns the entity whose deletion removes the job.
    pub(crate) fn entity(&self) -> Option<&EntityAddress> {
        self.report.as_ref().map(|target| &target.entity).or(self.sender.as_deref())
    }

    pub(crate) fn attempts(&self) -> u32 {
        let losses = self.failures.losses.saturating_add(self.failures.voided);
        self.failures.errors.saturating_add(losses).max(self.failures.attempts_min.unwrap_or(0))
    }

    /// Returns true if a list shows the job with an error.
    pub(crate) const fn has_failed(&self) -> bool {
        let failures = &self.failures;
        let has_counts = failures.errors > 0 || failures.losses > 0 || failures.undecoded > 0;
        has_counts || !failures.last_error.is_empty()
    }

    pub(crate) const fn is_suspect(&self) -> bool {
        self.failures.losses >= SUSPECT_LOSSES
    }

    pub(crate) fn note_error(&mut self, error: &str) {
        self.failures.last_error = shortened(error, ERROR_LEN_MAX);
    }
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

pub(crate) fn shortened(text: &str, len_max: usize) -> String {
    text.split_at(text.floor_char_boundary(len_max)).0.to_owned()
}

pub(crate) fn numbered(table: &str, number: u64) -> String {
    with_number(table, format_args!("{number:016x}"))
}

/// Returns the number or the time with which a key begins.
pub(crate) fn number_of(key: &str) -> u64 {
    let digits = key.split_once('/').and_then(|(_, rest)| rest.get(..16));
    digits.and_then(|digits| u64::from_str_radix(digits, 16).ok()).unwrap_or(0)
}

/// Returns the state of the jobs in a row; `None` if its table has no jobs.
pub(crate) fn state_of(row: &str) -> Option<JobState> {
    JOB_TABLES.into_iter().find(|(_, table)| row.starts_with(table)).map(|(state, _)| state)
}

/// Returns the key of delayed jobs, or without a time that of dead letters.
pub(crate) fn aside(due_ms: Option<u64>, number: u64) -> String {
    match due_ms {
        Some(due_ms) => format!("{DELAYED}{due_ms:016x}-{number:016x}"),
        None => numbered(DEAD, number),
    }
}

pub(crate) fn blocked(key: &str, number: u64) -> String {
    format!("{BLOCKED}{key}\t{number:016x}")
}

/// Returns the position of a blocked job among those of its key.
pub(crate) fn blocked_number(row: &str) -> Option<u64> {
    u64::from_str_radix(row.rsplit('\t').next()?, 16).ok()
}

pub(crate) fn key_row(key: &str) -> String {
    format!("{KEY}{key}")
}

pub(crate) fn unique(key: &str) -> String {
    format!("{UNIQUE}{key}")
}

pub(crate) fn once(key: &str) -> String {
    format!("{ONCE}{key}")
}

pub(crate) fn expiry(until_ms: u64, key: &str) -> String {
    format!("{EXPIRY}{until_ms:016x}-{key}")
}

/// Returns the row of `once` to which a row of the index of expiries belongs.
pub(crate) fn once_of_expiry(row: &str) -> String {
    once(row.split_once('-').unwrap_or_default().1)
}

/// Returns the first possible key of the next page; `None` after the last page. No key has the character U+0000.
pub(crate) fn after_page(page: &RowPage) -> Option<String> {
    let (last, _) = page.rows.last()?;
    page.has_more.then(|| format!("{last}\u{1}"))
}

/// Returns the id of a job as programs see it. No job of another queue has it.
pub(crate) fn job_id(queue: &str, number: u64) -> String {
    with_number(queue, format_args!("-{number}"))
}

/// Joins a text and a formatted number with one allocation. `format!` would begin with none, and grow twice.
fn with_number(text: &str, number: fmt::Arguments<'_>) -> String {
    let mut joined = String::with_capacity(text.len() + NUMBER_LEN_MAX);
    joined.push_str(text);
    joined.write_fmt(number).unwrap_or_else(|_| unreachable!("a string takes each number"));
    joined
}

/// Encodes a value that has only strings, numbers and bytes.
pub(crate) fn encode(value: &impl Serialize) -> Bytes {
    wire::encode(value).unwrap_or_else(|error| unreachable!("plain data has an encoding: {error}"))
}

pub(crate) fn decode<T: DeserializeOwned>(what: &str, value: &[u8]) -> Result<T, Error> {
    wire::decode(value).map_err(|error| {
        Error::Undecodable(format!("{what} of a queue cannot be decoded: {error}"))
    })
}

/// Decodes a row of jobs. Each job keeps its own unknown fields, because jobs move between rows.
pub(crate) fn decode_jobs(row: &str, value: &[u8]) -> Result<Vec<JobEntry>, Error> {
    let mut jobs: Vec<JobEntry> = decode(row, value)?;
    if has_all_fields(&jobs, value) {
        return Ok(jobs);
    }

    // A second pass finds the stored bytes of each job.
    let malformed =
        |error: &dyn fmt::Display| Error::Undecodable(format!("{row} is no list of jobs: {error}"));
    let mut rest = value;
    rmp::decode::read_array_len(&mut rest).map_err(|error| malformed(&error))?;
    for job in &mut jobs {
        let start = rest;
        wire::decode_next::<IgnoredAny>(&mut rest).map_err(|error| malformed(&error))?;
        let (stored, _) = start.split_at(start.len() - rest.len());
        job.unknown = UnknownFields::of(job, stored);
    }
    Ok(jobs)
}

/// Returns the value of a row of jobs. A row without jobs is deleted.
pub(crate) fn encode_jobs(jobs: &[JobEntry]) -> Option<Bytes> {
    if jobs.is_empty() {
        return None;
    }
    if jobs.iter().all(|job| job.unknown.0.is_none()) {
        return Some(encode(&jobs));
    }
    Some(encode_list(jobs.iter().map(|job| job.unknown.encode_with(job))))
}
