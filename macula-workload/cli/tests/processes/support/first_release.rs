//! The release of the example before `Usage` got its second version. All other modules are those of the example.

#[path = "../../../../../examples/support/answer.rs"]
mod answer;
#[path = "../../../../../examples/support/conversation.rs"]
mod conversation;
#[path = "../../../../../examples/support/erasure.rs"]
mod erasure;
#[path = "../../../../../examples/support/gateway.rs"]
mod gateway;
#[path = "../../../../../examples/support/list.rs"]
mod list;
#[path = "../../../../../examples/support/message.rs"]
mod message;
#[path = "../../../../../examples/support/model.rs"]
mod model;
#[path = "../../../../../examples/support/server.rs"]
mod server;
#[path = "../../../../../examples/support/time.rs"]
mod time;
#[path = "../../../../../examples/support/tool.rs"]
mod tool;
mod usage;
#[path = "../../../../../examples/support/users.rs"]
mod users;

use macula_workload::{Node, telemetry};

/// Variable with which this test program runs as a server: its folder, its address and that of the model, a line each.
pub(super) const ARGUMENTS: &str = "SUPPORT_FIRST_RELEASE";

/// Runs a server without a page. An approval has more time than a test.
#[tokio::main]
pub(super) async fn run(arguments: &str) {
    let arguments = Vec::from_iter(arguments.lines());
    let options =
        server::Options { listen: arguments[1].parse().unwrap(), approval_timeout_s: 3_600 };
    let model = arguments[2].parse().unwrap();

    let _log = telemetry::start_log("info").unwrap();
    let node = Node::open(arguments[0]).await.unwrap();
    server::start(&node, model, options, axum::Router::new()).await.unwrap();
    node.run_until_signal().await.unwrap();
}
