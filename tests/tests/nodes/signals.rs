//! A node that runs from its folder until a signal.

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Authority, Keypair, Validity};
use macula_tests::nodes::Wait;
use macula_workload::Node;
use macula_workload::identity::{NODE_CERTIFICATE, NODE_KEY, REALM_CERTIFICATES};
use macula_workload::pubsub::PublishError;

/// Configuration of the node, without access rules.
const CONFIGURATION: &str = "
[node]
name = \"one\"
[transport]
listen = [\"127.0.0.1:0\"]
[tls]
directory = \".\"
";

/// Access rules that are added while the node runs.
const RULES: &str = "
[access]
rules = [{ effect = \"deny\", actions = [\"publish\"], names = [\"news\"] }]
";

/// Writes the files of a node, as `macula init` does.
fn init(folder: &Path) {
    let valid = Validity::from_now(TokioClock.since_epoch(), Duration::from_hours(24));
    let (authority, key) =
        (Authority::generate("test", valid).unwrap(), Keypair::generate().unwrap());
    let certificate = authority.issue(key.node_id(), valid, &[]).unwrap();
    let write = |name: &str, text: &str| std::fs::write(folder.join(name), text).unwrap();
    std::fs::create_dir_all(folder).unwrap();
    write("macula.toml", CONFIGURATION);
    write(REALM_CERTIFICATES, &authority.certificate().to_pem());
    write(NODE_CERTIFICATE, &certificate.to_pem());
    macula_core::identity::file::write_key(&folder.join(NODE_KEY), &key).unwrap();
}

fn signal(name: &str) {
    let pid = std::process::id().to_string();
    let kill = format!("kill -{name} \"$0\"");
    assert!(Command::new("sh").args(["-c", &kill, &pid]).status().unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn node_of_folder_reloads_access_rules_and_stops_on_signals() {
    if macula_tests::process::ran_alone() {
        return;
    }
    let folder =
        Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("node-{}", std::process::id()));
    init(&folder);
    let node = Node::open(&folder).await.unwrap();
    node.pubsub().send("news", "rain").await.unwrap();

    let mut running = Box::pin(node.run_until_signal());
    // From its first poll on, the process handles signals.
    assert!(tokio::time::timeout(Duration::ZERO, &mut running).await.is_err());
    std::fs::write(folder.join("macula.toml"), [CONFIGURATION, RULES].concat()).unwrap();
    signal("HUP");
    let reloaded = Wait::SHORT.until("the new rule applies", async || {
        matches!(node.pubsub().send("news", "rain").await, Err(PublishError::Forbidden(_)))
    });
    tokio::select! {
        ended = &mut running => panic!("the node ended: {ended:?}"),
        () = reloaded => {}
    }

    signal("TERM");
    Wait::SHORT.run("the node stops", running).await.unwrap();
    // The identity is free for the next start.
    let again = Node::open(&folder).await.unwrap();
    assert_eq!(again.id(), node.id());
    again.shutdown().await.unwrap();
    std::fs::remove_dir_all(&folder).unwrap();
}
