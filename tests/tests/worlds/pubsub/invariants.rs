//! Invariants that hold for any faults and kills.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use macula_infra::pubsub::{DeliveryReport, DropReason};
use macula_tests::world::{Entry, Part};

use super::history::{Got, History, IncarnationId};
use super::load::{Load, QUEUE_LEN, is_at_least_once};
use super::observation::{End, Observation, Op};

type Verdict = Result<(), String>;

/// Period before a violation whose events are reported with it.
const NEAR: Duration = Duration::from_secs(1);

/// Checks all invariants. A violation begins with the name of its invariant.
pub(crate) fn check(entries: &[Entry<Observation>], load: &Load) -> Verdict {
    let history = History::of(entries, load.topology);
    let all: [(&str, Verdict); 10] = [
        ("everything_was_killed", everything_was_killed(&history, load.kills)),
        ("nothing_fails", nothing_fails(&history)),
        ("received_messages_were_published", received_messages_were_published_and_wanted(&history)),
        ("no_duplicates", no_duplicates(&history, load.stops)),
        ("one_group_member_receives", one_group_member_receives(&history)),
        ("messages_arrive_in_order", messages_arrive_in_order(&history)),
        ("each_copy_ends", each_copy_ends(&history)),
        ("delivered_messages_were_handled", delivered_messages_were_handled(&history)),
        ("reports_match_received_messages", reports_match_received_messages(&history, load.stops)),
        ("at_least_once_messages_arrive", at_least_once_messages_arrive(&history, load.crashes)),
    ];
    all.into_iter().try_for_each(|(name, held)| held.map_err(|reason| format!("{name}: {reason}")))
}

fn everything_was_killed(history: &History<'_>, kills: &[Part]) -> Verdict {
    for node in history.incarnations.keys() {
        let killed = history.killed.iter().filter(|((of, _), ..)| of == node);
        let killed: BTreeSet<Part> = killed.map(|(_, part, _)| *part).collect();
        if let Some(part) = kills.iter().find(|part| !killed.contains(part)) {
            return Err(format!("{part:?} of node {node} was never killed"));
        }
    }
    Ok(())
}

/// Each copy that was accepted ends, and in bounded time.
fn each_copy_ends(history: &History<'_>) -> Verdict {
    match history.stuck.first() {
        Some((by, at, report)) => {
            let pending = report.pending();
            Err(format!("{pending} copies of {by:?} have not ended at {at:?}: {report:?}"))
        }
        None => Ok(()),
    }
}

/// Publishing gives a result, and no error.
fn nothing_fails(history: &History<'_>) -> Verdict {
    for (op, sent) in &history.sent {
        if let Some(End::Failed(reason)) = sent.end {
            return Err(format!("{op:x?} was not published: {reason}"));
        }
    }
    Ok(())
}

fn received_messages_were_published_and_wanted(history: &History<'_>) -> Verdict {
    for got in &history.got {
        let sent =
            history.sent.get(&got.op).ok_or_else(|| format!("no node has published {got:x?}"))?;
        if sent.topic != got.topic || !history.topology.wants(got.by.0, got.topic) {
            return Err(format!("{got:x?} was published to another topic: {sent:?}"));
        }
        if sent.end == Some(&End::Not) {
            return Err(format!("{got:x?} arrived, although it was not accepted"));
        }
    }
    Ok(())
}

/// At-most-once messages arrive once. At-least-once messages may arrive again if one of the two
/// ends was restarted, or a subscriber has stopped.
fn no_duplicates(history: &History<'_>, stops: bool) -> Verdict {
    let mut first: BTreeMap<(usize, Op), &Got> = BTreeMap::new();
    for got in &history.got {
        let Some(before) = first.insert((got.by.0, got.op), got) else { continue };
        let ends = [got.by.0, got.op.by().0];
        let is_killed = history.killed.iter().any(|((node, _), part, at)| {
            *part == Part::PubSub && ends.contains(node) && *at <= got.at
        });
        let is_crashed = history.crashed.keys().any(|(node, _)| ends.contains(node));
        if !is_at_least_once(got.topic) || !(is_killed || is_crashed || stops) {
            return Err(format!("{got:x?} came twice, and before that {before:x?}"));
        }
    }
    Ok(())
}

/// At-most-once messages reach only one member of a queue group.
fn one_group_member_receives(history: &History<'_>) -> Verdict {
    let mut first: BTreeMap<(usize, Op), &Got> = BTreeMap::new();
    for got in history.got.iter().filter(|got| !is_at_least_once(got.topic)) {
        let subscriber = history.topology.subscriber(got.by.0);
        if let Some(before) = first.insert((subscriber, got.op), got) {
            return Err(format!("{got:x?}, and before that {before:x?}"));
        }
    }
    Ok(())
}

/// Messages of one topic and priority come in the order of their publisher; those that come again
/// aside, and those that a group got because one of its members had gone.
fn messages_arrive_in_order(history: &History<'_>) -> Verdict {
    let mut last: BTreeMap<(IncarnationId, IncarnationId, usize, u8), u64> = BTreeMap::new();
    let mut seen: BTreeSet<(IncarnationId, Op)> = BTreeSet::new();
    let may_be_late = |got: &Got| history.topology.is_queue_group && is_at_least_once(got.topic);
    let all = history.got.iter().filter(|got| !may_be_late(got));
    for got in all.filter(|got| seen.insert((got.by, got.op))) {
        let last = last.entry((got.by, got.op.by(), got.topic, got.priority)).or_default();
        if got.sequence <= *last {
            let killed = history.killed.iter().filter(|((node, _), ..)| *node == got.by.0);
            let killed: Vec<_> = killed.map(|(_, part, at)| (part, at)).collect();
            let numbers = history.got.iter().filter(|other| {
                (other.by.0, other.op.by(), other.topic) == (got.by.0, got.op.by(), got.topic)
            });
            let near: Vec<String> = numbers
                .filter(|other| other.at + NEAR >= got.at && other.at <= got.at)
                .map(|other| format!("{:x}/{} {:?}", other.sequence, other.priority, other.at))
                .collect();
            return Err(format!("{got:x?} came after {last:x}; killed: {killed:?}; {near:?}"));
        }
        *last = got.sequence;
    }
    Ok(())
}

fn of(report: &DeliveryReport, reason: DropReason) -> u64 {
    report.dropped.get(&reason).copied().unwrap_or_default()
}

/// An at-least-once message counts as delivered only if its subscriber has read it, even if that
/// subscriber has stopped or crashed since.
fn delivered_messages_were_handled(history: &History<'_>) -> Verdict {
    for (by, (_, reports)) in &history.settled {
        let own =
            history.got.iter().filter(|got| got.op.by() == *by && is_at_least_once(got.topic));
        let copy = |got: &Got| ((!history.topology.is_queue_group).then_some(got.by), got.op);
        let handled = u64::try_from(own.map(copy).collect::<BTreeSet<_>>().len()).unwrap();
        if handled < reports.at_least_once.delivered {
            return Err(format!(
                "{handled} copies of {by:?} were handled: {:?}",
                reports.at_least_once
            ));
        }
    }
    Ok(())
}

/// Each copy of a message ends once, and as its subscriber saw it.
fn reports_match_received_messages(history: &History<'_>, stops: bool) -> Verdict {
    for (by, (at, reports)) in &history.settled {
        if !history.is_alive(*by) {
            continue;
        }
        let report = &reports.all;
        let ended = report.delivered + report.expired + report.dropped();
        if report.accepted != ended {
            return Err(format!("{by:?} has reported {ended} ends: {report:?}"));
        }
        let is_counted = |got: &&Got| {
            got.op.by() == *by && history.sent.get(&got.op).is_some_and(|sent| sent.at <= *at)
        };
        // A queue group counts as one subscriber, whichever member has received the copy.
        let copy = |got: &Got| match history.topology.is_queue_group {
            true => (None, got.op),
            false => (Some(got.by), got.op),
        };
        let copies: BTreeSet<(Option<IncarnationId>, Op)> =
            history.got.iter().filter(is_counted).map(copy).collect();
        let seen = u64::try_from(copies.len()).unwrap();
        // Messages queued for a slow subscriber are lost with its node.
        let crashed =
            history.crashed.keys().filter(|(node, _)| history.topology.is_slow(*node)).count();
        let unread = u64::try_from(crashed * QUEUE_LEN).unwrap();
        let unknown = of(report, DropReason::NodeLost) + of(report, DropReason::Restarted);
        // At-most-once messages count as delivered in the queue of a subscriber that then stops.
        if (seen + unread < report.delivered && !stops) || seen > report.delivered + unknown {
            return Err(format!("{seen} copies of {by:?} were seen, but the report is {report:?}"));
        }
    }
    Ok(())
}

/// At-least-once messages are dropped only if the subscriber's node is lost.
fn at_least_once_messages_arrive(history: &History<'_>, crashes: bool) -> Verdict {
    for (by, (_, reports)) in &history.settled {
        let report = &reports.at_least_once;
        let lost = of(report, DropReason::NodeLost) + of(report, DropReason::NodeGone);
        let allowed = if crashes { lost } else { 0 };
        let allowed = allowed + of(report, DropReason::Restarted);
        if report.expired > 0 || report.dropped() > allowed {
            return Err(format!("{by:?} has lost at-least-once messages: {report:?}"));
        }
    }
    if crashes {
        return Ok(());
    }
    let mut seen: BTreeMap<Op, BTreeSet<usize>> = BTreeMap::new();
    for got in &history.got {
        seen.entry(got.op).or_default().insert(history.topology.subscriber(got.by.0));
    }
    // The publisher counts the messages lost by its own restart. No more than those are missing.
    let mut missing: BTreeMap<IncarnationId, (u64, Op)> = BTreeMap::new();
    for (op, sent) in history.sent.iter().filter(|(_, sent)| is_at_least_once(sent.topic)) {
        let Some(End::Accepted(subscribers)) = sent.end else { continue };
        let by = seen.get(op).map_or(0, BTreeSet::len);
        let is_over = history.settled.get(&op.by()).is_some_and(|(reports, _)| *reports > sent.at);
        if is_over && by < *subscribers {
            let missing = missing.entry(op.by()).or_insert((0, *op));
            missing.0 += u64::try_from(subscribers - by).unwrap();
        }
    }
    for (by, (missing, first)) in missing {
        let counted = history
            .settled
            .get(&by)
            .map_or(0, |(_, reports)| of(&reports.at_least_once, DropReason::Restarted));
        if missing > counted {
            let which =
                format!("{missing} promised copies of {by:?}, {first:x?} the first of them");
            return Err(format!("{which}, were accepted and not got; {counted} are counted"));
        }
    }
    Ok(())
}
