//! Nodes whose programs have not called each other.

use test_needs::needs;

use super::super::{Folders, until};
use super::lab::{LabNode, Network, firewall, in_lab, public_ip, shell};
use super::{start, two_sites};

/// Counts the packets that a site sends to the router or into the private network of the other.
fn count_packets(from: u8, to: u8) {
    let addresses = format!("{}, 192.168.{to}.0/24", public_ip(to, 2));
    firewall(
        &format!("r{from}"),
        &format!(
            "table ip count {{ chain sent {{ type filter hook prerouting priority raw; iifname lan ip daddr {{ {addresses} }} counter; }}; }}"
        ),
    );
}

fn has_sent(site: u8) -> bool {
    !shell(&format!("r{site}"), "nft list table ip count").contains("packets 0 ")
}

fn is_idle(node: &LabNode, peer: &LabNode) -> bool {
    node.peer_field(peer, "path_reason") == "idle"
}

#[needs(slow_tier, namespaces, nft)]
#[test]
fn nodes_send_nothing_to_other_site_until_program_calls() {
    in_lab(|| {
        let folders = Folders::new("nat-idle");
        two_sites([Network::Cone; 2]);
        count_packets(1, 2);
        count_packets(2, 1);
        let [_seed, a, b] = start(&folders, &["transport.listen=[]"]);
        until("the connection for upkeep", || is_idle(&a, &b) && is_idle(&b, &a));
        assert_eq!([1, 2].map(has_sent), [false; 2]);

        a.until_path(&b, "punched");
        assert_eq!([1, 2].map(has_sent), [true; 2]);
    });
}

#[needs(slow_tier, namespaces, nft)]
#[test]
fn idle_nodes_without_denying_rules_take_their_pings_off_the_relay() {
    in_lab(|| {
        let folders = Folders::new("nat-unrestricted");
        two_sites([Network::Cone; 2]);
        let [_seed, a, b] = start(&folders, &["transport.listen=[]", "access.rules=[]"]);
        until("the path", || a.peer_field(&b, "path") == "punched");
    });
}

#[needs(slow_tier, namespaces, nft)]
#[test]
fn published_message_makes_nodes_punch_path() {
    in_lab(|| {
        let folders = Folders::new("nat-publish");
        two_sites([Network::Cone; 2]);
        let [_seed, a, b] = start(&folders, &["transport.listen=[]"]);
        until("the connection for upkeep", || is_idle(&a, &b) && is_idle(&b, &a));

        let mut subscriber = b.spawn(&["sub", "news", "--count", "1"]);
        until("the message", || {
            a.ask(&["pub", "news", "1"]);
            subscriber.try_wait().unwrap().is_some()
        });
        until("the path", || a.peer_field(&b, "path") == "punched");
    });
}

/// A router without a firewall remembers a dial that arrives unasked, and then spoils hole punching.
#[needs(slow_tier, namespaces, nft)]
#[test]
fn restarted_node_dials_no_router_and_punches_path() {
    in_lab(|| {
        let folders = Folders::new("nat-restarted");
        two_sites([Network::Unfiltered; 2]);
        let [_seed, a, b] = start(&folders, &[]);
        until("the connection for upkeep", || is_idle(&a, &b) && is_idle(&b, &a));
        until("the routing table", || {
            a.ask(&["dht", "table"]).to_string().contains(&b.running.node)
        });

        count_packets(1, 2);
        count_packets(2, 1);
        let a = a.restart();
        until("the new connection", || a.peer_field(&b, "path").is_string());
        assert_eq!([1, 2].map(has_sent), [false; 2]);
        a.until_path(&b, "punched");
    });
}
