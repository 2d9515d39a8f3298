//! Revocation lists that nodes share: the newest one of each authority of the realm, and of each issuer. Pure.
//!
//! # Invariants
//!
//! - An authority of the realm has signed each list, or the certificate of the issuer that has signed it. So a list needs no
//!   trust in the peer that sends it.
//! - No list of an authority revokes an issuer whose list is in the set.
//! - A list only grows: a newer one has all entries of the older one, and that of an issuer at least its scope.
//! - No issuer revokes an issuer.
//!
//! No date counts, so a wrong clock undoes no revocation.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::{
    Certificate, IssuerScope, NodeId, NodeSerial, Revocation, X509Fields, digest,
};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use super::revocation::signed_by;
use super::trust::{RealmAuthorities, Trust};

/// Maximum number of lists of issuers, and of lists of authorities.
const SIGNERS_MAX: usize = 64;

/// Maximum number of lists in a set.
pub const LISTS_MAX: usize = 2 * SIGNERS_MAX;

/// Maximum length of a list that nodes share, in bytes. An entry takes 39.
pub const LIST_LEN_MAX: usize = 2 << 20;

/// Signer of a list: the hash of its public key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ListId(ByteArray<32>);

impl ListId {
    /// Returns the id of the list that an issuer signs.
    #[must_use]
    pub fn of_issuer(node: NodeId) -> Self {
        Self::of_key(node.as_bytes())
    }

    fn of_key(key: &[u8]) -> Self {
        Self(digest(key).into())
    }
}

/// Revocation list (RFC 5280, section 5) as nodes send and store it. Nothing is verified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedList {
    /// Certificate of the issuer that has signed the list, in DER. `None` for a list of the realm's authority.
    pub issuer: Option<Bytes>,
    /// The list in DER.
    pub der: Bytes,
}

/// Reason why a list is not taken.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ListRefusal {
    /// The list or the certificate of its issuer is malformed.
    #[error("the revocation list is malformed: {0}")]
    Malformed(String),
    /// Neither an authority of the realm nor one of its issuers has signed the list.
    #[error("no authority or issuer of this realm has signed the revocation list")]
    Foreign,
    /// The realm has revoked the issuer.
    #[error("the realm has revoked the issuer of the list")]
    RevokedIssuer,
    /// The node has a list of the same signer with the same or a higher number.
    #[error("the revocation list is not newer than the one in use")]
    Older,
    /// The list would accept nodes again that its signer has revoked.
    #[error("the revocation list lacks nodes or roles of the one in use")]
    Shrunk,
    /// The node has the lists of too many issuers.
    #[error("the realm has {SIGNERS_MAX} issuers: revoke those that no longer issue")]
    Full,
}

/// Verified list.
#[derive(Debug)]
pub struct HeldList {
    /// The list as it was signed.
    pub signed: SignedList,
    /// Signer of the list.
    pub id: ListId,
    /// Number of the list, which grows with each version.
    pub number: u64,
    /// Entries of the list.
    pub entries: Vec<Revocation>,
    /// Nodes that the entries name.
    nodes: BTreeSet<NodeSerial>,
    issuer: Option<ListIssuer>,
}

/// Issuer that has signed a list.
#[derive(Debug)]
struct ListIssuer {
    scope: IssuerScope,
    fields: X509Fields,
}

impl HeldList {
    /// Verifies that an authority of the realm, or an issuer below one, has signed a list.
    ///
    /// # Errors
    ///
    /// [`ListRefusal::Malformed`] or [`ListRefusal::Foreign`].
    pub fn verify(signed: SignedList, authorities: &[Certificate]) -> Result<Self, ListRefusal> {
        let list = parse(&signed.der)?;
        let number = list.crl_number().and_then(|number| u64::try_from(number).ok());
        let number = number.ok_or_else(|| malformed("it has no number of 64 bits"))?;

        let issuer =
            signed.issuer.as_ref().map(|der| verify_issuer(der, authorities)).transpose()?;
        let id = match &signed.issuer {
            Some(der) => signer_id(der, &list),
            None => authorities.iter().find_map(|authority| signer_id(authority.der(), &list)),
        };
        let id = id.ok_or(ListRefusal::Foreign)?;

        let entries = list.iter_revoked_certificates().map(|entry| Revocation {
            serial: entry.raw_serial().to_vec(),
            at: Duration::from_secs(entry.revocation_date.timestamp().try_into().unwrap_or(0)),
        });
        let entries: Vec<Revocation> = entries.collect();
        let nodes = entries.iter().filter_map(|entry| NodeSerial::parse(&entry.serial)).collect();
        Ok(Self { signed, id, number, entries, nodes, issuer })
    }

    /// Returns the scope of the issuer that has signed the list. `None` for a list of the realm's authority.
    #[must_use]
    pub fn scope(&self) -> Option<&IssuerScope> {
        self.issuer.as_ref().map(|issuer| &issuer.scope)
    }

    /// Returns the nodes that the entries name.
    #[must_use]
    pub const fn nodes(&self) -> &BTreeSet<NodeSerial> {
        &self.nodes
    }

    /// Returns true if the list revokes a node with these roles, whichever of its certificates the node presents.
    fn revokes(&self, node: NodeId, roles: &[String], is_from_issuer: bool) -> bool {
        let applies = match &self.issuer {
            Some(issuer) => issuer.scope.first_outside(roles).is_none(),
            // An authority lists its own certificates by their whole numbers. So it can issue a new one for a revoked key.
            None => is_from_issuer,
        };
        applies && self.nodes.contains(&NodeSerial::of(node))
    }

    fn revokes_issuer(&self, issuer: &ListIssuer) -> bool {
        self.issuer.is_none()
            && self.entries.iter().any(|entry| entry.serial == issuer.fields.serial)
    }

    /// Checks that this list may take the place of an earlier one of the same signer.
    fn check_successor_of(&self, earlier: &Self) -> Result<(), ListRefusal> {
        if self.number <= earlier.number {
            return Err(ListRefusal::Older);
        }

        let keeps_all = match earlier.scope() {
            Some(earlier_scope) => {
                self.scope().is_some_and(|scope| scope.covers(earlier_scope))
                    && self.nodes.is_superset(&earlier.nodes)
            }
            // The folder of the realm's key may have been restored from a backup.
            None => self.serials().is_superset(&earlier.serials()),
        };
        if keeps_all { Ok(()) } else { Err(ListRefusal::Shrunk) }
    }

    fn serials(&self) -> BTreeSet<&[u8]> {
        self.entries.iter().map(|entry| entry.serial.as_slice()).collect()
    }
}

impl Display for HeldList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "list {} with {} entries, of ", self.number, self.entries.len())?;
        match self.scope() {
            Some(scope) => write!(f, "the issuer {}", scope.node.short()),
            None => write!(f, "the realm's authority"),
        }
    }
}

/// Verified lists, one for each signer. Clones are cheap.
#[derive(Debug, Clone, Default)]
pub struct RevocationSet(BTreeMap<ListId, Arc<HeldList>>);

impl RevocationSet {
    /// Returns the list of a signer.
    #[must_use]
    pub fn get(&self, id: ListId) -> Option<&Arc<HeldList>> {
        self.0.get(&id)
    }

    /// Returns all lists.
    pub fn lists(&self) -> impl Iterator<Item = &Arc<HeldList>> {
        self.0.values()
    }

    /// Returns the number of each list.
    #[must_use]
    pub fn numbers(&self) -> BTreeMap<ListId, u64> {
        self.lists().map(|list| (list.id, list.number)).collect()
    }

    /// Returns the scope of each issuer that is not revoked. An issuer signs a list even if it has revoked no node.
    pub fn issuers(&self) -> impl Iterator<Item = &IssuerScope> {
        self.lists().filter_map(|list| list.scope())
    }

    /// Returns true if a node is an issuer that is not revoked.
    #[must_use]
    pub fn is_issuer(&self, node: NodeId) -> bool {
        self.get(ListId::of_issuer(node)).is_some_and(|list| list.scope().is_some())
    }

    /// Returns true if a list names a node, whether or not its signer may revoke the node.
    #[must_use]
    pub fn names(&self, node: NodeId) -> bool {
        self.lists().any(|list| list.nodes.contains(&NodeSerial::of(node)))
    }

    /// Returns true if a list revokes a node to which an issuer gives these roles.
    #[must_use]
    pub fn revokes_node(&self, node: NodeId, roles: &[String]) -> bool {
        self.lists_for(node).any(|list| list.revokes(node, roles, true))
    }

    /// Returns the lists that can revoke a node. Otherwise the thief of one issuer could lock out all others.
    fn lists_for(&self, node: NodeId) -> impl Iterator<Item = &Arc<HeldList>> {
        let is_issuer = self.is_issuer(node);
        self.lists().filter(move |list| !is_issuer || list.issuer.is_none())
    }

    /// Returns true if a list revokes the node of a chain by its id.
    pub(super) fn revokes(&self, chain: &[impl AsRef<[u8]>]) -> bool {
        if self.lists().all(|list| list.nodes.is_empty()) {
            return false;
        }

        let leaf = chain.first().and_then(|der| Certificate::from_der(der.as_ref()).ok());
        let Some(Ok(fields)) = leaf.map(|leaf| leaf.parse()) else { return false };
        let is_from_issuer = chain.len() > 1;
        self.lists_for(fields.node_id)
            .any(|list| list.revokes(fields.node_id, &fields.roles, is_from_issuer))
    }

    /// Verifies a list, and puts it in the place of its predecessor.
    pub(super) fn add(
        &mut self,
        signed: SignedList,
        realm: &RealmAuthorities,
    ) -> Result<Arc<HeldList>, ListRefusal> {
        let list = Arc::new(HeldList::verify(signed, &realm.authorities)?);
        if let Some(issuer) = &list.issuer
            && self.lists().any(|other| other.revokes_issuer(issuer))
        {
            return Err(ListRefusal::RevokedIssuer);
        }

        match self.0.get(&list.id) {
            Some(earlier) => list.check_successor_of(earlier)?,
            None if list.issuer.is_some() && self.issuers().count() >= SIGNERS_MAX => {
                return Err(ListRefusal::Full);
            }
            None => {}
        }

        // The thief of an issuer's key could have revoked any node, so the list ends with its issuer. Entries
        // that other issuers have copied stay.
        self.0.retain(|_, other| !other.issuer.as_ref().is_some_and(|of| list.revokes_issuer(of)));
        self.0.insert(list.id, Arc::clone(&list));
        Ok(list)
    }

    /// Returns the lists that hold under a trust: its own ones, and those of this set whose signers it trusts.
    pub(super) fn under(&self, trust: &Trust) -> Self {
        let mut set = Self::default();
        let Some(realm) = trust.realm() else { return set };

        let configured = realm.revocation_lists.iter();
        let configured = configured.map(|der| SignedList { issuer: None, der: der.clone().into() });
        for signed in configured.chain(self.lists().map(|list| list.signed.clone())) {
            // A configured list that cannot be shared, such as one of an outside issuing authority, still applies here.
            drop(set.add(signed, realm));
        }
        set
    }

    /// Adds the lists of the realm's authorities to those by which chains are verified.
    pub(super) fn add_authority_lists_to(&self, realm: &mut RealmAuthorities) {
        for list in self.lists().filter(|list| list.issuer.is_none()) {
            if !realm.revocation_lists.iter().any(|known| *known == list.signed.der) {
                realm.revocation_lists.push(list.signed.der.to_vec());
            }
        }
    }
}

fn malformed(reason: impl Display) -> ListRefusal {
    ListRefusal::Malformed(reason.to_string())
}

fn parse(der: &[u8]) -> Result<CertificateRevocationList<'_>, ListRefusal> {
    if der.len() > LIST_LEN_MAX {
        return Err(malformed(format!("it has more than {LIST_LEN_MAX} bytes")));
    }
    // This parser is the stricter one: it refuses trailing bytes, partial lists, and unknown critical extensions.
    webpki::BorrowedCertRevocationList::from_der(der).map_err(malformed)?;

    let (_rest, list) = CertificateRevocationList::from_der(der).map_err(malformed)?;
    Ok(list)
}

/// Verifies that an authority of the realm has made an issuer.
fn verify_issuer(der: &[u8], authorities: &[Certificate]) -> Result<ListIssuer, ListRefusal> {
    let certificate = Certificate::from_der(der).map_err(malformed)?;
    let fields = certificate.parse().map_err(malformed)?;
    let scope = certificate.issuer_scope().ok_or(ListRefusal::Foreign)?;

    let mut keys = authorities.iter().filter_map(|authority| authority.parse().ok());
    if !keys.any(|authority| certificate.is_signed_by(authority.node_id)) {
        return Err(ListRefusal::Foreign);
    }
    Ok(ListIssuer { scope, fields })
}

/// Returns the id of a list if the owner of a certificate has signed it.
fn signer_id(certificate: &[u8], list: &CertificateRevocationList<'_>) -> Option<ListId> {
    let (_, signer) = X509Certificate::from_der(certificate).ok()?;
    let key = &signer.public_key().subject_public_key.data;
    signed_by(&signer, list).then(|| ListId::of_key(key))
}
