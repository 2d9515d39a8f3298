//! Networks with NAT routers, in namespaces of a test. The test's own namespace is the internet, and has the relay.

use std::io::Write as _;
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;

use super::super::namespaces::{in_namespaces, run};
use super::super::{Folders, Polling, Running, macula, run_json, text};

/// Address of the relay, in the block that amateur radio has set aside for tests. The QUIC library follows no peer to
/// another address within the blocks for documentation, and `miniupnpd` refuses all reserved ones.
pub(super) const SEED: &str = "44.128.0.1:7400";

/// Only nodes with the role `callee` respond to `node.ping`.
const RULES: &str = r#"access.rules=[{effect="allow",actions=["advertise"],roles=["callee"],names=["node.ping"]},
    {effect="deny",actions=["advertise"],names=["node.ping"]}]"#;

/// Network of a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Network {
    /// The host has a public address.
    Public,
    /// One public port for all peers, open to those that the host has sent to.
    Cone,
    /// The same, on a router that tracks unsolicited packets too.
    Unfiltered,
    /// A random port for each peer.
    Symmetric,
    /// The router drops UDP.
    NoUdp,
}

/// Runs a test in namespaces of its own, in which it can create sites.
pub(crate) fn in_lab(inside: impl FnOnce()) {
    in_namespaces(|| {
        run("mount", &["-t", "tmpfs", "tmpfs", "/run"]);
        shell("", "ip address add 44.128.0.1/32 dev lo; echo 1 > /proc/sys/net/ipv4/ip_forward");
        inside();
    });
}

/// Returns a command in a namespace. The empty name is that of the internet.
pub(crate) fn inside(namespace: &str, program: &str) -> Command {
    if namespace.is_empty() {
        return Command::new(program);
    }
    let mut command = Command::new("ip");
    command.args(["netns", "exec", namespace, program]);
    command
}

/// Runs a script in a namespace, and returns its output.
pub(crate) fn shell(namespace: &str, script: &str) -> String {
    let output = inside(namespace, "sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {}", text(&output.stderr));
    text(&output.stdout)
}

/// Adds rules to the firewall of a namespace.
pub(super) fn firewall(namespace: &str, rules: &str) {
    let mut nft = inside(namespace, "nft").args(["-f", "-"]).stdin(Stdio::piped()).spawn().unwrap();
    nft.stdin.take().unwrap().write_all(format!("{rules}\n").as_bytes()).unwrap();
    assert!(nft.wait().unwrap().success(), "{rules}");
}

/// Returns the public address with this number of the site with an index from 1.
pub(super) fn public_ip(site: u8, number: u8) -> String {
    format!("44.128.0.{}", site * 16 + number)
}

/// Connects a host to the LAN of a site, whose router is `r1` for site 1.
pub(super) fn join_lan(site: u8, host: &str, number: u8) {
    shell(
        "",
        &format!("ip -n r{site} link add to-{host} type veth peer name lan{site} netns {host}"),
    );
    shell(&format!("r{site}"), &format!("ip link set to-{host} master lan up"));
    shell(
        host,
        &format!(
            "ip address add 192.168.{site}.{number}/24 dev lan{site}; ip link set lan{site} up"
        ),
    );
}

/// Creates a site with its hosts.
pub(super) fn site(site: u8, network: Network, hosts: &[&str]) {
    let router = if network == Network::Public { hosts[0].to_owned() } else { format!("r{site}") };
    let (gateway, own) = (public_ip(site, 1), public_ip(site, 2));
    shell(
        "",
        &format!(
            "ip netns add {router}; ip link add site{site} type veth peer name wan netns {router}
        ip address add {gateway}/28 dev site{site}; ip link set site{site} up"
        ),
    );
    shell(
        &router,
        &format!(
            "ip link set lo up; ip address add {own}/28 dev wan; ip link set wan up; ip route add default via {gateway}"
        ),
    );
    if network == Network::Public {
        return;
    }
    shell(
        &router,
        &format!(
        "ip link add lan type bridge; ip address add 192.168.{site}.1/24 dev lan; ip link set lan up
        echo 1 > /proc/sys/net/ipv4/ip_forward"
    ),
    );
    let ports = if network == Network::Symmetric { "fully-random" } else { "" };
    let unsolicited =
        if network == Network::Unfiltered { "" } else { "iifname wan meta l4proto udp drop" };
    let blocked = if network == Network::NoUdp { "meta l4proto udp drop" } else { "" };
    firewall(&router, &format!(
        "table inet lab {{
          chain source {{ type nat hook postrouting priority srcnat; oifname wan masquerade {ports}; }}
          chain own {{ type filter hook input priority filter; {unsolicited}; }}
          chain through {{ type filter hook forward priority filter; {blocked}; }}
        }}"
    ));
    for (number, host) in (2..).zip(hosts) {
        shell("", &format!("ip netns add {host}; ip -n {host} link set lo up"));
        join_lan(site, host, number);
        shell(host, &format!("ip route add default via 192.168.{site}.1"));
    }
}

/// Removes the sites 1 and 2.
pub(super) fn remove_sites() {
    shell("", "ip link delete site1; ip link delete site2; ip -all netns delete");
}

/// Running node of a lab.
pub(super) struct LabNode {
    pub(super) running: Running,
    folder: String,
    host: String,
    sets: Vec<String>,
}

impl LabNode {
    /// Starts the first node of the realm, on the internet.
    pub(super) fn seed(folders: &Folders, sets: &[&str]) -> Self {
        let listen = format!("transport.listen={SEED}");
        Self::start(
            folders,
            "seed",
            "",
            &[],
            &[&[listen.as_str(), "relay.serve=true"], sets].concat(),
        )
    }

    /// Starts a relay on the internet, beside the seed.
    pub(super) fn relay(folders: &Folders) -> Self {
        let (seeds, realm) = (format!("mesh.seeds={SEED}"), folders.at("seed"));
        let listen = format!("transport.listen={}", SEED.replace(":7400", ":7401"));
        Self::start(
            folders,
            "relay",
            "",
            &["--join", &realm],
            &[&listen, &seeds, "relay.serve=true"],
        )
    }

    /// Starts a node that listens on all addresses of its host. Host `b` responds to calls.
    pub(super) fn on(folders: &Folders, host: &str, sets: &[&str]) -> Self {
        let (seeds, realm) = (format!("mesh.seeds={SEED}"), folders.at("seed"));
        let role = if host == "b" { "callee" } else { "caller" };
        let sets = [&["transport.listen=0.0.0.0:7400", seeds.as_str()], sets].concat();
        Self::start(folders, host, host, &["--join", &realm, "--role", role], &sets)
    }

    fn start(folders: &Folders, name: &str, host: &str, init: &[&str], sets: &[&str]) -> Self {
        let folder = folders.at(name);
        let created =
            run_json(&[&["init", &folder, "--json", "--listen", "127.0.0.1:0"], init].concat());
        let node = created["node"].as_str().unwrap().to_owned();
        let sets = [RULES, "admin.listen=none"].iter().chain(sets).map(|set| (*set).to_owned());
        Self::run(node, folder, host.to_owned(), sets.collect())
    }

    fn run(node: String, folder: String, host: String, sets: Vec<String>) -> Self {
        let mut command = inside(&host, env!("CARGO_BIN_EXE_macula"));
        command.args(["run", &folder]).env_remove("MACULA_LOG").env_remove("MACULA_SET");
        command.args(sets.iter().flat_map(|set| ["--set", set]));
        Self { running: Running::run(command, node), folder, host, sets }
    }

    /// Stops the node gracefully, and starts it again from its folder.
    pub(super) fn restart(self) -> Self {
        let Self { running, folder, host, sets } = self;
        let node = running.node.clone();
        running.stop();
        Self::run(node, folder, host, sets)
    }

    fn command(&self, words: &[&str]) -> Output {
        macula(words).args(["--config", &self.folder, "--json"]).output().unwrap()
    }

    /// Starts a command against the node, and discards its output.
    pub(super) fn spawn(&self, words: &[&str]) -> Child {
        macula(words).args(["--config", &self.folder]).stdout(Stdio::null()).spawn().unwrap()
    }

    /// Runs a command against the node, and returns its object whatever the exit code.
    pub(super) fn ask(&self, words: &[&str]) -> Value {
        serde_json::from_slice(&self.command(words).stdout).unwrap_or_default()
    }

    /// Calls another node. The error is the output of the command.
    pub(super) fn call(&self, other: &Self) -> Result<(), String> {
        self.call_with(other, "null")
    }

    /// Calls another node with an argument in JSON, which the response repeats.
    pub(super) fn call_with(&self, other: &Self, argument: &str) -> Result<(), String> {
        let output = self.command(&["rpc", "call", "node.ping", argument, "--within", "5s"]);
        let response = text(&output.stdout);
        if output.status.success() && response.contains(&other.running.node) {
            Ok(())
        } else {
            Err(response + &text(&output.stderr))
        }
    }

    /// Returns true if a call of another node works.
    pub(super) fn calls(&self, other: &Self) -> bool {
        self.call(other).is_ok()
    }

    /// Returns a field of what `macula peers` shows of another node.
    pub(super) fn peer_field(&self, other: &Self, field: &str) -> Value {
        let peers = self.ask(&["peers"])["peers"].as_array().cloned().unwrap_or_default();
        peers
            .iter()
            .find(|peer| peer["node"] == other.running.node)
            .map(|peer| peer[field].clone())
            .unwrap_or_default()
    }

    /// Waits until calls of another node work on a kind of path.
    #[track_caller]
    pub(super) fn until_path(&self, other: &Self, path: &str) {
        let observe = || self.calls(other).then(|| self.peer_field(other, "path"));
        Polling::SLOW.until(path, || match observe() {
            Some(seen) if seen == path => Ok(()),
            Some(seen) => Err(format!("the path is {seen}")),
            None => Err("the call fails".to_owned()),
        });
    }
}
