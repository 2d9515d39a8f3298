//! Life cycle of the certificates of nodes: enrolment, renewal and revocation.
//!
//! An *issuer* is a node whose key the realm has made an intermediate authority. Issuers do three things:
//!
//! - They redeem invitations. A new node proves that it has the [token](EnrolmentToken) of one, and gets a certificate
//!   with its name and roles. The key-value store counts the uses, so that all issuers agree on them.
//! - They renew certificates. The old certificate is the only evidence, so renewal needs no store.
//! - They sign revocation lists, which every node passes on to its peers. The lists also tell who the issuers are.
//!
//! A member sends its requests to an issuer in frames. A node without a valid certificate connects to any member as an
//! [applicant](macula_infra_transport::applicant), and that member forwards the request.

// Design decisions: `macula-infra/enrolment/DESIGN.md`.

mod actor;
mod applicant;
mod calls;
mod client;
mod config;
mod error;
mod files;
#[cfg(feature = "test-util")]
pub mod fuzz;
mod issuer;
mod local;
pub mod metrics;
mod operator;
mod proto;
mod registry;
mod renewal;
mod session;
mod standing;
mod token;
mod wire;

pub use actor::{certificates_worker, revocations_worker};
pub use applicant::{Enrolled, enrol};
pub use client::Enrolment;
pub use config::Config;
pub use error::Error;
pub use files::{EnrolmentFiles, SavedLists};
pub use local::EnrolmentParts;
pub use macula_infra_transport::tls::{HeldList, ListId, ListRefusal, SignedList};
pub use operator::{
    CertificateState, CertifiedNode, Invitation, IssuedCertificates, OpenInvitation,
};
pub use registry::{RecordChange, RecordPage, RecordStore, VersionedRecord};
pub use session::EnrolmentService;
pub use token::{EnrolmentToken, InvalidEnrolmentToken};

#[cfg(test)]
mod tests;
