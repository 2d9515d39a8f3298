//! Fixtures for the tests of several modules.

mod fixtures;

use macula_workload_operations::admin::harness;
use serde_json::Value;

pub(crate) use self::fixtures::*;
use crate::{Config, Node, pubsub};

/// Handles an admin request, and returns its response or its failure.
pub(crate) async fn ask(node: &Node, command: &str, fields: Value) -> Result<Value, Value> {
    harness::ask(&crate::test::admin_context(node), command, fields).await
}
