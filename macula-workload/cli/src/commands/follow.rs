//! Commands that print a stream of events, one a line, and continue after a restart of the node.

mod resume;

use std::path::Path;
use std::time::Duration;

use macula_core::escape;
use macula_workload::admin::{self, Error, ExtendedRequest, Request};
use serde_json::{Value, json};

use super::ask::{TargetArgs, socket, unanswered};
use super::typed::add_json;
use super::{CommandFailure, print, print_json, say};
pub(super) use resume::Resume;

/// Interval at which a node that has ended is tried again.
const LOOK_EVERY: Duration = Duration::from_millis(250);

/// Output of an event, and its effect on `--count`.
pub(super) enum EventDisposition {
    /// The event is printed and counts.
    Counts(String),
    /// The event is printed and does not count.
    Aside(String),
    /// The event is not printed.
    Silent,
}

/// Prints events, one a line, until `count` of them are printed. `told` formats an event for
/// people. After a restart of the node the stream continues, and the command reports what may be
/// missed. A candidacy ends instead.
pub(super) fn follow(
    whom: &TargetArgs,
    asked: &Request,
    count: Option<u64>,
    told: impl Fn(&Value) -> EventDisposition,
) -> Result<(), CommandFailure> {
    follow_from(whom, Resume::new(asked.clone()), count, told)
}

/// As [`follow`], from a position.
pub(super) fn follow_from(
    whom: &TargetArgs,
    mut resume: Resume,
    count: Option<u64>,
    told: impl Fn(&Value) -> EventDisposition,
) -> Result<(), CommandFailure> {
    let socket = socket(whom)?;
    let mut printer = EventPrinter { is_json: whom.json, left: count.unwrap_or(u64::MAX), told };
    let (mut is_lost, mut is_refused, mut printed) = (false, false, Ok(()));
    loop {
        let (request, last_id, mut has_begun) = (resume.request(), resume.last_id(), false);
        let each = |value: Value| {
            // The first response only describes the stream.
            if !std::mem::replace(&mut has_begun, true) {
                if let Some(missed) = resume.begins(&value, is_lost) {
                    let again = if is_lost { "the node runs again; " } else { "" };
                    say(&format!("macula: {again}{missed}"));
                }
                return true;
            }
            printed = printer.print(&mut resume, value);
            printer.left > 0 && printed.is_ok()
        };
        let Err(error) = open(&socket, request, last_id, each) else {
            return Ok(printed?);
        };
        // Without a majority the start revision of a watch is unknown.
        if resume.waits_for_voters() && !has_begun && matches!(error, Error::Refused(_)) {
            if !std::mem::replace(&mut is_refused, true) {
                let error = escape::line(&error.to_string()).into_owned();
                say(&format!(
                    "macula: {error}; waiting for a voter that accepts the watch (Ctrl-C to stop)"
                ));
            }
            std::thread::sleep(LOOK_EVERY);
            continue;
        }
        let has_ended = matches!(error, Error::Ended { .. } | Error::CutOff { .. });
        // A node that is being started refuses what it answers a moment later.
        let is_away = is_lost && !has_begun && !matches!(error, Error::Wrong(_));
        if !resume.is_possible() || !(is_away || has_begun && has_ended) {
            return Err(unanswered(error));
        }
        if has_begun {
            say("macula: the node has stopped; waiting for its restart (Ctrl-C to stop)");
        }
        is_lost = true;
        std::thread::sleep(LOOK_EVERY);
    }
}

/// Returns true if the node runs an earlier release, which does not know an extended request.
pub(super) fn is_unknown_request(error: &Error) -> bool {
    matches!(error, Error::Wrong(why) if why.starts_with("invalid request: unknown "))
}

/// Follows a stream with ids and notices, or without them at a node of an earlier release.
fn open(
    socket: &Path,
    request: Request,
    last_event_id: Option<String>,
    mut each: impl FnMut(Value) -> bool,
) -> Result<(), Error> {
    let extended = ExtendedRequest::Follow { request: request.clone(), last_event_id };
    match extended.follow(socket, &mut each) {
        Err(error) if is_unknown_request(&error) => admin::follow(socket, &request, each),
        followed => followed,
    }
}

/// Prints the events and notices of a stream.
struct EventPrinter<F> {
    is_json: bool,
    /// Number of events that are still to be printed.
    left: u64,
    told: F,
}

impl<F: Fn(&Value) -> EventDisposition> EventPrinter<F> {
    fn print(&mut self, resume: &mut Resume, mut value: Value) -> anyhow::Result<()> {
        let mut take = |name| Some(value.as_object_mut()?.remove(name)?.as_str()?.to_owned());
        let (notice, id) = (take("notice"), take("event_id"));
        let why = escape::line(value.get("why").and_then(Value::as_str).unwrap_or_default());
        match notice.as_deref() {
            Some("blocked") => {
                say(&format!("macula: the candidate cannot be elected, and tries again: {why}"));
            }
            // A watch of keys ends with the same words.
            Some("gap") if !resume.waits_for_voters() => say(&format!("macula: {why}")),
            Some(_) => {}
            None if resume.was_told(&value) => {}
            None => {
                if resume.has_payloads() {
                    add_json(&mut value);
                }
                self.event(&value)?;
            }
        }
        match id.and_then(|id| resume.reached(&id)) {
            Some(revision) => {
                self.line(&json!({ "progress": revision }), &format!("{revision} progress"))
            }
            None => Ok(()),
        }
    }

    fn event(&mut self, value: &Value) -> anyhow::Result<()> {
        match (self.told)(value) {
            EventDisposition::Counts(line) => {
                self.left = self.left.saturating_sub(1);
                self.line(value, &line)
            }
            EventDisposition::Aside(line) => self.line(value, &line),
            EventDisposition::Silent => Ok(()),
        }
    }

    fn line(&self, value: &Value, line: &str) -> anyhow::Result<()> {
        if self.is_json { print_json(value) } else { print(&escape::line(line)) }
    }
}
