//! Nodes that ask their router for a port mapping.

use std::process::Stdio;
use std::time::Duration;

use test_needs::needs;

use super::lab::{self, LabNode, Network, firewall, in_lab, inside, public_ip, shell};
use super::two_sites;
use crate::child::KillOnDrop;
use crate::{Folders, Running, until};

/// Runs `miniupnpd` on the router of site 2, with one of its protocols.
fn miniupnpd(folders: &Folders, has_upnp: bool, lifetime_s: u32) -> KillOnDrop {
    firewall(
        "r2",
        "table inet filter {
        chain miniupnpd {}; chain prerouting_miniupnpd {}; chain postrouting_miniupnpd {}
        chain prerouting { type nat hook prerouting priority dstnat; jump prerouting_miniupnpd; }
    }",
    );
    let (upnp, pcp) = if has_upnp { ("yes", "no") } else { ("no", "yes") };
    let settings = format!(
        "ext_ifname=wan\next_ip={}\nlistening_ip=lan\nenable_upnp={upnp}\nenable_natpmp={pcp}\nsecure_mode=yes\n\
         min_lifetime=1\nmax_lifetime={lifetime_s}\n\
         uuid=3d3cec3a-8cf0-11e0-98ee-001a6bd2d07b\nallow 1024-65535 192.168.2.0/24 1024-65535\n",
        public_ip(2, 2)
    );
    let file = folders.at("miniupnpd.conf");
    std::fs::write(&file, settings).unwrap();
    let mut command = inside("r2", "miniupnpd");
    command.args(["-d", "-f", &file, "-P", &folders.at("miniupnpd.pid")]).stderr(Stdio::null());
    let daemon = KillOnDrop(command.spawn().unwrap());
    until("miniupnpd", || {
        shell("r2", "ss -uln").contains(if has_upnp { ":1900" } else { ":5351" })
    });
    daemon
}

#[needs(slow_tier, namespaces, nft, miniupnpd)]
#[test]
fn port_mapping_connects_two_symmetric_nats_directly() {
    in_lab(|| {
        for has_upnp in [false, true] {
            let folders = Folders::new("nat-mapping");
            two_sites([Network::Symmetric; 2]);
            let _daemon = miniupnpd(&folders, has_upnp, 3_600);
            let _seed = LabNode::seed(&folders, &[]);
            let (a, b) = (
                LabNode::on(&folders, "a", &[]),
                LabNode::on(&folders, "b", &["nat.port_mapping=true"]),
            );
            until("the announcement", || {
                let mapped = b.ask(&["status"])["mapped"].clone();
                a.peer_field(&b, "addresses")
                    .as_array()
                    .is_some_and(|announced| announced.contains(&mapped))
            });
            until("a direct path", || a.calls(&b) && a.peer_field(&b, "via").is_null());
            assert!(a.ask(&["status"])["mapped"].is_null());
            lab::remove_sites();
        }
    });
}

/// tailscale#18348, with NAT-PMP. The library renews a mapping of `UPnP` only after an hour.
#[needs(slow_tier, namespaces, nft, miniupnpd)]
#[test]
fn renewed_port_mapping_still_leads_to_the_node() {
    in_lab(|| {
        const LIFETIME_S: u32 = 4;
        let folders = Folders::new("nat-renewal");
        two_sites([Network::Symmetric; 2]);
        let _daemon = miniupnpd(&folders, false, LIFETIME_S);
        let _seed = LabNode::seed(&folders, &[]);
        let b = LabNode::on(&folders, "b", &["nat.port_mapping=true"]);
        until("the mapping", || b.ask(&["status"])["mapped"].is_string());
        // The first mapping has expired by then.
        std::thread::sleep(Duration::from_secs(3 * u64::from(LIFETIME_S)));
        let a = LabNode::on(&folders, "a", &[]);
        until("a direct path", || a.calls(&b) && a.peer_field(&b, "via").is_null());
    });
}

/// The clocks of the node jump to each renewal. The library logs each mapping that the router grants, and each expiry.
#[needs(slow_tier, namespaces, nft, miniupnpd, faketime)]
#[test]
fn port_mapping_is_renewed_for_hours_by_each_protocol() {
    in_lab(|| {
        for (protocol, dropped_version, step_min) in
            [("NatPmp", 2, 61), ("Pcp", 0, 31), ("Upnp", 0, 61)]
        {
            let folders = Folders::new("nat-hours");
            two_sites([Network::Symmetric; 2]);
            firewall(
                "r2",
                &format!("add rule inet lab own udp dport 5351 @th,64,8 {dropped_version} drop"),
            );
            let _daemon = miniupnpd(&folders, protocol == "Upnp", 7_200);
            let set_clock = |minutes: u32| {
                std::fs::write(folders.at("next"), format!("+{minutes}m")).unwrap();
                std::fs::rename(folders.at("next"), folders.at("clock")).unwrap();
            };
            set_clock(0);
            let (id, mut command) = (folders.init("b", None), inside("b", "env"));
            command.arg(shell("", "faketime -m -f +0 env | grep ^LD_PRELOAD=").trim());
            command
                .env("FAKETIME_TIMESTAMP_FILE", folders.at("clock"))
                .env("FAKETIME_NO_CACHE", "1");
            command.env("MACULA_LOG", "info,portmapper=debug");
            command.args([env!("CARGO_BIN_EXE_macula"), "run", &folders.at("b")]);
            let sets =
                ["transport.listen=0.0.0.0:7400", "nat.port_mapping=true", "admin.listen=none"];
            command.args(sets.iter().flat_map(|set| ["--set", set]));
            let (node, mut first) = (Running::run(command, id), None);
            for step in 1..=7 {
                let line = node.wait_for_log("new port mapping");
                let (_, mapping) = line.split_once(&format!("Some({protocol}")).expect(&line);
                let port =
                    mapping.split(", ").find(|field| field.starts_with("external_port")).unwrap();
                assert_eq!(port, first.get_or_insert_with(|| port.to_owned()), "{protocol}");
                // The library sets its timer after that line, and logs nothing more.
                std::thread::sleep(Duration::from_millis(200));
                set_clock(step * step_min);
            }
            lab::remove_sites();
        }
    });
}
