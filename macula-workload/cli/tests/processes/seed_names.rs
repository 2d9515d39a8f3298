//! Seeds by name, where name servers are dead. The test has a network and an /etc/resolv.conf of its own.

use std::net::UdpSocket;
use std::process::Command;

use macula_core::clock::{Clock as _, TokioClock};

use super::{Folders, Running};

/// Set where the namespaces are the test's own.
const INSIDE: &str = "MACULA_TEST_NAMESPACES";

/// Runs this test once more, in namespaces of its own.
#[expect(clippy::print_stderr, reason = "a test that did not run has to say so")]
pub(super) fn in_namespaces(test: &str, inside: impl FnOnce()) {
    if std::env::var_os(INSIDE).is_some() {
        run("ip", &["link", "set", "lo", "up"]);
        return inside();
    }
    let isolated = |command: &str| {
        let mut isolated = Command::new("unshare");
        isolated.args(["--map-root-user", "--net", "--mount", command]);
        isolated
    };
    let possible = isolated("ip").args(["link", "set", "lo", "up"]).output();
    if !possible.is_ok_and(|output| output.status.success()) {
        eprintln!("{test} was not run: it needs unshare(1), ip(8) and namespaces of users");
        return;
    }
    let own = std::env::current_exe().unwrap();
    let mut again = isolated(own.to_str().unwrap());
    let status = again.args(["--exact", test, "--nocapture"]).env(INSIDE, "1").status().unwrap();
    assert!(status.success(), "{status}");
}

pub(super) fn run(program: &str, arguments: &[&str]) {
    assert!(Command::new(program).args(arguments).status().unwrap().success(), "{program}");
}

/// A name server that knows one address for all names, and is silent about those that begin with
/// `silent` (RFC 1035, section 4.1).
fn name_server(address: &str) {
    let socket = UdpSocket::bind(address).unwrap();
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((len, from)) = socket.recv_from(&mut query) {
            // The query has a header of 12 bytes, the name with its terminator, and the requested
            // type and class.
            let question = query.get(12..len).unwrap();
            if question.get(1..).unwrap().starts_with(b"silent") {
                continue;
            }
            let name_len = question.iter().position(|byte| *byte == 0).unwrap() + 1;
            let (question, _) = question.split_at(name_len + 4);
            let asks_for_v4 = question.ends_with(&[0, 1, 0, 1]);
            let record = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 30, 0, 4, 127, 0, 0, 1];
            let records = if asks_for_v4 { &record[..] } else { &[] };
            let counts = [0, 1, 0, u8::from(asks_for_v4), 0, 0, 0, 0];
            let answer = [&query[..2], &[0x81, 0x80], &counts, question, records].concat();
            socket.send_to(&answer, from).unwrap();
        }
    });
}

#[test]
fn node_joins_by_the_second_name_server_and_stops_while_names_are_looked_up() {
    let test =
        "seed_names::node_joins_by_the_second_name_server_and_stops_while_names_are_looked_up";
    in_namespaces(test, || {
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
        b.says("joining the mesh");
        b.stop();

        let c = folders.init("c", Some("a"));
        let c = Running::start_with(&folders, "c", c, &["mesh.seeds=silent.example.org:1"]);
        let asked = TokioClock.now();
        c.stop_by("INT");
        // The system's resolver queries two silent name servers twice, for 5 s each.
        assert!(TokioClock.now() - asked < std::time::Duration::from_secs(5));
    });
}
