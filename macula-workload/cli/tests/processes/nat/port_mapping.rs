//! Nodes that ask their router for a port mapping.

use std::process::Stdio;
use std::time::Duration;

use test_needs::needs;

use super::lab::{self, LabNode, Network, firewall, in_lab, inside, public_ip, shell};
use super::two_sites;
use crate::child::KillOnDrop;
use crate::{Folders, until};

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

#[needs(MACULA_SLOW, namespaces, nft, miniupnpd)]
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

/// tailscale#18348, with PCP. The library renews a mapping of `UPnP` only after an hour.
#[needs(MACULA_SLOW, namespaces, nft, miniupnpd)]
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
