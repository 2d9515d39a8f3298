//! Checks the database and the hosts of the entities, and the queues of jobs.

use macula_workload::admin::op::entity::EntityKindList;
use macula_workload::admin::op::entity_store::DatabaseFinding;
use macula_workload::admin::op::job_queue::{QUEUE_KIND, QueueListing};
use macula_workload::admin::{AdminRequest, op};
use macula_workload::config::diagnose_postgres;
use serde_json::Value;

use super::super::client::read;
use super::super::runtime;
use super::{CheckContext, Finding};

/// Asks the running node, which has its own settings and knows its cluster. Otherwise the command connects itself.
pub(super) fn database(context: &CheckContext) -> Vec<Finding> {
    let report = match ask(context, op::EntityDiagnose {}).and_then(|json| read(&json).ok()) {
        Some(report) => Ok(report),
        None => {
            runtime().map(|runtime| runtime.block_on(diagnose_postgres(&context.config.entities)))
        }
    };

    let convert = |DatabaseFinding { is_error, found, advice }| Finding { is_error, found, advice };
    match report {
        Ok(report) => report.findings.into_iter().map(convert).collect(),
        Err(error) => {
            vec![Finding::warning(format!("the database was not checked: {error}"), "try again")]
        }
    }
}

/// Checks that stored work has a host. A node that is not ready, or knows no voters, is the subject of other checks.
pub(super) fn hosts(context: &CheckContext) -> Vec<Finding> {
    let Some(status) = context.status.as_ref().filter(|status| status.ready) else {
        return Vec::new();
    };
    match ask(context, op::EntityKinds {}) {
        None if status.voters.is_none() && status.leader.is_none() => Vec::new(),
        response => unhosted_work(response.as_ref()),
    }
}

/// Checks all queues of the cluster. If the node cannot read them, its own warnings remain.
pub(super) fn queues(context: &CheckContext) -> Vec<Finding> {
    let Some(status) = &context.status else { return Vec::new() };
    let knows_voters = status.voters.is_some() || status.leader.is_some();
    let lacks_quorum = status.warnings.iter().any(|warning| warning.kind == "store_without_quorum");
    let store_works = knows_voters && !lacks_quorum;

    // Without a working store, the request would only wait for its timeout.
    let response = if store_works { ask(context, op::QueueList::default()) } else { None };
    let listing = response.and_then(|json| read::<QueueListing>(&json).ok());

    let of_cluster =
        listing.iter().flat_map(|listing| &listing.queues).flat_map(|queue| &queue.findings);
    // The listing already has the findings of each queue, but not whether this node reaches the queue.
    let of_node = status
        .warnings
        .iter()
        .filter(|warning| warning.subsystem == "jobs")
        .filter(|warning| listing.is_none() || warning.kind == "queue_unreachable");
    let mut findings: Vec<Finding> = of_cluster
        .chain(of_node)
        .map(|warning| Finding::warning(&warning.reason, &warning.remedy))
        .collect();

    if store_works && listing.is_none() && has_queues(context) {
        let advice = "`macula job list` shows the reason";
        findings.push(Finding::warning("the queues were not checked", advice));
    }
    findings
}

fn has_queues(context: &CheckContext) -> bool {
    let list = ask(context, op::EntityKinds {}).and_then(|json| read::<EntityKindList>(&json).ok());
    list.is_some_and(|list| list.kinds.iter().any(|entry| entry.kind == QUEUE_KIND))
}

fn unhosted_work(response: Option<&Value>) -> Vec<Finding> {
    let Some(unhosted) = response.and_then(|json| read::<EntityKindList>(json).ok()?.unhosted)
    else {
        return vec![Finding::warning(
            "the hosts of the entities were not checked: this node cannot read the stored kinds",
            "see `macula entity list`, or check a node that may use all entities and reaches their store",
        )];
    };

    let waiting = unhosted.into_iter().filter(|entry| entry.has_work).map(|entry| entry.kind);
    let finding = |kind| {
        if kind == QUEUE_KIND {
            let advice = "start a node that spawns a queue, and whose roles may use all queues";
            return Finding::warning("queues of jobs have work, and no node owns them", advice);
        }
        Finding::warning(
            format!(
                "messages, reminders or expiries of the kind {kind:?} wait, and no node hosts it"
            ),
            format!(
                "start a host, or delete the entities: see `macula entity list {kind}` and `macula entity waiting {kind}`"
            ),
        )
    };
    waiting.map(finding).collect()
}

/// Sends a request to the node. Returns `None` if the node is not running, or the request fails.
fn ask(context: &CheckContext, request: impl Into<AdminRequest>) -> Option<Value> {
    let socket = context.config.admin_socket()?;
    let is_running = context.status.is_some();
    if is_running { request.into().send(&socket).ok() } else { None }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::unhosted_work;

    #[test]
    fn kinds_that_cannot_be_read_give_a_warning() {
        let list = |it| json!({ "copying": false, "kinds": [], "moves": [], "unhosted": it });
        assert_eq!(unhosted_work(Some(&list(json!([])))), []);
        for response in [None, Some(&list(json!(null)))] {
            assert!(unhosted_work(response)[0].found.contains("not checked"));
        }
    }
}
