//! Handoff to new nodes, orderly stops, and limits that callers are told of.

use std::time::Duration;

use macula_core::sim::{Address, Faults};
use macula_infra_transport::contact::Contact;

use super::super::harness::{Mesh, SERVERS_MAX, address_of, contact, key, keypair};
use super::super::{Command, Config, DhtQueryError, DhtQueryResult, Input, ProviderList, Quorum};
use super::{MINUTE, provider};
use crate::dht::proto::records::RecordCondition;
use crate::dht::provider::DhtProviderRecord;
use crate::dht::wire::KademliaRpc;

const SECOND: Duration = Duration::from_secs(1);

fn provide(mesh: &mut Mesh, provider: DhtProviderRecord) -> Result<DhtQueryResult, DhtQueryError> {
    let at = address_of(provider.node());
    mesh.ask(at, Command::Provide { provider, ttl: 5 * MINUTE, quorum: Quorum::One })
}

fn list(mesh: &mut Mesh, at: Address, max: usize) -> ProviderList {
    match mesh.ask(at, Command::Find { key: key("scoreboard"), max }) {
        Ok(DhtQueryResult::Providers(list)) => list,
        other => panic!("{other:?}"),
    }
}

/// Returns two nodes, of which the first stores records of an author that no longer publishes them. The second one
/// has just started, and knows nothing.
fn with_records(count: usize, config: impl Fn(Address) -> Config + 'static) -> Mesh {
    let mut mesh = Mesh::with(1, 2, Faults::NONE, config);
    mesh.sim.crash(Address(1));
    mesh.sim.input(Address(0), |_| Input::Gone(contact(Address(1)).node));
    for number in 0..count {
        let record = mesh.record(Address(7), &number.to_string(), 1, "value");
        let ops = Some(vec![KademliaRpc::store(record)]);
        let from = Contact::new(contact(Address(1)).node, []);
        mesh.sim.input(Address(0), |_| Input::Request { from, is_foreign: false, id: 0, ops });
        mesh.run(Duration::from_millis(10));
    }
    mesh.run(SECOND);
    mesh.sim.start(Address(1));
    mesh
}

fn records_of(mesh: &Mesh, at: Address) -> usize {
    mesh.sim.machine(at).unwrap().stats().records
}

#[test]
fn new_node_gets_more_records_than_request_queue_takes_within_its_rate_limit() {
    let mut mesh = with_records(600, |_| {
        let mut config = Config::default();
        (config.limits.rate_per_s, config.limits.burst) = (500, 600);
        config
    });
    mesh.meet(Address(1), Address(0));
    mesh.run(10 * SECOND);
    assert_eq!(records_of(&mesh, Address(1)), 600);
    assert_eq!(mesh.sim.machine(Address(1)).unwrap().stats().limited, 0);
}

#[test]
fn leaving_node_hands_over_records_that_its_peer_lacks() {
    let mut mesh = with_records(300, |_| Config::default());
    mesh.meet(Address(1), Address(0));
    mesh.run(SECOND);
    // No node notices the restart.
    mesh.sim.crash(Address(1));
    mesh.sim.start(Address(1));
    assert_eq!(mesh.ask(Address(0), Command::Leave), Ok(DhtQueryResult::Left { unconfirmed: 0 }));
    assert_eq!(records_of(&mesh, Address(1)), 300);
}

#[test]
fn leaving_node_reports_records_that_silent_peer_has_not_confirmed() {
    let mut mesh = with_records(3, |_| Config::default());
    mesh.meet(Address(1), Address(0));
    mesh.run(SECOND);
    mesh.sim.crash(Address(1));
    let began = mesh.sim.now();
    assert_eq!(mesh.ask(Address(0), Command::Leave), Ok(DhtQueryResult::Left { unconfirmed: 3 }));
    assert!(mesh.sim.now() - began < 3 * SECOND);
}

#[test]
fn leaving_node_withdraws_its_providers_and_publishes_no_more() {
    let mut mesh = Mesh::new(2, 30, Faults::NONE);
    for at in [Address(4), Address(5)] {
        provide(&mut mesh, provider(at)).unwrap();
    }
    assert_eq!(mesh.ask(Address(4), Command::Leave), Ok(DhtQueryResult::Left { unconfirmed: 0 }));
    assert!(matches!(provide(&mut mesh, provider(Address(4))), Err(DhtQueryError::Busy(_))));
    for at in mesh.sim.addresses() {
        assert!(mesh.provided(at, key("scoreboard")) <= 1, "{at:?} still lists the node");
    }
    let list = list(&mut mesh, Address(20), 10);
    let nodes: Vec<_> = list.providers.iter().map(|found| found.provider().node()).collect();
    assert_eq!((nodes, list.is_complete), (vec![contact(Address(5)).node], true));
}

#[test]
fn few_nodes_return_all_of_many_providers_or_say_that_there_are_more() {
    let clients = 90;
    let mut mesh = Mesh::new(3, 2, Faults::NONE);
    for number in SERVERS_MAX..SERVERS_MAX + clients {
        let (of, now) = (Address(number), mesh.since_epoch());
        let issue = DhtProviderRecord { issued_at: now, expires_at: now + MINUTE, ..provider(of) };
        let provider = issue.sign(keypair(of)).unwrap();
        let ops = Some(vec![KademliaRpc::Provide { provider }]);
        let from = Contact::new(contact(Address(1)).node, []);
        mesh.sim.input(Address(0), |_| Input::Request { from, is_foreign: false, id: 0, ops });
    }
    // The responses to these requests are not for the second node.
    mesh.sim.crash(Address(1));
    mesh.run(SECOND);
    mesh.sim.start(Address(1));
    mesh.sim.input(Address(1), |_| Input::Connected(contact(Address(0))));
    let all = list(&mut mesh, Address(1), 1_000);
    assert_eq!((all.providers.len(), all.is_complete, all.answered), (90, true, 1));
    let some = list(&mut mesh, Address(1), 50);
    assert_eq!((some.providers.len(), some.is_complete), (50, false));
}

#[test]
fn invalid_provider_and_replaced_record_do_not_count_as_publications() {
    let mut mesh = Mesh::with(4, 3, Faults::NONE, |_| {
        let mut config = Config::default();
        config.published.record_every = MINUTE;
        config
    });
    let published = |mesh: &Mesh| mesh.sim.machine(Address(1)).unwrap().stats().published;
    let long = DhtProviderRecord { metadata: vec![0; 2_000].into(), ..provider(Address(1)) };
    assert!(matches!(provide(&mut mesh, long), Err(DhtQueryError::Refused(_))));
    assert_eq!(published(&mesh), 0);
    for author in [1, 2] {
        let record = mesh.record(Address(author), "shared", author.into(), "value");
        assert!(mesh.put(Address(author), record, RecordCondition::Any).is_renewed);
    }
    assert_eq!(published(&mesh), 1);
    mesh.run(2 * MINUTE);
    assert_eq!(published(&mesh), 0);
}

#[test]
fn failed_peer_leaves_routing_table_unless_it_is_a_member() {
    let mut mesh = Mesh::new(5, 4, Faults::NONE);
    mesh.sim
        .input(Address(0), |_| Input::MembersAdded(vec![contact(Address(1)), contact(Address(2))]));
    mesh.sim.crash(Address(2));
    mesh.sim.crash(Address(3));
    mesh.command(Address(0), Command::Lookup { key: key("anything") });
    for gone in [2, 3] {
        let node = contact(Address(gone)).node;
        mesh.sim.input(Address(0), |_| Input::Lost { node, is_connected: false });
    }
    let table = mesh.sim.machine(Address(0)).unwrap().table();
    assert!(
        table.contains(&contact(Address(2)).into()) && !table.contains(&contact(Address(3)).into())
    );
}
