//! Checks whether actors of the node fail again and again.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use serde_json::Value;

use super::super::events::{is_failure, line};
use super::super::report::{number, string};
use super::{CheckContext, Finding};

/// Time before now in which failures count.
const RECENT: Duration = Duration::from_secs(10 * 60);

/// Minimum number of failures that are reported. Supervision handles single ones.
const FAILURES_MIN: usize = 3;

/// Checks that few actors have failed recently.
pub(super) fn failures(context: &CheckContext) -> Vec<Finding> {
    find(&context.events, TokioClock.since_epoch()).into_iter().collect()
}

fn find(events: &[Value], now: Duration) -> Option<Finding> {
    let since = now.saturating_sub(RECENT).as_millis();
    let is_recent = |event: &&Value| {
        let is_of_actor =
            string(event, "kind") == "supervision" && event.pointer("/what/life").is_some();
        is_of_actor && is_failure(event) && u128::from(number(event, "at_ms")) >= since
    };
    let failures: Vec<String> = events.iter().filter(is_recent).filter_map(line).collect();
    if failures.len() < FAILURES_MIN {
        return None;
    }

    let last = failures.last()?;
    let found = format!("{} failures of actors in 10 minutes, the last: {last}", failures.len());
    let advice = "see `macula events --failures`, and the log of the node";
    Some(Finding::warning(found, advice))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::find;

    #[test]
    fn doctor_reports_repeated_failures_and_no_single_ones() {
        let reason = json!({ "kind": "panic", "message": "no seat", "location": null });
        let event = |at_ms: u64| {
            let life = json!({ "change": "exited", "reason": reason });
            let what = json!({ "life": life });
            json!({ "kind": "supervision", "path": "workload/sweeper", "at_ms": at_ms, "what": what })
        };
        let now = Duration::from_secs(3_600);
        let recent = [event(3_500_000), event(3_550_000), event(3_599_000)];
        let finding = find(&recent, now).unwrap();
        assert!(finding.found.contains("3 failures") && finding.found.contains("no seat"));
        assert_eq!(find(&recent[1..], now), None);
        assert_eq!(find(&recent, now * 2), None);
    }
}
