//! Verified QUIC between nodes: the items of [`macula_infra_transport`].

#[cfg(feature = "turmoil")]
#[doc(hidden)]
pub use macula_infra_transport::MemoryNetwork;
#[cfg(feature = "test-util")]
#[doc(no_inline)]
pub use macula_infra_transport::raw;
#[doc(no_inline)]
pub use macula_infra_transport::{
    AdmissionLimits, Carrier, CloseCode, Closed, Config, Congestion, Connection, ConnectionLimits,
    DialError, EmptyBody, Endpoint, EndpointActor, EndpointActorState, EndpointFailed,
    EndpointParts, EndpointSlot, EndpointStartError, Goodbye, IncomingConnection, IncomingHandler,
    IncomingStreams, LocalNode, PathEvent, PeerHandle, Side, SocketId, Sockets, TWIN_HINT,
    TcpFallback, TunnelConfig, Twin, UNSUPPORTED, Unsupported, UntypedStream, contact, kind, lane,
    metrics, overlay, worker,
};
#[doc(hidden)]
pub use macula_infra_transport::{ConnectionPath, ProbeSockets, audit, memory};

/// Certificates, trust, and the verification of peers.
pub mod tls {
    // The path of the acceptor in earlier releases.
    #[doc(no_inline)]
    pub use macula_infra_tcp_tls::TcpAcceptor;
    #[cfg(feature = "test-util")]
    #[doc(hidden)]
    pub use macula_infra_transport::tls::fuzz;
    #[doc(no_inline)]
    pub use macula_infra_transport::tls::{
        ALPN, ALPN_JOIN_PROOF, CertificateChain, Credentials, Enforcement, IncompleteCredentials,
        InvalidJoinToken, JoinToken, KeyAndChain, PeerVerifyError, RealmAuthorities, Trust,
        TrustStatus, UnusableList, VerifiedPeer, verify_peer,
    };
}
