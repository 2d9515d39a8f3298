//! Entities in PostgreSQL, with TLS.

use std::process::Command;

use macula_tests::examples::example;
use macula_workload::test::PostgresServer;
use test_needs::needs;

use super::{entity, host, refusal, run, write};
use crate::gateway::output_of;
use crate::{Folders, HANG_TIMEOUT, Polling, text};

#[needs(slow_tier, postgres)]
#[test]
fn entities_are_copied_to_postgres_over_verified_tls_and_back() {
    let certified = |_| rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let [own, foreign] = [0, 1].map(certified);
    let server =
        PostgresServer::start(Some((&own.cert.pem(), &own.signing_key.serialize_pem()))).unwrap();
    let folders = Folders::new("entity-postgres");
    folders.init("a", None);
    for (name, content) in [
        ("url", server.url() + "?sslmode=verify-full"),
        ("own.pem", own.cert.pem()),
        ("foreign.pem", foreign.cert.pem()),
    ] {
        std::fs::write(folders.at(name), content).unwrap();
    }
    let trusting = |name| {
        [
            format!("entities.postgres_url_file={}", folders.at("url")),
            format!("entities.postgres_ca_file={}", folders.at(name)),
        ]
    };
    let node = host(&folders, &[]);
    write(&folders, "1");
    node.stop();

    let node = host(&folders, &trusting("foreign.pem"));
    assert!(
        refusal(&folders, &["copy", "--to", "postgres"], 1).contains("invalid peer certificate")
    );
    node.stop();
    let node = host(&folders, &trusting("own.pem"));
    assert!(
        entity(&folders, &["copy", "--to", "postgres"])
            .starts_with("copied 1 entity and no messages from embedded to postgres")
    );
    assert_eq!(write(&folders, "1"), "2\n");
    node.stop();

    // Without the URL, the node must not continue with the old rows of the embedded store.
    let node = host(&folders, &[]);
    node.wait_for_log("cannot use their store");
    assert!(
        refusal(&folders, &["call", "hot", "1", "Work", "\"Read\"", "--within", "3s"], 1)
            .contains("cannot use their store")
    );
    Polling::new(HANG_TIMEOUT).interval_ms(100).until("the status names the missing store", || {
        let status = text(&run(&folders, &["status"]).stdout);
        if status.contains("no entity store \"postgres\"") { Ok(()) } else { Err(status) }
    });
    node.stop();
    let node = host(&folders, &trusting("own.pem"));
    assert!(refusal(&folders, &["copy", "--to", "embedded"], 1).contains("--force"));
    entity(&folders, &["copy", "--to", "embedded", "--force"]);
    entity(&folders, &["copy", "--to", "postgres", "--force"]);
    assert!(run(&folders, &["kv", "delete", "--prefix", "macula/entities/"]).status.success());
    entity(&folders, &["copy", "--to", "embedded"]);
    drop(server);
    assert_eq!(write(&folders, "1"), "3\n");
    node.stop();
}

#[needs(postgres)]
#[test]
fn example_keeps_a_table_of_orders_by_a_projection() {
    let server = PostgresServer::start(None).unwrap();
    let report = output_of(Command::new(example("sales")).arg(server.url()));

    assert_eq!(report, "ada 1400, bob 300\nada 500, bob 450");
    assert_eq!(server.sql("SELECT id FROM orders WHERE customer IS NULL").unwrap().trim(), "3");
}
