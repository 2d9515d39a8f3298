//! Nodes behind NAT routers and firewalls.
//!
//! `MACULA_NAT_PAIRS=all` tries all pairs of networks.

mod idle;
pub(super) mod lab;
#[cfg(feature = "port-mapping")]
mod port_mapping;

use std::time::Duration;

use test_needs::needs;

use lab::{LabNode, Network, firewall, in_lab, join_lan, public_ip, shell, site};

use super::{Folders, Polling, until};

/// Starts the relay, and the nodes `a` and `b` with these settings.
fn start(folders: &Folders, sets: &[&str]) -> [LabNode; 3] {
    [LabNode::seed(folders, &[]), LabNode::on(folders, "a", sets), LabNode::on(folders, "b", sets)]
}

fn two_sites(networks: [Network; 2]) {
    site(1, networks[0], &["a"]);
    site(2, networks[1], &["b"]);
}

/// Checks the path between two networks. A direct one works without the relay.
fn check_pair(networks: [Network; 2], listen: &str) {
    use Network::{NoUdp, Public, Symmetric, Unfiltered};
    let folders = Folders::new(&format!("nat-{:?}-{:?}", networks[0], networks[1]));
    two_sites(networks);
    let [seed, a, b] = start(&folders, &[&format!("transport.listen={listen}")]);
    until("a call", || a.calls(&b));
    let reason = match networks {
        [NoUdp, _] | [_, NoUdp] => Some("udp_blocked"),
        [Symmetric, Symmetric] => Some("both_symmetric"),
        // The probes of the many sockets can reach this router first, which then chooses other ports too.
        [Symmetric, Unfiltered] | [Unfiltered, Symmetric] => Some("no_response"),
        _ => None,
    };
    let is_direct = Polling::SLOW.until(&format!("the path of {networks:?} with {listen}"), || {
        assert_eq!(a.call(&b), Ok(()), "between {networks:?}");
        let (path, path_reason) = (a.peer_field(&b, "path"), a.peer_field(&b, "path_reason"));
        match reason {
            Some("no_response") if path == "punched" => Ok(true),
            Some(reason) if path_reason == reason => Ok(false),
            None if path == "punched" || path == "direct" => Ok(true),
            _ => Err(format!("{path}, because of {path_reason}")),
        }
    });
    let nat = match networks[0] {
        Public => "none",
        Network::Cone | Unfiltered => "cone",
        Symmetric => "symmetric",
        NoUdp => "udp_blocked",
    };
    // The calls keep the name in the cache of the caller, for the call without the seed.
    until(nat, || a.calls(&b) && a.ask(&["status"])["nat"] == nat);
    if is_direct {
        drop(seed);
        assert_eq!(a.call(&b), Ok(()), "without the relay between {networks:?}");
    }
    drop((a, b));
    lab::remove_sites();
}

/// go-libp2p#2913: probes and dials have to leave from the socket that peers observe.
#[needs(slow_tier, namespaces, nft)]
#[test]
fn pairs_of_networks_get_best_path_without_failed_call() {
    use Network::{Cone, NoUdp, Public, Symmetric, Unfiltered};
    in_lab(|| {
        if std::env::var("MACULA_NAT_PAIRS").is_ok_and(|pairs| pairs == "all") {
            let all = [Public, Cone, Unfiltered, Symmetric, NoUdp];
            for pair in all.into_iter().flat_map(|one| all.map(|other| [one, other])) {
                ["[]", "0.0.0.0:7400"].into_iter().for_each(|listen| check_pair(pair, listen));
            }
        } else {
            check_pair([Cone, Cone], "0.0.0.0:7400");
            check_pair([Unfiltered, Unfiltered], "[]");
            check_pair([Symmetric, Cone], "[]");
        }
    });
}

/// iroh#2856: a machine with two interfaces.
#[needs(namespaces, nft)]
#[test]
fn nodes_use_lan_that_is_not_their_default_route() {
    in_lab(|| {
        let folders = Folders::new("nat-lan");
        two_sites([Network::Symmetric; 2]);
        join_lan(2, "a", 3);
        let [_seed, a, b] = start(&folders, &["transport.listen=[]"]);
        a.until_path(&b, "lan");
    });
}

/// tailscale#4404: a probe into the LAN must not have the source address of the VPN.
#[needs(namespaces, nft)]
#[test]
fn node_uses_its_lan_while_a_vpn_takes_all_other_traffic() {
    in_lab(|| {
        let folders = Folders::new("nat-vpn");
        site(1, Network::Symmetric, &["a", "b"]);
        site(2, Network::Symmetric, &[]);
        join_lan(2, "a", 3);
        shell(
            "a",
            "ip route add 0.0.0.0/1 via 192.168.2.1; ip route add 128.0.0.0/1 via 192.168.2.1",
        );
        firewall(
            "b",
            "table ip lab { chain own { type filter hook input priority filter; ip saddr 192.168.2.0/24 drop; }; }",
        );
        let [_seed, a, b] = start(&folders, &["transport.listen=[]"]);
        a.until_path(&b, "lan");
    });
}

#[needs(namespaces, nft)]
#[test]
fn node_that_reaches_relay_over_ipv6_punches_to_peer_with_only_ipv4() {
    in_lab(|| {
        let folders = Folders::new("nat-dual-stack");
        two_sites([Network::Cone; 2]);
        shell(
            "",
            "ip link add six type veth peer name six netns a; ip address add 2001:db8::1/64 dev six nodad; ip link set six up",
        );
        shell("a", "ip address add 2001:db8::2/64 dev six nodad; ip link set six up");
        let listen = format!("transport.listen=[\"{}\", \"[2001:db8::1]:7400\"]", lab::SEED);
        let _seed = LabNode::seed(&folders, &[&listen]);
        let b = LabNode::on(&folders, "b", &[]);
        let sets = ["transport.listen=[\"[::]:7400\"]", "mesh.seeds=[\"[2001:db8::1]:7400\"]"];
        LabNode::on(&folders, "a", &sets).until_path(&b, "punched");
    });
}

/// nebula#760.
#[needs(slow_tier, namespaces, nft)]
#[test]
fn node_without_udp_joins_over_port_443_and_returns_to_udp() {
    in_lab(|| {
        let folders = Folders::new("nat-tcp");
        two_sites([Network::NoUdp, Network::Cone]);
        firewall("r1", "add rule inet lab through iifname lan tcp dport != 443 drop");
        let seed = LabNode::seed(&folders, &["nat.tcp_ports=[443]"]);
        let (a, b) = (LabNode::on(&folders, "a", &[]), LabNode::on(&folders, "b", &[]));
        a.until_path(&b, "relayed_tcp");
        assert_eq!(a.peer_field(&seed, "path"), "tcp");
        assert!(a.ask(&["doctor"]).to_string().contains("UDP does not pass"));
        firewall("r1", "flush chain inet lab through");
        a.until_path(&b, "punched");
    });
}

/// iroh#3461.
#[needs(slow_tier, namespaces, nft)]
#[test]
fn calls_continue_while_addresses_of_router_and_host_change() {
    in_lab(|| {
        let folders = Folders::new("nat-changes");
        two_sites([Network::Cone; 2]);
        let [seed, a, b] = start(&folders, &["transport.listen=[]"]);
        a.until_path(&b, "punched");
        // More changes than a QUIC connection can follow.
        for number in 3..10 {
            let (ip, gateway) = (public_ip(2, number), public_ip(2, 1));
            shell(
                "r2",
                &format!(
                    "ip address flush dev wan; ip address add {ip}/28 dev wan; ip route add default via {gateway}"
                ),
            );
            until(&ip, || {
                b.ask(&["status"])["observed"].to_string().contains(&format!("{ip}:"))
                    && a.calls(&b)
            });
        }
        shell(
            "b",
            "ip address flush dev lan2; ip address add 192.168.2.77/24 dev lan2; ip route add default via 192.168.2.1",
        );
        a.until_path(&b, "punched");
        until("the member", || seed.peer_field(&b, "status") == "alive");
    });
}

/// tailscale#19457.
#[needs(slow_tier, namespaces, nft)]
#[test]
fn direct_path_that_carries_no_data_is_left_for_relay() {
    in_lab(|| {
        let folders = Folders::new("nat-stall");
        two_sites([Network::Cone; 2]);
        // No connection ends by its timeout while the test waits.
        let [_seed, a, b] = start(&folders, &["transport.listen=[]", "transport.idle_timeout=10m"]);
        a.until_path(&b, "punched");
        // Packets of `b` still arrive.
        firewall("r1", &format!("add rule inet lab through ip daddr {} drop", public_ip(2, 2)));
        a.until_path(&b, "relayed_udp");
    });
}

#[needs(slow_tier, namespaces, nft)]
#[test]
fn paths_whose_mtu_falls_are_left_for_tcp_and_relay() {
    use Network::{Cone, Public};
    in_lab(|| {
        for networks in [[Cone, Public], [Public; 2], [Cone; 2]] {
            let folders = Folders::new("nat-mtu");
            two_sites(networks);
            // No connection ends by its timeout while the test waits.
            let [seed, a, b] = start(&folders, &["transport.idle_timeout=10m"]);
            // The first call starts both a dial and hole punching, and either can reach a public node first.
            let has_udp_path = || {
                ["direct", "punched"]
                    .map(serde_json::Value::from)
                    .contains(&a.peer_field(&b, "path"))
            };
            until("a path over UDP", || a.calls(&b) && has_udp_path());

            firewall(
                "",
                "table inet mtu { chain low { type filter hook prerouting priority raw; iifname site1 meta l4proto udp meta length > 1000 drop; }; }",
            );
            let large = format!("{:?}", "x".repeat(1_000));
            Polling::SLOW
                .until(&format!("a large call between {networks:?}"), || a.call_with(&b, &large));
            assert_eq!([&seed, &b].map(|peer| a.peer_field(peer, "path")), ["tcp", "relayed_tcp"]);

            firewall("", "delete table inet mtu");
            lab::remove_sites();
        }
    });
}

/// Firewall of a relay in a container that publishes only its TCP port.
const RELAY_WITHOUT_UDP: &str = "table inet lab { chain own { type filter hook input priority filter; meta l4proto udp drop; }; }";

/// netbird#6034.
#[needs(slow_tier, namespaces, nft)]
#[test]
fn relay_without_udp_is_reached_over_tcp_and_coordinates_punching() {
    in_lab(|| {
        firewall("", RELAY_WITHOUT_UDP);
        // The dials of nodes that listen can also cross, and open a path by chance.
        for listen in ["transport.listen=[]", "transport.listen=0.0.0.0:7400"] {
            let folders = Folders::new("nat-tcp-relay");
            two_sites([Network::Cone; 2]);
            let [seed, a, b] = start(&folders, &[listen]);
            // The relay sees no UDP port, but these routers keep the ports of the nodes' sockets.
            a.until_path(&b, "punched");
            assert_eq!(
                [a.peer_field(&seed, "path"), a.peer_field(&seed, "path_reason")],
                ["tcp", "udp_blocked"]
            );
            lab::remove_sites();
        }
    });
}

#[needs(slow_tier, namespaces, nft)]
#[test]
fn relay_without_udp_carries_calls_of_nodes_that_cannot_punch() {
    in_lab(|| {
        let folders = Folders::new("nat-tcp-relayed");
        two_sites([Network::Symmetric; 2]);
        firewall("", RELAY_WITHOUT_UDP);
        let [_seed, a, b] = start(&folders, &[]);
        a.until_path(&b, "relayed_tcp");
        until("the reason", || a.calls(&b) && a.peer_field(&b, "path_reason") == "udp_blocked");
    });
}

/// iroh#2169.
#[needs(slow_tier, namespaces, nft)]
#[test]
fn busy_direct_path_stays_while_it_loses_packets_and_all_probes() {
    in_lab(|| {
        let folders = Folders::new("nat-loss");
        two_sites([Network::Cone; 2]);
        // The seed stays to store the name: the calls can outlast the 30 s for which the caller remembers it.
        let _seed = LabNode::seed(&folders, &["relay.serve=false"]);
        let relay = LabNode::relay(&folders);
        let [a, b] = ["a", "b"].map(|host| LabNode::on(&folders, host, &["transport.listen=[]"]));
        a.until_path(&b, "punched");
        // Without the relay, no lost path could be punched again. Only packets of QUIC have this bit.
        drop(relay);
        firewall("r1", "add rule inet lab through meta l4proto udp @th,65,1 0 drop");
        firewall(
            "r1",
            "add rule inet lab through meta l4proto udp numgen inc mod 10 == 0 counter drop",
        );
        for call in 0..60 {
            assert_eq!(a.call(&b), Ok(()), "call {call}");
        }
        assert_eq!(a.peer_field(&b, "path"), "punched");
        assert!(
            !shell("r1", "nft list chain inet lab through").contains("packets 0 "),
            "no packet was lost"
        );
    });
}

#[needs(namespaces, nft)]
#[test]
fn nodes_punch_again_after_restart_of_their_actors() {
    in_lab(|| {
        let folders = Folders::new("nat-restart");
        two_sites([Network::Cone; 2]);
        firewall("r1", &format!("add rule inet lab through ip daddr {} drop", public_ip(2, 2)));
        let [_seed, a, b] = start(&folders, &["transport.listen=[]"]);
        a.until_path(&b, "relayed_udp");
        for node in [&a, &b] {
            let restarted = node.ask(&["restart", "infrastructure/services/nat"]);
            assert!(restarted.is_object() && restarted["error"].is_null(), "{restarted}");
        }
        firewall("r1", "flush chain inet lab through");
        a.until_path(&b, "punched");
    });
}

#[needs(slow_tier, namespaces, nft)]
#[test]
fn member_behind_firewall_is_reported_and_then_reached_through_relay() {
    in_lab(|| {
        let folders = Folders::new("nat-firewall");
        two_sites([Network::Public; 2]);
        // Both pass the check of the seed, and cannot reach each other.
        firewall(
            "",
            "table inet lab { chain through { type filter hook forward priority filter; drop; }; }",
        );
        let _seed = LabNode::seed(&folders, &[]);
        let (a, b) = (
            LabNode::on(&folders, "a", &["relay.use=never"]),
            LabNode::on(&folders, "b", &["node.name=b"]),
        );
        until("the finding", || a.ask(&["doctor"]).to_string().contains("cannot connect to b"));
        drop(a);
        std::fs::remove_dir_all(folders.at("a")).unwrap();
        LabNode::on(&folders, "a", &[]).until_path(&b, "relayed_udp");
    });
}

#[cfg(feature = "mdns")]
#[needs(namespaces, nft)]
#[test]
fn nodes_without_seeds_find_each_other_by_mdns() {
    in_lab(|| {
        let folders = Folders::new("nat-mdns");
        site(1, Network::Cone, &["a", "b"]);
        folders.init("seed", None);
        let sets = ["mesh.seeds=[]", "nat.mdns=true"];
        let (a, b) = (LabNode::on(&folders, "a", &sets), LabNode::on(&folders, "b", &sets));
        a.until_path(&b, "lan");
    });
}

#[cfg(feature = "mdns")]
#[needs(slow_tier, namespaces, nft)]
#[test]
fn node_from_mdns_is_dialled_again_after_failed_dial() {
    in_lab(|| {
        let folders = Folders::new("nat-mdns-again");
        site(1, Network::Cone, &["a", "b"]);
        folders.init("seed", None);
        firewall(
            "b",
            "table inet lab { chain own { type filter hook input priority filter; udp dport 7400 counter drop; }; }",
        );
        let sets = ["mesh.seeds=[]", "nat.mdns=true"];
        let b = LabNode::on(&folders, "b", &sets);
        let closed = ["transport.listen=[]", "transport.handshake_timeout=1s"];
        let a = LabNode::on(&folders, "a", &[sets, closed].concat());
        until("a dial", || !shell("b", "nft list chain inet lab own").contains("packets 0 "));
        // The dials for all records of the service have timed out by then.
        std::thread::sleep(Duration::from_secs(5));
        firewall("b", "flush chain inet lab own");
        a.until_path(&b, "lan");
    });
}

#[needs(slow_tier, namespaces, nft)]
#[test]
fn nodes_with_loopback_seed_send_nothing_to_other_addresses() {
    in_lab(|| {
        let folders = Folders::new("nat-loopback");
        site(1, Network::Public, &["unused"]);
        firewall(
            "",
            "table ip lab { chain out { type filter hook output priority filter; ip daddr != 127.0.0.0/8 counter; }; }",
        );
        let _seed = LabNode::seed(&folders, &["transport.listen=127.0.0.1:7400"]);
        // The namespaces `a` and `b` are the internet itself.
        shell("", &format!("ip netns attach a {0}; ip netns attach b {0}", std::process::id()));
        let sets = ["transport.listen=[]", "mesh.seeds=127.0.0.1:7400"];
        let (a, b) = (LabNode::on(&folders, "a", &sets), LabNode::on(&folders, "b", &sets));
        a.until_path(&b, "relayed_udp");
        assert_eq!(
            [a.peer_field(&b, "path_reason"), b.peer_field(&a, "path_reason")],
            ["disabled"; 2]
        );
        // Longer than the delay of any probe or TCP connection.
        std::thread::sleep(Duration::from_secs(4));
        assert!(shell("", "nft list chain ip lab out").contains("packets 0 "));
    });
}
