//! Checks the database of the entities.

use macula_workload::admin::op::entity_store::DatabaseFinding;
use macula_workload::admin::{AdminRequest, op};

use super::super::client::read;
use super::super::runtime;
use super::{CheckContext, Finding};

/// Asks the running node, which has its own settings and knows its cluster. Otherwise the command connects itself.
pub(super) fn database(context: &CheckContext) -> Vec<Finding> {
    let socket = context.config.admin_socket().filter(|_| context.status.is_some());
    let response =
        socket.and_then(|socket| AdminRequest::from(op::EntityDiagnose {}).send(&socket).ok());
    let report = match response.and_then(|response| read(&response).ok()) {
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
