//! Records of the issuers in the key-value store: the invitations, and the latest certificate of each node.
//!
//! Only issuers write these keys. An issuer may be limited to some roles, so a record is no evidence by itself: an invitation
//! has the signature of its issuer, and a certificate has its chain.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use macula_core::identity::{Certificate, Envelope, Keypair, NodeId, NodeSubject};
use macula_core::network::{BoxedFuture, ENROLMENT_KEYS};
use macula_core::wire::{decode, encode};
use macula_infra_transport::tls::RevocationSet;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::error::Error;
use crate::wire::{InvitationTerms, WireChain};

/// Purpose of the issuer's signature on an invitation.
const INVITATION_CONTEXT: &str = "macula invitation";

/// The key-value store, as issuers use it. Reads are linearizable.
pub trait RecordStore: Debug + Send + Sync {
    /// Reads a key.
    fn get<'a>(&'a self, key: &'a str) -> BoxedFuture<'a, Result<Option<VersionedRecord>, Error>>;

    /// Reads the next keys with a prefix, in their order.
    fn list<'a>(
        &'a self,
        prefix: &'a str,
        after: Option<&'a str>,
    ) -> BoxedFuture<'a, Result<RecordPage, Error>>;

    /// Applies all changes or none. Returns false if one of the keys has changed since it was read.
    fn commit(&self, changes: Vec<RecordChange>) -> BoxedFuture<'_, Result<bool, Error>>;
}

/// Key of the store with its value.
#[derive(Debug, Clone)]
pub struct VersionedRecord {
    /// The key.
    pub key: String,
    /// The value.
    pub value: Bytes,
    /// Revision of the last change.
    pub revision: u64,
}

/// Some keys with a prefix.
#[derive(Debug, Clone)]
pub struct RecordPage {
    /// The keys, in their order.
    pub records: Vec<VersionedRecord>,
    /// True if further keys follow.
    pub has_more: bool,
}

/// Conditional change of a key.
#[derive(Debug, Clone)]
pub struct RecordChange {
    /// The key.
    pub key: String,
    /// Revision at which the key was read, or `None` if it was absent.
    pub revision: Option<u64>,
    /// New value, or `None` to delete the key.
    pub value: Option<Bytes>,
}

/// Invitation as its issuer signs it.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SignedTerms {
    pub(crate) terms: InvitationTerms,
    /// End of the invitation, in seconds since the Unix epoch.
    pub(crate) expires_at: u64,
}

/// Value of the key of an invitation.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct InvitationRecord {
    signed: Envelope,
    /// Number of nodes that have enrolled.
    pub(crate) uses: u32,
}

impl InvitationRecord {
    pub(crate) fn sign(issuer: &Keypair, terms: &SignedTerms) -> Result<Self, Error> {
        let body = encode(terms).map_err(Error::invalid)?;
        Ok(Self { signed: Envelope::sign(issuer, INVITATION_CONTEXT, body), uses: 0 })
    }

    /// Returns the terms, if an issuer that may give their roles has signed them.
    pub(crate) fn verify(&self, revocations: &RevocationSet) -> Option<SignedTerms> {
        let signed: SignedTerms = decode(self.signed.verify(INVITATION_CONTEXT).ok()?).ok()?;
        let scope = revocations.issuers().find(|scope| scope.node == self.signed.author())?;
        scope.first_outside(&signed.terms.roles).is_none().then_some(signed)
    }

    /// Returns the terms without a check, to remove the record by its name or its age.
    pub(crate) fn unverified(&self) -> Option<SignedTerms> {
        decode(self.signed.unverified_body()).ok()
    }
}

/// Value of the key of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CertifiedNodeRecord {
    pub(crate) chain: WireChain,
    /// Serial numbers of the certificates before, the latest first. Nodes of earlier releases revoke by whole numbers.
    pub(crate) earlier_serials: Vec<Bytes>,
    /// Token with which the node has enrolled.
    pub(crate) token: Option<NodeId>,
}

impl CertifiedNodeRecord {
    /// Returns the serial numbers of the node's last certificates, the latest first.
    pub(crate) fn serials(&self) -> Vec<Bytes> {
        let leaf = self.chain.first().and_then(|der| Certificate::from_der(der.as_ref()).ok());
        let latest =
            leaf.and_then(|leaf| leaf.parse().ok()).map(|fields| Bytes::from(fields.serial));
        latest.into_iter().chain(self.earlier_serials.iter().cloned()).collect()
    }
}

/// Key with its decoded value, as it was read.
#[derive(Debug, Clone)]
pub(crate) struct ReadRecord<T> {
    key: String,
    revision: Option<u64>,
    /// `None` if the key is absent, or if its value is not understood.
    pub(crate) value: Option<T>,
}

impl<T: Serialize + DeserializeOwned> ReadRecord<T> {
    fn of(stored: VersionedRecord) -> Self {
        Self { key: stored.key, revision: Some(stored.revision), value: decode(&stored.value).ok() }
    }

    pub(crate) fn replaced_by(&self, value: &T) -> Result<RecordChange, Error> {
        let value = Some(encode(value).map_err(Error::invalid)?);
        Ok(RecordChange { key: self.key.clone(), revision: self.revision, value })
    }

    pub(crate) fn deleted(&self) -> RecordChange {
        RecordChange { key: self.key.clone(), revision: self.revision, value: None }
    }
}

/// Typed access to the records.
#[derive(Debug, Clone)]
pub(crate) struct IssuerRegistry(pub(crate) Arc<dyn RecordStore>);

impl IssuerRegistry {
    pub(crate) async fn invitation(
        &self,
        token: NodeId,
    ) -> Result<ReadRecord<InvitationRecord>, Error> {
        self.read(format!("{ENROLMENT_KEYS}invitations/{token}")).await
    }

    /// Reads the record of a name. Since the name is the key, two issuers cannot give it to two nodes.
    pub(crate) async fn named(&self, name: &str) -> Result<ReadRecord<CertifiedNodeRecord>, Error> {
        self.read(format!("{ENROLMENT_KEYS}nodes/{name}")).await
    }

    /// Reads the record of a node that has no name of its own.
    pub(crate) async fn unnamed(
        &self,
        subject: &NodeSubject,
    ) -> Result<ReadRecord<CertifiedNodeRecord>, Error> {
        // No name has a dot.
        self.read(format!("{ENROLMENT_KEYS}nodes/.{}", subject.node)).await
    }

    pub(crate) async fn invitations(&self) -> Result<Vec<ReadRecord<InvitationRecord>>, Error> {
        self.read_all(&format!("{ENROLMENT_KEYS}invitations/")).await
    }

    pub(crate) async fn certificates(&self) -> Result<Vec<ReadRecord<CertifiedNodeRecord>>, Error> {
        self.read_all(&format!("{ENROLMENT_KEYS}nodes/")).await
    }

    pub(crate) async fn commit(&self, changes: Vec<RecordChange>) -> Result<bool, Error> {
        self.0.commit(changes).await
    }

    async fn read<T: Serialize + DeserializeOwned>(
        &self,
        key: String,
    ) -> Result<ReadRecord<T>, Error> {
        Ok(match self.0.get(&key).await? {
            Some(stored) => ReadRecord::of(stored),
            None => ReadRecord { key, revision: None, value: None },
        })
    }

    async fn read_all<T: Serialize + DeserializeOwned>(
        &self,
        prefix: &str,
    ) -> Result<Vec<ReadRecord<T>>, Error> {
        let mut all: Vec<ReadRecord<T>> = Vec::new();
        loop {
            let after = all.last().map(|record| record.key.as_str());
            let page = self.0.list(prefix, after).await?;
            all.extend(page.records.into_iter().map(ReadRecord::of));
            if !page.has_more {
                return Ok(all);
            }
        }
    }
}
