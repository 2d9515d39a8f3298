//! Whole nodes crash, and start again with each other's addresses.

use std::cell::RefCell;
use std::net::Ipv4Addr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use macula_core::random::SeededRng;
use macula_core::settings::{ms, secs};
use macula_infra::bootstrap::Seed;
use macula_infra::transport::Sockets;
use macula_tests::seeds::FailedSeed;
use macula_tests::world;
use macula_workload::config::DataPath;
use macula_workload::test::simulation::{
    self, RealmIdentities, SimulatedNetwork, VirtualClock, address,
};
use macula_workload::{Config, Node};

/// State that the test shares with its hosts.
struct Placement {
    /// Node of each host.
    nodes: Vec<usize>,
    incarnation: u64,
    /// Number of hosts whose nodes have reached all others in this incarnation.
    ready: usize,
}

/// Only the first start has a seed. Later ones depend on the saved routing table.
fn config(folder: &Path, host: usize, placement: &Placement) -> Config {
    let mut config = simulation::short_timeouts();
    world::meet_quickly(&mut config);
    config.mesh.table_file = DataPath::At(folder.join(placement.nodes[host].to_string()));
    config.mesh.advertise = vec![address(host)];
    config
        .mesh
        .bootstrap
        .seeds
        .extend((placement.incarnation == 1).then(|| Seed::Address(address(0))));
    config
}

async fn reach_all(node: &Node, others: usize) {
    while node.mesh().membership().members().len() < others {
        tokio::time::sleep(ms(50)).await;
    }
    for member in node.mesh().membership().members() {
        while node.mesh().connect(member.contact.node).await.is_err() {
            tokio::time::sleep(ms(50)).await;
        }
    }
}

fn run(seed: u64, count: usize, folder: &Path) -> Result<(), String> {
    let (mut rng, now_ms) = (SeededRng::from_seed(seed), Arc::new(AtomicU64::new(0)));
    let identities = RealmIdentities::simulated(count, None).unwrap().issue().unwrap();
    let shared =
        Rc::new(RefCell::new(Placement { nodes: (0..count).collect(), incarnation: 1, ready: 0 }));
    let mut network = SimulatedNetwork::new(seed, ms(20), 0.01, Arc::clone(&now_ms));
    for host in 0..count {
        let (shared, identities, now_ms, seed) = (&shared, &identities, &now_ms, rng.next_u64());
        network.add_node(host, move || {
            let (placement, clock) = (shared.borrow(), VirtualClock::new(Arc::clone(now_ms)));
            let credentials = identities[placement.nodes[host]].credentials(move || clock.read());
            let (config, incarnation) = (config(folder, host, &placement), placement.incarnation);
            let shared = Rc::clone(shared);
            async move {
                let sockets =
                    Sockets::simulated((Ipv4Addr::UNSPECIFIED, address(host).port()).into());
                let node = Node::builder().config(config).credentials(credentials?);
                let node =
                    node.simulated(Some(sockets), seed ^ incarnation, incarnation).start().await?;
                reach_all(&node, count - 1).await;
                shared.borrow_mut().ready += 1;
                std::future::pending().await
            }
        });
    }
    for _ in 0..4 {
        let deadline = network.elapsed() + secs(30);
        while shared.borrow().ready < count {
            network.step().map_err(|error| error.to_string())?;
            if network.elapsed() > deadline {
                let Placement { nodes, incarnation, .. } = &*shared.borrow();
                return Err(format!("nodes {nodes:?} have not met in incarnation {incarnation}"));
            }
        }
        (0..count).for_each(|host| network.crash(host));
        let mut placement = shared.borrow_mut();
        // Each node gets the address of another one.
        placement.nodes.rotate_left(1 + usize::from(rng.next_u64().to_le_bytes()[0]) % (count - 1));
        (placement.incarnation, placement.ready) = (placement.incarnation + 1, 0);
        drop(placement);
        (0..count).for_each(|host| network.start(host));
    }
    Ok(())
}

#[test]
fn nodes_meet_again_after_they_have_swapped_addresses() -> Result<(), FailedSeed> {
    world::check_all(3, |seed| {
        let name = format!("addresses-{}-{seed}", std::process::id());
        let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        std::fs::create_dir_all(&folder).unwrap();
        let result = run(seed, 2 + usize::try_from(seed % 4).unwrap(), &folder);
        drop(std::fs::remove_dir_all(folder));
        result
    })
}
