//! TLS over TCP, for other protocols than the mesh's.
//!
//! The admin API and the gateway accept their clients with a [`TcpAcceptor`]. Its certificate is an ordinary one of the
//! web, and has nothing to do with the identity of the node.

mod acceptor;
pub mod pem;

pub use acceptor::TcpAcceptor;
