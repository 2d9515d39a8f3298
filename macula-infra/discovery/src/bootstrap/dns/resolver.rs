//! Stub resolver (RFC 1034, section 5.3.1), for what the system's resolver does not have: service
//! records, and queries to a given name server.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use futures_util::future::{join, select_ok};
use macula_core::random::SeededRng;
use simple_dns::rdata::RData;
use simple_dns::{CLASS, Name, Packet, PacketFlag, Question, RCODE, SimpleDnsError, TYPE};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use crate::os::{self, RESOLVER_SOURCE};

/// Maximum number of name servers in resolv.conf(5). All are queried concurrently, so a dead one
/// costs no time.
const NAME_SERVERS_MAX: usize = 3;

/// Port of name servers.
const DNS_PORT: u16 = 53;

/// Interval at which a query without a response is sent again.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);

/// The longest response over UDP, in bytes.
const DATAGRAM_LEN_MAX: usize = 4_096;

/// Maximum of the option `ndots` in resolv.conf(5).
const NDOTS_MAX: u32 = 15;

/// Reason why a query has no result.
#[derive(Debug, thiserror::Error)]
pub(super) enum DnsError {
    #[error(
        "cannot look up a service (SRV) without a name server: {0}. Set `mesh.nameserver`, or add a name server to {RESOLVER_SOURCE}"
    )]
    Configuration(String),
    #[error("cannot reach the name server: {0}")]
    Io(#[from] std::io::Error),
    #[error("malformed DNS name or message: {0}")]
    Malformed(#[from] SimpleDnsError),
    #[error("the name server failed to resolve the name: {0:?}")]
    Server(RCODE),
    #[error("the name has no such record")]
    NotFound,
    #[error("no name server responded within {} s", .0.as_secs())]
    Timeout(Duration),
}

/// Name servers, the time limit for their responses, and the search list.
#[derive(Debug)]
pub(super) struct StubResolver {
    servers: Vec<SocketAddr>,
    timeout: Duration,
    /// Domains that are appended to a relative name.
    search: Vec<String>,
    /// Number of dots from which on a name is tried as it is before the search list.
    ndots: usize,
}

impl StubResolver {
    /// Creates a resolver with a given name server, or else with those of the system and its search list.
    ///
    /// # Errors
    ///
    /// [`DnsError::Configuration`] if resolv.conf(5) is unreadable or has no name server.
    pub(super) fn new(nameserver: Option<SocketAddr>) -> Result<Self, DnsError> {
        let mut config = resolv_conf::Config::new();
        if nameserver.is_none() {
            config = os::resolver_config().map_err(|error| {
                DnsError::Configuration(format!("cannot read {RESOLVER_SOURCE}: {error}"))
            })?;
        }
        Self::with_config(nameserver, &config)
    }

    /// Creates a resolver with the settings of a resolv.conf(5). A given name server comes before those of the file.
    ///
    /// # Errors
    ///
    /// [`DnsError::Configuration`] without a name server.
    pub(super) fn with_config(
        nameserver: Option<SocketAddr>,
        config: &resolv_conf::Config,
    ) -> Result<Self, DnsError> {
        let system = config.nameservers.iter().map(|ip| SocketAddr::new(ip.into(), DNS_PORT));
        let servers: Vec<SocketAddr> =
            nameserver.into_iter().chain(system).take(NAME_SERVERS_MAX).collect();
        if servers.is_empty() {
            return Err(DnsError::Configuration(format!("{RESOLVER_SOURCE} names none")));
        }

        let seconds = config.timeout.max(1).saturating_mul(config.attempts.max(1));
        let domains = config.get_last_search_or_domain().map(|domain| domain.trim_matches('.'));
        Ok(Self {
            servers,
            timeout: Duration::from_secs(seconds.into()),
            search: domains.filter(|domain| !domain.is_empty()).map(str::to_owned).collect(),
            ndots: config.ndots.min(NDOTS_MAX) as usize,
        })
    }

    /// Returns the records of a type that a name has, as it is or in a domain of the search list.
    ///
    /// # Errors
    ///
    /// The first [`DnsError`] other than [`DnsError::NotFound`], or else that one.
    pub(super) async fn search(
        &self,
        name: &str,
        of: TYPE,
    ) -> Result<Vec<RData<'static>>, DnsError> {
        let mut failure = None;
        for candidate in self.candidates(name) {
            match self.records(&candidate, of).await {
                Ok(records) => return Ok(records),
                Err(DnsError::NotFound) => {}
                // With one dead name server among several, each unknown name ends in a timeout.
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        Err(failure.unwrap_or(DnsError::NotFound))
    }

    /// Returns the absolute names that a name stands for, in the order of resolv.conf(5).
    fn candidates(&self, name: &str) -> Vec<String> {
        if let Some(absolute) = name.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }

        let mut names: Vec<String> =
            self.search.iter().map(|domain| format!("{name}.{domain}")).collect();
        let is_qualified = name.matches('.').count() >= self.ndots;
        names.insert(if is_qualified { 0 } else { names.len() }, name.to_owned());
        names
    }

    /// Returns the IPv4 and IPv6 addresses of a host.
    ///
    /// # Errors
    ///
    /// [`DnsError`] if there are none.
    pub(super) async fn addresses(
        &self,
        name: &str,
        port: u16,
    ) -> Result<Vec<SocketAddr>, DnsError> {
        let (ipv4, ipv6) = join(self.records(name, TYPE::A), self.records(name, TYPE::AAAA)).await;
        let records = match (ipv4, ipv6) {
            (Err(error), Err(_)) => return Err(error),
            (ipv4, ipv6) => ipv4.into_iter().chain(ipv6).flatten(),
        };

        let address = |record| match record {
            RData::A(host) => Some(SocketAddr::new(Ipv4Addr::from(host.address).into(), port)),
            RData::AAAA(host) => Some(SocketAddr::new(Ipv6Addr::from(host.address).into(), port)),
            _ => None,
        };
        Ok(records.filter_map(address).collect())
    }

    /// Returns the records of an absolute name that have this type.
    ///
    /// # Errors
    ///
    /// [`DnsError`] if no name server has one.
    pub(super) async fn records(
        &self,
        name: &str,
        of: TYPE,
    ) -> Result<Vec<RData<'static>>, DnsError> {
        let id = SeededRng::from_process().gen_range(1 << 16);
        let mut query = Packet::new_query(u16::try_from(id).unwrap_or(0));
        query.set_flags(PacketFlag::RECURSION_DESIRED);
        query.questions.push(Question::new(Name::new(name)?, of.into(), CLASS::IN.into(), false));
        let bytes = query.build_bytes_vec()?;

        // A negative response does not count while another server may know the name.
        let queries =
            self.servers.iter().map(|server| Box::pin(query_server(*server, &query, &bytes, of)));
        match timeout(self.timeout, select_ok(queries)).await {
            Ok(found) => found.map(|(records, _other_queries)| records),
            Err(_elapsed) => Err(DnsError::Timeout(self.timeout)),
        }
    }
}

/// Queries one name server until it responds.
async fn query_server(
    server: SocketAddr,
    query: &Packet<'_>,
    bytes: &[u8],
    of: TYPE,
) -> Result<Vec<RData<'static>>, DnsError> {
    let any =
        if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind(SocketAddr::new(any, 0)).await?;
    socket.connect(server).await?;

    let mut buffer = vec![0; DATAGRAM_LEN_MAX];
    let response = loop {
        socket.send(bytes).await?;
        let received = receive(&socket, query, &mut buffer);
        if let Ok(response) = timeout(RESEND_INTERVAL, received).await {
            break response?;
        }
    };
    if !response.is_truncated {
        return response.records(of);
    }

    // The response does not fit a datagram, so ask again over TCP, where each message follows its
    // length.
    let mut stream = TcpStream::connect(server).await?;
    let len = u16::try_from(bytes.len()).unwrap_or(u16::MAX);
    stream.write_all(&[&len.to_be_bytes(), bytes].concat()).await?;
    let mut message = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut message).await?;
    Response::read(&message, query).ok_or(SimpleDnsError::InsufficientData)?.records(of)
}

/// Receives the response to a query. Other datagrams are ignored.
async fn receive(
    socket: &UdpSocket,
    query: &Packet<'_>,
    buffer: &mut [u8],
) -> std::io::Result<Response> {
    loop {
        let len = socket.recv(buffer).await?;
        if let Some(response) = buffer.get(..len).and_then(|bytes| Response::read(bytes, query)) {
            return Ok(response);
        }
    }
}

/// Response of a name server.
struct Response {
    is_truncated: bool,
    code: RCODE,
    answers: Vec<RData<'static>>,
}

impl Response {
    /// Reads a message. Returns `None` unless it is the response to this query.
    fn read(message: &[u8], query: &Packet<'_>) -> Option<Self> {
        let packet = Packet::parse(message).ok()?;
        let names = |packet: &Packet<'_>| {
            packet.questions.iter().map(|question| question.qname.to_string()).collect::<Vec<_>>()
        };
        let is_response = packet.id() == query.id() && packet.has_flags(PacketFlag::RESPONSE);
        let is_same = names(&packet).join(" ").eq_ignore_ascii_case(&names(query).join(" "));
        (is_response && is_same).then(|| Self {
            is_truncated: packet.has_flags(PacketFlag::TRUNCATION),
            code: packet.rcode(),
            answers: packet.answers.into_iter().map(|record| record.rdata.into_owned()).collect(),
        })
    }

    /// Returns the records of a type.
    fn records(self, of: TYPE) -> Result<Vec<RData<'static>>, DnsError> {
        if !matches!(self.code, RCODE::NoError | RCODE::NameError) {
            return Err(DnsError::Server(self.code));
        }
        // A name that is an alias has other records too.
        let records = self.answers.into_iter().filter(|record| record.type_code() == of);
        let records: Vec<RData<'static>> = records.collect();
        if records.is_empty() { Err(DnsError::NotFound) } else { Ok(records) }
    }
}
