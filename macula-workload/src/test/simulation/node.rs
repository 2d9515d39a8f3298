//! Node of a simulated network, and its successive incarnations.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use macula_core::counters::{Counters, INCARNATION};
use macula_core::identity::NodeId;
use macula_core::random::SeededRng;
use macula_infra::bootstrap::Seed;
use macula_infra::transport::Sockets;

use super::{HostIdentity, HostResult, PORT, VirtualClock, address};
use crate::config::{Config, DataPath};
use crate::node::Node;

/// Source of a node's incarnation numbers.
#[derive(Debug, Clone)]
pub enum IncarnationSource {
    /// From one on.
    Counted,
    /// By its counters, which outlive it as a file does.
    Stored(Counters),
    /// The wall clock alone, because the counters are lost at each restart.
    WallClock,
}

/// Addresses that a node knows at its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum InitialContacts {
    /// Addresses of all other nodes, with their ids.
    All,
    /// Address of the first node.
    First,
    /// Addresses of all other nodes, without their ids.
    Others,
}

/// Settings and state that all incarnations of a node share.
#[derive(Debug)]
pub struct SimulatedNode {
    /// Index of the node, from 0.
    pub index: usize,
    /// Ids of all nodes.
    pub ids: Arc<[NodeId]>,
    /// Identity of the node.
    pub certificate: HostIdentity,
    /// Seed of its random numbers.
    pub seed: u64,
    /// Configuration, without addresses of other nodes. Each incarnation has subfolders of its own in the folders.
    pub config: Config,
    /// Addresses that the node knows at its start.
    pub contacts: InitialContacts,
    /// True if the node's files are sometimes restored from a backup.
    pub is_restored: bool,
    /// Wall clock of the node.
    pub clock: VirtualClock,
    /// Source of its incarnation numbers.
    pub incarnations: IncarnationSource,
    /// Number of incarnations so far.
    pub started: AtomicU64,
}

impl SimulatedNode {
    /// Returns the number of the current incarnation, from 1.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.started.load(Ordering::Relaxed)
    }

    /// Begins a new incarnation, and returns its number.
    pub fn begin(&self) -> u64 {
        self.started.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Starts this incarnation of the node. Also returns a random number generator for what runs on it.
    ///
    /// # Errors
    ///
    /// If the files cannot be copied, or the node does not start.
    pub async fn start(&self, number: u64) -> HostResult<(Node, SeededRng)> {
        let wide = u64::try_from(self.index)?;
        let mut entropy = SeededRng::from_seed(self.seed ^ (wide << 48) ^ (number << 32));
        let clock = self.clock.clone();
        let credentials = self.certificate.credentials(move || clock.read())?;

        let mut config = self.config.clone();
        take_over(&mut config, number, self.is_restored)?;
        self.introduce(&mut config);
        // The free space of the machine must not change a run.
        config.store_size.ballast_kib = 0;

        // The network knows who has which address.
        let sockets = Sockets::simulated((Ipv4Addr::UNSPECIFIED, PORT).into());
        let wall_ms = u64::try_from(self.clock.read().as_millis())?;
        let (incarnation, counters) = match &self.incarnations {
            IncarnationSource::Counted => (number, Counters::in_memory()),
            IncarnationSource::Stored(counters) => {
                (counters.next(INCARNATION, wall_ms), counters.clone())
            }
            IncarnationSource::WallClock => (wall_ms, Counters::in_memory()),
        };

        let node = Node::builder()
            .config(config)
            .credentials(credentials)
            .counters(counters)
            .simulated(Some(sockets), entropy.next_u64(), incarnation)
            .start()
            .await?;
        Ok((node, entropy))
    }

    /// Sets the addresses that the node knows at its start.
    fn introduce(&self, config: &mut Config) {
        let others = self.ids.iter().enumerate().filter(|(index, _)| *index != self.index);
        if self.contacts != InitialContacts::All {
            config.mesh.advertise = vec![address(self.index)];
        }
        match self.contacts {
            InitialContacts::All => {
                config.peers = others.map(|(index, id)| (*id, vec![address(index)])).collect();
            }
            InitialContacts::First => {
                config.mesh.bootstrap.seeds = vec![Seed::Address(address(0))];
            }
            InitialContacts::Others => {
                let seeds = others.map(|(index, _)| Seed::Address(address(index)));
                config.mesh.bootstrap.seeds = seeds.collect();
            }
        }
    }
}

/// Creates the folders of a new incarnation, with the files of the previous one. As after a crash of
/// the system, an old incarnation cannot hold files of the new one. If restored from a backup, the
/// folders have the files of the incarnation before the previous one.
///
/// # Errors
///
/// If a file cannot be copied.
pub fn take_over(config: &mut Config, number: u64, is_restored: bool) -> std::io::Result<()> {
    let back = if is_restored && number > 2 && number.is_multiple_of(2) { 2 } else { 1 };
    let Config { crdt, consensus, .. } = config;
    for folder in [&mut crdt.folder, &mut consensus.folder] {
        if let DataPath::At(folder) = folder {
            copy(folder, number, number.saturating_sub(back))?;
            if back == 1 {
                // The mark of a voter's folder would tell that this is a copy, and not the folder itself.
                std::fs::remove_file(folder.join("origin")).or_else(missing)?;
            }
        }
    }
    Ok(())
}

/// Accepts that a file does not exist.
fn missing(error: std::io::Error) -> std::io::Result<()> {
    if error.kind() == std::io::ErrorKind::NotFound { Ok(()) } else { Err(error) }
}

fn copy(folder: &mut PathBuf, number: u64, from: u64) -> std::io::Result<()> {
    let before = folder.join(from.to_string());
    folder.push(number.to_string());
    std::fs::create_dir_all(&*folder)?;
    for file in std::fs::read_dir(before).into_iter().flatten() {
        let file = file?;
        std::fs::copy(file.path(), folder.join(file.file_name()))?;
    }
    Ok(())
}
