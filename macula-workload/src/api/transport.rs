//! Settings and errors of the QUIC transport.
//!
//! All connections use TLS 1.3, and both sides prove their identity. [`identity`](crate::identity) has the credentials.
//! Addresses, timeouts and sizes are set in the section `[transport]` of the [configuration](crate::config).

#[doc(no_inline)]
pub use macula_infra::transport::{
    AdmissionLimits, CloseCode, Closed, Config, Congestion, DialError, Side,
};

// Internals, which programs could reach in release 546fc10.
#[doc(hidden)]
pub use macula_infra::transport::{
    Connection, ConnectionLimits, EmptyBody, Endpoint, EndpointActor, EndpointActorState,
    EndpointFailed, EndpointParts, EndpointSlot, EndpointStartError, Goodbye, IncomingConnection,
    IncomingHandler, IncomingStreams, LocalNode, PeerHandle, SocketId, Sockets, TWIN_HINT, Twin,
    UNSUPPORTED, Unsupported, UntypedStream, kind, metrics, worker,
};
// Internals, which programs could reach in release 546fc10.
#[doc(hidden)]
#[cfg(feature = "test-util")]
pub use macula_infra::transport::MemoryNetwork;

// Names of release 546fc10.
#[doc(hidden)]
pub use macula_infra::transport::{
    AdmissionLimits as Admission, EmptyBody as Pulse, EndpointActorState as Running,
    EndpointFailed as Broken, EndpointParts as Parts, EndpointSlot as Current,
    EndpointStartError as StartError, IncomingConnection as Arrival, IncomingHandler as Sink,
    IncomingStreams as Streams, LocalNode as Me, PeerHandle as Opener, UntypedStream as Pending,
};

#[doc(hidden)]
pub mod lane {
    pub use macula_infra::transport::lane::{
        BULK, BULKS_MAX, BodyReader, BodyReader as Body, BodyStreams, BodyStreams as Bulks,
        BulkError, BulkReader, BulkSender, FrameReader, FrameReader as Reader, FrameWriter,
        FrameWriter as Sender, Lane, ReadError, SendFrameError, SendFrameError as SendError,
        TypedStream, TypedStream as Incoming,
    };
}

/// Credentials of a node, and its trust in peers.
pub mod tls {
    #[doc(no_inline)]
    pub use macula_infra::transport::tls::{
        Credentials, Enforcement, IncompleteCredentials, InvalidJoinToken, JoinToken, KeyAndChain,
        PeerVerifyError, RealmAuthorities, TcpAcceptor, Trust,
    };

    #[doc(hidden)]
    pub use macula_infra::transport::tls::{
        ALPN, ALPN_JOIN_PROOF, KeyAndChain as Showing, PeerVerifyError as Refusal,
        RealmAuthorities as Realm, UnusableList, VerifiedPeer, VerifiedPeer as Judged, verify_peer,
        verify_peer as judge,
    };
}

#[doc(hidden)]
pub mod overlay {
    pub use macula_infra::transport::overlay::{
        Datagram, Overlay, PacketSink as Carrier, PacketSink, is_overlay,
    };
}
