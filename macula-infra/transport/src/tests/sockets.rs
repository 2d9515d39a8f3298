//! Datagrams on UDP sockets and in tunnels.

use std::io::ErrorKind;
use std::net::{Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::FutureExt as _;
use test_needs::needs;
use tokio::io::AsyncReadExt as _;
use tokio::net::UdpSocket;

use super::TestLog;
use crate::datagrams::{DatagramAddresses, DatagramSocket as _, Segments};
use crate::harness::completes;
use crate::sockets::SocketRole;
use crate::tunnel::Tunnels;
use crate::udp::SystemSocket;
use crate::{Config, SocketId, Sockets};

fn loopback(port: u16) -> SocketAddr {
    ([127, 0, 0, 1], port).into()
}

async fn received(socket: &UdpSocket) -> (Vec<u8>, SocketAddr) {
    let mut buffer = [0; 64];
    let (len, from) = completes(socket.recv_from(&mut buffer)).await.unwrap();
    (buffer[..len].to_vec(), from)
}

#[tokio::test]
async fn sockets_send_datagram_only_from_listening_address() {
    let sockets = Sockets::bind(&Config::default()).unwrap();
    let receiver = UdpSocket::bind(loopback(0)).await.unwrap();
    let to = receiver.local_addr().unwrap();
    for index in [1, 9] {
        assert_eq!(
            sockets.send_datagram(index, to, b"no").unwrap_err().kind(),
            ErrorKind::NotFound
        );
    }
    assert_eq!(sockets.send_datagram(0, to, b"yes").unwrap(), 3);
    assert_eq!(received(&receiver).await, (b"yes".to_vec(), sockets.listening()[0]));
}

#[tokio::test]
async fn udp_socket_keeps_offload_after_datagrams_for_port_zero() {
    let sockets = Sockets::bind(&Config::default()).unwrap();
    let (socket, role) = sockets.open().await.unwrap().remove(0);
    let (segments_max, envelope) = (socket.segments_max(), DatagramAddresses::of(loopback(0)));
    assert!(socket.send(Segments { envelope, bytes: b"lost", segment_len: 2 }));
    assert_eq!(socket.segments_max(), segments_max);

    let receiver = UdpSocket::bind(loopback(0)).await.unwrap();
    completes(socket.writable()).await;
    socket.send_one(DatagramAddresses::of(receiver.local_addr().unwrap()), b"next");
    assert_eq!(received(&receiver).await, (b"next".to_vec(), role.address));
}

#[needs(linux)]
#[tokio::test]
async fn udp_socket_lets_system_select_source_after_loss_of_local_address() {
    let socket = SystemSocket::new(std::net::UdpSocket::bind("0.0.0.0:0").unwrap()).unwrap();
    let receiver = UdpSocket::bind(loopback(0)).await.unwrap();
    let to = DatagramAddresses::of(receiver.local_addr().unwrap());

    // The machine does not have this address, which is reserved for documentation.
    socket.send_one(DatagramAddresses { local: Some([203, 0, 113, 77].into()), ..to }, b"reply");

    let from = loopback(socket.local().unwrap().port());
    assert_eq!(received(&receiver).await, (b"reply".to_vec(), from));
}

#[needs(linux)]
#[tokio::test]
async fn udp_socket_drops_datagram_whose_hop_limit_the_system_refuses() {
    let socket = SystemSocket::new(std::net::UdpSocket::bind(loopback(0)).unwrap()).unwrap();
    let receiver = UdpSocket::bind(loopback(0)).await.unwrap();
    let to = DatagramAddresses::of(receiver.local_addr().unwrap());

    socket.send_with_hop_limit(to, b"lost", 0);
    socket.send_with_hop_limit(to, b"next", 1);

    assert_eq!(received(&receiver).await.0, b"next");
}

#[needs(linux, ipv6)]
#[test]
fn sockets_listen_on_ipv6_only_if_port_is_in_use_on_ipv4() {
    let log = TestLog::install();
    let bind_at_used_port = || {
        let other = std::net::UdpSocket::bind(loopback(0)).unwrap();
        let address = SocketAddr::from((Ipv6Addr::UNSPECIFIED, other.local_addr().unwrap().port()));
        Sockets::bind(&Config { listen: vec![address], ..Config::default() }).ok()
    };

    // Another test may have the same port on IPv6.
    let sockets = (0..10).find_map(|_| bind_at_used_port()).unwrap();

    assert!(!sockets.listeners()[0].is_dual_stack);
    let text = log.take();
    assert!(text.contains("listening on IPv6 only"), "{text}");
}

#[test]
fn sockets_drop_probes_until_they_have_a_callback() {
    let (sockets, from) = (Sockets::default(), DatagramAddresses::of(loopback(1)));
    let (sender, probes) = std::sync::mpsc::sync_channel(2);

    sockets.deliver_probe(SocketId(0), from, b"early");
    sockets.on_probe(Box::new(move |_, _, _, probe: &[u8]| sender.send(probe.to_vec()).unwrap()));
    sockets.deliver_probe(SocketId(0), from, b"late");

    assert_eq!(probes.try_iter().collect::<Vec<_>>(), [b"late"]);
}

#[test]
fn tunnel_occupies_its_address_until_it_ends() {
    let (tunnels, address) = (Tunnels::default(), loopback(1));
    let tunnel = tunnels.add(address).unwrap();
    assert!(tunnels.add(address).is_none());
    assert_eq!(tunnels.ended(address).now_or_never(), None);
    drop(tunnel);
    assert_eq!(tunnels.ended(address).now_or_never(), Some(()));
    assert!(tunnels.add(address).is_some());
}

#[tokio::test(start_paused = true)]
async fn tunnel_drops_stale_packets_except_the_last() {
    for (age_ms, expected) in [(249, &b"\0\x01a\0\x01b"[..]), (250, b"\0\x01b")] {
        let (tunnels, to) = (Tunnels::default(), DatagramAddresses::of(loopback(1)));
        let tunnel = tunnels.add(to.remote).unwrap();
        tunnels.send_one(to, b"a");
        // A tunnel has no hop limit.
        tunnels.send_with_hop_limit(to, b"b", 1);
        tokio::time::advance(Duration::from_millis(age_ms)).await;
        let ((near, mut far), mut written) = (tokio::io::duplex(64), Vec::new());
        tunnel.run(near, Duration::from_secs(1)).await;
        far.read_to_end(&mut written).await.unwrap();
        assert_eq!(written, expected);
    }
}

#[test]
fn socket_at_one_address_reaches_only_its_own_family() {
    let over_ipv6 = SocketAddr::from((Ipv6Addr::LOCALHOST, 1));
    let role = SocketRole::new(loopback(1), true);

    assert!(role.reaches(loopback(2)));
    assert!(!role.reaches(over_ipv6));
    assert!(!SocketRole::new(over_ipv6, true).reaches(loopback(2)));
}
