//! Seeds by name, where name servers are dead. The test has a network and an /etc/resolv.conf of its own.

use std::net::UdpSocket;

use macula_core::clock::{Clock as _, TokioClock};
use test_needs::needs;

use super::namespaces::{in_namespaces, run};
use super::{Folders, Running};

/// A name server that knows one address for all names, and is silent about those that begin with
/// `silent` (RFC 1035, section 4.1).
fn name_server(address: &str) {
    let socket = UdpSocket::bind(address).unwrap();
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((len, from)) = socket.recv_from(&mut query) {
            // The query has a header of 12 bytes, the name with its terminator, and the requested
            // type and class.
            let request = query.get(12..len).unwrap();
            if request.get(1..).unwrap().starts_with(b"silent") {
                continue;
            }
            let name_len = request.iter().position(|byte| *byte == 0).unwrap() + 1;
            let (request, _) = request.split_at(name_len + 4);
            let asks_for_v4 = request.ends_with(&[0, 1, 0, 1]);
            let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 30, 0, 4, 127, 0, 0, 1];
            let records = if asks_for_v4 { &record[..] } else { &[] };
            let counts = [0, 1, 0, u8::from(asks_for_v4), 0, 0, 0, 0];
            let answer = [&query[..2], &[0x81, 0x80], &counts, request, records].concat();
            socket.send_to(&answer, from).unwrap();
        }
    });
}

#[needs(namespaces)]
#[test]
fn node_joins_by_the_second_name_server_and_stops_while_names_are_looked_up() {
    in_namespaces(|| {
        let folders = Folders::new("names");
        let resolv = folders.at("resolv.conf");
        std::fs::write(&resolv, "nameserver 127.0.0.2\nnameserver 127.0.0.3\n").unwrap();
        run("mount", &["--bind", &resolv, "/etc/resolv.conf"]);
        let _silent = UdpSocket::bind("127.0.0.2:53").unwrap();
        name_server("127.0.0.3:53");

        let (a, b) = (folders.init("a", None), folders.init("b", Some("a")));
        let a = Running::start(&folders, "a", a);
        let seed = format!("mesh.seeds=seed.example.org:{}", a.address.port());
        let b = Running::start_with(&folders, "b", b, &[&seed]);
        b.wait_for_log("joining the mesh");
        b.stop();

        let c = folders.init("c", Some("a"));
        let c = Running::start_with(&folders, "c", c, &["mesh.seeds=silent.example.org:1"]);
        let asked = TokioClock.now();
        c.stop_by("INT");
        // The system's resolver queries two silent name servers twice, for 5 s each.
        assert!(TokioClock.now() - asked < std::time::Duration::from_secs(5));
    });
}
