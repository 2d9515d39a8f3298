//! Verified QUIC between nodes: the items of [`macula_infra_transport`].

#[doc(no_inline)]
pub use macula_infra_transport::*;

/// Certificates, trust, and the verification of peers.
pub mod tls {
    // The path of the acceptor in earlier releases.
    #[doc(no_inline)]
    pub use macula_infra_tcp_tls::TcpAcceptor;
    #[doc(no_inline)]
    pub use macula_infra_transport::tls::*;
}
