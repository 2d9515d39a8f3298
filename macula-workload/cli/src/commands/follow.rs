//! Commands that print a stream of events, one a line, and continue after a restart of the node.

mod resume;

use std::time::Duration;

use macula_core::escape;
use macula_workload::admin::Error;
use serde_json::{Value, json};

use super::client::{TargetArgs, legacy, request_failure, socket};
use super::report::string;
use super::typed::add_json;
use super::{CommandFailure, print, print_json, print_stderr};
pub(super) use resume::{Resume, StreamRequest};

/// Interval of attempts to connect to a node that has stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Output of an event, and its effect on `--count`.
pub(super) enum EventDisposition {
    /// The event is printed and counts.
    Counted(String),
    /// The event is printed and does not count.
    Uncounted(String),
    /// The event is not printed.
    Silent,
}

/// Function that formats an event for people.
type EventFormat<'a> = &'a dyn Fn(&Value) -> anyhow::Result<EventDisposition>;

/// Prints events, one a line, until `count` of them are printed.
/// After a restart of the node the stream continues, and the command reports what may be
/// missed. A candidacy ends instead.
pub(super) fn follow(
    target: &TargetArgs,
    mut resume: Resume,
    count: Option<u64>,
    format_event: EventFormat<'_>,
) -> Result<(), CommandFailure> {
    let socket = socket(target)?;
    let mut printer =
        EventPrinter { is_json: target.json, left: count.unwrap_or(u64::MAX), format_event };
    let mut printed = Ok(());
    // True once the node has stopped during this command.
    let mut was_lost = false;
    let mut has_reported_refusal = false;

    loop {
        let request = resume.request();
        let last_id = resume.last_id();
        let mut has_begun = false;
        let mut each = |value: Value| {
            // The first response only describes the stream.
            if !has_begun {
                has_begun = true;
                if let Some(missed) = resume.on_begin(&value, was_lost) {
                    let repeated = if was_lost { "the node runs again; " } else { "" };
                    print_stderr(&format!("macula: {repeated}{missed}"));
                }
                return true;
            }
            printed = printer.print(&mut resume, value);
            printer.left > 0 && printed.is_ok()
        };
        let Err(error) = legacy::follow(&socket, &request, last_id, &mut each) else {
            return Ok(printed?);
        };

        // Without a majority the start revision of a watch is unknown.
        let is_refused = !has_begun && matches!(error, Error::Failed { .. } | Error::Refused(_));
        if is_refused && resume.waits_for_voters() {
            if !has_reported_refusal {
                has_reported_refusal = true;
                let error = escape::line(&error.to_string()).into_owned();
                print_stderr(&format!(
                    "macula: {error}; waiting for a voter that accepts the watch (Ctrl-C to stop)"
                ));
            }
            std::thread::sleep(POLL_INTERVAL);
            continue;
        }

        let has_stopped = has_begun && matches!(error, Error::Ended { .. } | Error::CutOff { .. });
        // A starting node refuses requests that it serves a moment later.
        let is_restarting = was_lost && !has_begun && !matches!(error, Error::Wrong(_));
        let waits_for_node = resume.can_resume() && (has_stopped || is_restarting);
        if !waits_for_node {
            return Err(request_failure(target, error));
        }

        if has_begun {
            print_stderr("macula: the node has stopped; waiting for its restart (Ctrl-C to stop)");
        }
        was_lost = true;
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Prints the events and notices of a stream.
struct EventPrinter<'a> {
    is_json: bool,
    /// Number of events that are still to be printed.
    left: u64,
    format_event: EventFormat<'a>,
}

impl EventPrinter<'_> {
    fn print(&mut self, resume: &mut Resume, mut value: Value) -> anyhow::Result<()> {
        let mut take = |name| Some(value.as_object_mut()?.remove(name)?.as_str()?.to_owned());
        let notice = take("notice");
        let id = take("event_id");

        let reason = escape::line(string(&value, "why"));
        match notice.as_deref() {
            Some("blocked") => {
                print_stderr(&format!(
                    "macula: the candidate cannot be elected, and tries again: {reason}"
                ));
            }
            // A watch of keys ends with the same words.
            Some("gap") if !resume.waits_for_voters() => print_stderr(&format!("macula: {reason}")),
            Some(_) => {}
            None if resume.was_printed(&value) => {}
            None => {
                if resume.has_payloads() {
                    add_json(&mut value);
                }
                self.event(&value)?;
            }
        }

        match id.and_then(|id| resume.on_id(&id)) {
            Some(revision) => {
                self.line(&json!({ "progress": revision }), &format!("{revision} progress"))
            }
            None => Ok(()),
        }
    }

    fn event(&mut self, value: &Value) -> anyhow::Result<()> {
        match (self.format_event)(value)? {
            EventDisposition::Counted(line) => {
                self.left = self.left.saturating_sub(1);
                self.line(value, &line)
            }
            EventDisposition::Uncounted(line) => self.line(value, &line),
            EventDisposition::Silent => Ok(()),
        }
    }

    fn line(&self, value: &Value, line: &str) -> anyhow::Result<()> {
        if self.is_json { print_json(value) } else { print(&escape::line(line)) }
    }
}
