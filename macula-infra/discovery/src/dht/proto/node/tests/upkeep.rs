//! Refreshes and renewals in a mesh whose members are known.

use std::time::Duration;

use macula_core::settings::HOUR;
use macula_core::sim::{Address, Faults};

use super::super::harness::{Mesh, contact, key};
use super::super::{Command, Input, Quorum};
use super::{MINUTE, provider};

const NODES: u32 = 30;
const PUBLISHER: Address = Address(0);

fn mesh_of_members() -> Mesh {
    let mut mesh = Mesh::new(1, NODES, Faults::NONE);
    for address in mesh.sim.addresses() {
        let members =
            (0..NODES).map(Address).filter(|other| *other != address).map(contact).collect();
        mesh.sim.input(address, |_| Input::MembersAdded(members));
    }
    mesh.run(MINUTE);
    mesh
}

fn provide(mesh: &mut Mesh, ttl: Duration) {
    let provider = provider(PUBLISHER);
    mesh.ask(PUBLISHER, Command::Provide { provider, ttl, quorum: Quorum::One }).unwrap();
}

fn replicas(mesh: &Mesh) -> Vec<Address> {
    let has_provider = |address: &Address| mesh.provided(*address, key("scoreboard")) > 0;
    mesh.sim.addresses().into_iter().filter(has_provider).collect()
}

fn crash(mesh: &mut Mesh, crashed: Address) {
    mesh.sim.crash(crashed);
    for address in mesh.sim.addresses().into_iter().filter(|address| *address != crashed) {
        mesh.sim.input(address, |_| Input::Gone(contact(crashed).node));
    }
}

fn requests(mesh: &Mesh) -> u64 {
    mesh.sim.machines().map(|(_, node)| node.stats().requests.submitted).sum()
}

#[test]
fn members_send_no_request_until_a_provider_is_about_to_expire() {
    let mut mesh = mesh_of_members();
    provide(&mut mesh, HOUR);
    mesh.run(MINUTE);
    let before = requests(&mesh);
    mesh.run(MINUTE * 45);
    assert_eq!(requests(&mesh), before);
    mesh.run(HOUR * 2);
    assert_eq!(replicas(&mesh).len(), 20);
}

#[test]
fn provider_is_stored_again_soon_after_a_replica_has_departed() {
    let mut mesh = mesh_of_members();
    provide(&mut mesh, HOUR);
    // The first issue may go to more than k nodes.
    mesh.run(HOUR + MINUTE);
    let replica = replicas(&mesh).into_iter().find(|replica| *replica != PUBLISHER).unwrap();
    crash(&mut mesh, replica);
    assert_eq!(replicas(&mesh).len(), 19);
    mesh.run(MINUTE * 3);
    assert_eq!(replicas(&mesh).len(), 20);
}

#[test]
fn provider_outlasts_its_crashed_node_by_five_minutes() {
    let mut mesh = mesh_of_members();
    provide(&mut mesh, HOUR);
    crash(&mut mesh, PUBLISHER);
    mesh.run(MINUTE * 4);
    assert!(replicas(&mesh).len() >= 19);
    mesh.run(MINUTE * 2);
    assert_eq!(replicas(&mesh), []);
}

#[test]
fn node_that_was_taken_for_crashed_provides_again_after_a_pause_or_a_partition() {
    let other = || contact(Address(1));
    let returns =
        [vec![Input::Resumed], vec![Input::Gone(other().node), Input::MembersAdded(vec![other()])]];
    for inputs in returns {
        let mut mesh = mesh_of_members();
        provide(&mut mesh, HOUR);
        for address in mesh.sim.addresses().into_iter().skip(1) {
            mesh.sim.input(address, |_| Input::Gone(contact(PUBLISHER).node));
        }
        mesh.run(MINUTE * 6);
        assert!(replicas(&mesh).len() <= 1);
        for input in inputs {
            mesh.sim.input(PUBLISHER, |_| input);
        }
        mesh.run(MINUTE * 3);
        assert!(replicas(&mesh).len() >= 20);
    }
}
