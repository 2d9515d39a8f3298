//! Tests of seeds given by name, with a local name server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use macula_core::conditions::ConditionSet;
use macula_core::identity::Keypair;
use parking_lot::Mutex;
use simple_dns::rdata::{A, AAAA, RData, SRV};
use simple_dns::{CLASS, Name, Packet, PacketFlag, QTYPE, RCODE, ResourceRecord, TYPE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, UdpSocket};

use super::{DnsError, Host, Lookups, StubResolver, service_hosts};
use crate::bootstrap::Seed;

/// Returns the record of a host of a service.
pub(in crate::bootstrap) fn srv(priority: u16, port: u16, host: &'static str) -> RData<'static> {
    RData::SRV(SRV { priority, weight: 1, port, target: Name::new(host).unwrap() })
}

/// Returns the record of a host's IPv4 address.
pub(in crate::bootstrap) fn ipv4(address: Ipv4Addr) -> RData<'static> {
    RData::A(A { address: address.into() })
}

/// Returns the records of the test's name server.
fn records(name: &str, of: TYPE) -> Vec<RData<'static>> {
    match (name, of) {
        ("_macula._udp.example.org", TYPE::SRV) => {
            vec![
                srv(1, 7000, "one.example.org"),
                srv(1, 7001, "two.example.org"),
                srv(1, 9, "no.example.org"),
            ]
        }
        ("one.example.org", TYPE::A) => vec![ipv4(Ipv4Addr::new(192, 0, 2, 1))],
        ("two.example.org", TYPE::AAAA) => {
            vec![RData::AAAA(AAAA { address: Ipv6Addr::LOCALHOST.into() })]
        }
        _ => Vec::new(),
    }
}

/// Returns the response to a query.
fn response(query: &[u8], records: impl Fn(&str, TYPE) -> Vec<RData<'static>>) -> Vec<u8> {
    let mut answer = Packet::parse(query).unwrap().into_reply();
    for query in &answer.questions {
        let QTYPE::TYPE(of) = query.qtype else { continue };
        for data in records(&query.qname.to_string(), of) {
            answer.answers.push(ResourceRecord::new(query.qname.clone(), CLASS::IN, 60, data));
        }
    }
    if answer.answers.is_empty() {
        *answer.rcode_mut() = RCODE::NameError;
    }
    answer.build_bytes_vec().unwrap()
}

/// A name server on a free port, which answers a query from its `first`th time on.
pub(in crate::bootstrap) async fn name_server(
    records: impl Fn(&str, TYPE) -> Vec<RData<'static>> + Send + 'static,
    first: u32,
) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut buffer, mut asked_before) = ([0; 2_048], BTreeMap::<String, u32>::new());
        while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
            let asked = format!("{:?}", Packet::parse(&buffer[..len]).unwrap().questions);
            let times = asked_before.entry(asked).or_default();
            *times += 1;
            if *times >= first {
                socket.send_to(&response(&buffer[..len], &records), from).await.unwrap();
            }
        }
    });
    address
}

/// The addresses of seeds that are looked up, each once.
async fn resolved(
    seeds: &[Seed],
    nameserver: Option<SocketAddr>,
) -> BTreeSet<(String, SocketAddr)> {
    let (mut lookups, mut found) = (Lookups::default(), BTreeSet::new());
    lookups.begin(seeds, nameserver, &ConditionSet::default());
    while let Some((seed, hosts)) = lookups.next().await {
        let addresses = hosts.into_iter().flat_map(|host| host.addresses);
        found.extend(addresses.map(|address| (seed.to_string(), address)));
    }
    found
}

#[tokio::test]
async fn seed_lookup_resolves_services_and_hosts_with_name_server() {
    let server = Some(name_server(records, 1).await);
    let by_node = format!("{}@one.example.org:6", Keypair::from_seed([1; 32]).node_id());
    let expected = [
        ("_macula._udp.example.org", "192.0.2.1:7000"),
        ("_macula._udp.example.org", "[::1]:7001"),
        ("_macula._udp.example.org.", "192.0.2.1:7000"),
        ("_macula._udp.example.org.", "[::1]:7001"),
        ("one.example.org:5", "192.0.2.1:5"),
        ("one.example.org.:5", "192.0.2.1:5"),
        ("192.0.2.9:1", "192.0.2.9:1"),
        (&by_node, "192.0.2.1:6"),
    ];
    let nothing = ["nobody.example.org:1", "_nothing._udp.example.org"];
    let seeds: BTreeSet<&str> = expected.iter().map(|(seed, _)| *seed).chain(nothing).collect();
    let seeds: Vec<Seed> = seeds.into_iter().map(|text| text.parse().unwrap()).collect();
    let expected = expected.map(|(seed, address)| (seed.to_owned(), address.parse().unwrap()));
    assert_eq!(resolved(&seeds, server).await, BTreeSet::from(expected));
}

/// Looks up a service with a resolv.conf. Returns whether the service was found, and the names that were queried.
async fn search(resolv_conf: &str, name: &str) -> (bool, Vec<String>) {
    let queried = Arc::new(Mutex::new(Vec::new()));
    let log = Arc::clone(&queried);
    let logged = move |name: &str, of| {
        log.lock().push(name.to_owned());
        records(name, of)
    };
    let config = resolv_conf::Config::parse(resolv_conf).unwrap();
    let resolver = StubResolver::with_config(Some(name_server(logged, 1).await), &config).unwrap();
    let is_found = resolver.search(name, TYPE::SRV).await.is_ok();
    let mut queried = queried.lock().clone();
    // A query with a slow response is sent again.
    queried.dedup();
    (is_found, queried)
}

#[tokio::test]
async fn service_lookup_follows_search_list_and_ndots() {
    let too_long = format!("search {} org", vec!["a".repeat(60); 4].join("."));
    let cases: [(&str, &str, bool, &[&str]); 8] = [
        ("search net org com\noptions ndots:5", "example", true, &["example.net", "example.org"]),
        (
            "search net org\noptions ndots:2",
            "example",
            true,
            &["example", "example.net", "example.org"],
        ),
        ("search net\noptions ndots:5", "example.org", true, &["example.org.net", "example.org"]),
        ("search net", "example.org", true, &["example.org"]),
        ("search org\noptions ndots:5", "example.", false, &["example"]),
        ("search net\ndomain org.", "example", true, &["example", "example.org"]),
        ("search . net\noptions ndots:3", "example", false, &["example.net", "example"]),
        (&too_long, "example", true, &["example", "example.org"]),
    ];
    let service = |domain: &str| format!("_macula._udp.{domain}");
    for (resolv_conf, domain, is_found, queried) in cases {
        let expected = (is_found, queried.iter().copied().map(service).collect());
        assert_eq!(search(resolv_conf, &service(domain)).await, expected, "{resolv_conf}");
    }
}

#[tokio::test]
async fn seed_lookup_retries_when_name_server_does_not_respond() {
    let server = Some(name_server(records, 2).await);
    let seeds = ["one.example.org:5".parse().unwrap()];
    assert_eq!(resolved(&seeds, server).await.len(), 1);
}

#[tokio::test]
async fn seed_lookup_repeats_truncated_query_over_tcp() {
    fn many(_name: &str, _of: TYPE) -> Vec<RData<'static>> {
        (0..200).map(|port| srv(1, port, "host.example.org")).collect()
    }
    let (listener, socket) = loop {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        // Another process may have the same port for UDP.
        if let Ok(socket) = UdpSocket::bind(listener.local_addr().unwrap()).await {
            break (listener, socket);
        }
    };
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let mut buffer = [0; 2_048];
        let (len, from) = socket.recv_from(&mut buffer).await.unwrap();
        let mut truncated = Packet::parse(&buffer[..len]).unwrap().into_reply();
        truncated.set_flags(PacketFlag::TRUNCATION);
        socket.send_to(&truncated.build_bytes_vec().unwrap(), from).await.unwrap();
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut query = vec![0; stream.read_u16().await.unwrap().into()];
        stream.read_exact(&mut query).await.unwrap();
        let response = response(&query, many);
        stream.write_u16(response.len().try_into().unwrap()).await.unwrap();
        stream.write_all(&response).await.unwrap();
    });
    let resolver = StubResolver::new(Some(address)).unwrap();
    assert_eq!(resolver.records("_m._udp.example.org", TYPE::SRV).await.unwrap().len(), 200);
}

#[tokio::test]
async fn seed_lookup_uses_system_resolver_without_name_server() {
    let seeds = ["localhost:7".parse().unwrap()];
    let found = resolved(&seeds, None).await;
    assert!(found.iter().any(|(_, address)| address.ip().is_loopback() && address.port() == 7));
}

#[tokio::test]
async fn seed_has_one_lookup_at_a_time_and_another_after_failed_task() {
    let (mut lookups, seeds) = (Lookups::default(), ["127.0.0.1:7".parse::<Seed>().unwrap()]);
    lookups.begin(&seeds, None, &ConditionSet::default());
    lookups.begin(&seeds, None, &ConditionSet::default());
    assert_eq!(lookups.pending().count(), 1);
    lookups.tasks.abort_all();
    assert!(lookups.next().await.is_none());
    lookups.begin(&seeds, None, &ConditionSet::default());
    assert_eq!(lookups.next().await.unwrap().0, seeds[0]);
}

#[test]
fn stub_resolver_needs_name_server() {
    let error = StubResolver::with_config(None, &resolv_conf::Config::new()).unwrap_err();
    let source = crate::os::RESOLVER_SOURCE;
    let expected = format!(
        "cannot look up a service (SRV) without a name server: {source} names none. Set `mesh.nameserver`, or add a name server to {source}"
    );
    assert_eq!(error.to_string(), expected);
}

#[tokio::test]
async fn service_lookup_skips_record_with_root_target() {
    let with_root = |name: &str, of: TYPE| match of {
        TYPE::SRV => {
            let root = SRV { priority: 0, weight: 0, port: 0, target: Name::new_with_labels(&[]) };
            vec![RData::SRV(root), srv(1, 7000, "one.example.org")]
        }
        _ => records(name, of),
    };
    let server = Some(name_server(with_root, 1).await);
    let hosts = service_hosts("_macula._udp.example.org", server).await.unwrap();
    let addresses = vec!["192.0.2.1:7000".parse().unwrap()];
    assert_eq!(hosts, [Host { priority: 1, weight: 1, addresses }]);
}

#[tokio::test]
async fn stub_resolver_reports_failure_code_after_response_to_other_query() {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let resolver = StubResolver::new(Some(socket.local_addr().unwrap())).unwrap();
    let respond = async {
        let mut buffer = [0; 2_048];
        let (len, from) = socket.recv_from(&mut buffer).await.unwrap();
        let mut other = response(&buffer[..len], records);
        // A message begins with the id of its query.
        other[0] ^= 1;
        socket.send_to(&other, from).await.unwrap();
        let mut failure = Packet::parse(&buffer[..len]).unwrap().into_reply();
        *failure.rcode_mut() = RCODE::ServerFailure;
        socket.send_to(&failure.build_bytes_vec().unwrap(), from).await.unwrap();
    };
    let (found, ()) = tokio::join!(resolver.records("one.example.org", TYPE::A), respond);
    assert!(matches!(found, Err(DnsError::Server(RCODE::ServerFailure))), "{found:?}");
}
