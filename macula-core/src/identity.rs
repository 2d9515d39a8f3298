//! The identity of a node: one Ed25519 key (RFC 8032), and everything that depends on it.
//!
//! A [`NodeId`] is the public key. Certificates, records, membership and access rules all identify
//! a node by it. A [`Keypair`] signs; an [`Envelope`] is a signed payload. A realm's [`Authority`]
//! issues [`Certificate`]s (RFC 5280, RFC 8410) for its nodes, and revokes them with revocation
//! lists. The authority can [delegate](Authority::delegate) that work to *issuers*: nodes that answer
//! [requests](certificate_request) for certificates. Without an authority, a node signs its own certificate ([`self_signed`]). Keys are
//! written to files that only their owner may read ([`mod@file`]), and a passphrase can encrypt them.
//!
//! Secrets are wiped from memory when they are dropped, as far as the libraries allow it.
//!
//! Nothing here reads the clock. Callers pass the time in, as a [`Duration`](std::time::Duration)
//! since the Unix epoch.

mod authority;
mod certificate;
mod encrypted;
mod envelope;
pub mod file;
mod hash;
mod issuer_scope;
mod keypair;
mod node_id;
mod node_serial;
mod request;
mod uris;

pub use authority::{
    Authority, InvalidNodeName, InvalidRealm, IssueError, NodeSubject, Revocation,
    applicant_certificate, check_name, check_node_name, crl_from_pem, crl_to_pem, self_signed,
};
pub use certificate::{
    Certificate, InvalidPin, MalformedCertificate, SpkiPin, Validity, X509Fields,
};
pub use encrypted::{EncryptKeyError, PASSPHRASE_LEN_MIN, is_encrypted};
pub use envelope::Envelope;
pub use hash::{derive_key, digest, keyed_digest};
pub use issuer_scope::IssuerScope;
pub use keypair::{InvalidKey, Keypair, NoEntropy};
pub use node_id::{BadSignature, InvalidNodeId, NodeId, Signature};
pub use node_serial::NodeSerial;
pub use request::{InvalidCertificateRequest, certificate_request, read_certificate_request};

#[cfg(test)]
mod tests;
