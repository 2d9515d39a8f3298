//! Checks the database and the hosts of the entities.

use macula_workload::admin::op::entity::EntityKindList;
use macula_workload::admin::op::entity_store::DatabaseFinding;
use macula_workload::admin::{AdminRequest, op};
use serde_json::Value;

use super::super::client::read;
use super::super::runtime;
use super::{CheckContext, Finding};

/// Asks the running node, which has its own settings and knows its cluster. Otherwise the command connects itself.
pub(super) fn database(context: &CheckContext) -> Vec<Finding> {
    let report = match ask(context, op::EntityDiagnose {}).and_then(|it| read(&it).ok()) {
        Some(report) => Ok(report),
        None => {
            runtime().map(|runtime| runtime.block_on(context.config.entities.diagnose_postgres()))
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

/// Checks that stored work has a host. A store that cannot be read is the subject of other checks.
pub(super) fn hosts(context: &CheckContext) -> Vec<Finding> {
    let is_ready = context.status.as_ref().is_some_and(|status| status.ready);
    let response = is_ready.then(|| ask(context, op::EntityKinds {})).flatten();
    let unhosted = response.and_then(|it| read::<EntityKindList>(&it).ok()?.unhosted);
    let waiting = unhosted.into_iter().flatten().filter(|it| it.has_work).map(|it| it.kind);
    let finding = |kind| {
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

fn ask(context: &CheckContext, request: impl Into<AdminRequest>) -> Option<Value> {
    let socket = context.config.admin_socket().filter(|_| context.status.is_some())?;
    request.into().send(&socket).ok()
}
