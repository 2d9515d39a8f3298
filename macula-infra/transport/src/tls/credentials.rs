//! Certificate and trust of a node, replaced as a whole without a restart.

mod applicants;
mod revocations;
mod trust_status;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{Debug, Display};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use macula_core::audit::{ChangeRecorder as _, RequestOrigin, RequestedChange};
use macula_core::conditions::ConditionSet;
use macula_core::identity::{Certificate, Keypair, NodeId};
use parking_lot::Mutex;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer};
use tokio::sync::watch;
use x509_parser::prelude::{FromDer as _, X509Certificate};

use super::expiry::{self, Reminder};
use super::join_token::{JoinContext, JoinCredential, JoinToken};
use super::lists::{self, UnusableList};
use super::refusal::PeerVerifyError;
use super::revocation_set::RevocationSet;
use super::trust::{Enforcement, Trust};
use super::verify::{VerifiedPeer, verify_for_applicant, verify_own, verify_peer};
use crate::audit::{Audit, DenialRecord};
use crate::close::Side;
use crate::metrics;

pub use applicants::ApplicantHandler;
pub use trust_status::{CertificateChain, TrustStatus};

/// Maximum number of refused dials whose reason is stored until the dialler reads it.
const REFUSED_DIALS_MAX: usize = 4_096;

/// Reason why credentials are unusable. The previous ones stay in use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IncompleteCredentials {
    /// The certificate is missing.
    #[error("this node has no certificate")]
    NoCertificate,
    /// The certificate is for another key.
    #[error("the certificate is for node {certified}, but the key belongs to node {node}")]
    OtherKey {
        /// Node id in the certificate.
        certified: NodeId,
        /// Node id of the key.
        node: NodeId,
    },
    /// The certificate cannot be read.
    #[error("the certificate cannot be read: {0}")]
    Malformed(String),
    /// The key cannot sign handshakes.
    #[error("the key cannot be used: {0}")]
    Key(String),
    /// The trust configuration accepts no node at all.
    #[error("{0}, so no node would be accepted")]
    NobodyTrusted(&'static str),
    /// A revocation list cannot be used.
    #[error(transparent)]
    List(#[from] UnusableList),
    /// A node cannot change its key while it runs.
    #[error(
        "the key belongs to node {found}, but this is node {node}: restart the node to change its key"
    )]
    OtherNode {
        /// Id of this node.
        node: NodeId,
        /// Node id of the given key.
        found: NodeId,
    },
}

/// Key and certificate chain that a node presents.
#[derive(Debug, Clone)]
pub struct KeyAndChain {
    /// The node's key.
    pub key: Keypair,
    /// Certificate of the node, and those of its issuers if peers need them.
    pub chain: Vec<Certificate>,
}

/// Certificates that a node presents, and what they say about it.
#[derive(Clone)]
struct OwnCertificate {
    certified_key: Arc<CertifiedKey>,
    /// Roles in the certificate, if a realm has issued it.
    roles: Arc<[String]>,
    /// Name in the certificate, if a realm has issued it.
    name: Option<Arc<str>>,
}

impl OwnCertificate {
    fn new(own: &KeyAndChain, trust: &Trust) -> Result<Self, IncompleteCredentials> {
        let leaf = own.chain.first().ok_or(IncompleteCredentials::NoCertificate)?;
        let fields =
            leaf.parse().map_err(|error| IncompleteCredentials::Malformed(error.to_string()))?;
        let node = own.key.node_id();
        if fields.node_id != node {
            return Err(IncompleteCredentials::OtherKey { certified: fields.node_id, node });
        }

        let certified_key = Arc::new(certified_key(own)?);
        if trust.realm().is_none() {
            return Ok(Self { certified_key, roles: Arc::default(), name: None });
        }
        let name = leaf.node_name().map(Arc::from);
        Ok(Self { certified_key, roles: fields.roles.into(), name })
    }
}

struct State {
    own: OwnCertificate,
    /// True if the realm reserves operations for operators.
    reserves_operations: bool,
    /// Trust as the node's files or its program have set it.
    configured: Trust,
    /// Trust in effect: the configured one, with the lists of the realm's authorities that peers have sent.
    trust: Trust,
    /// Lists that this node shares with its peers.
    revocations: RevocationSet,
    /// Serial numbers in all lists of `trust`.
    listed_serials: BTreeSet<Vec<u8>>,
    enforcement: Enforcement,
}

impl State {
    /// Creates the state from a trust that has passed [`check_trust`], and from lists that are verified by it.
    fn new(
        own: OwnCertificate,
        configured: Trust,
        revocations: RevocationSet,
        enforcement: Enforcement,
    ) -> Self {
        let mut trust = configured.clone();
        if let Some(realm) = trust.realm_mut() {
            revocations.add_authority_lists_to(realm);
        }

        Self {
            own,
            reserves_operations: reserves_operations(&trust),
            listed_serials: trust.realm().map(lists::serials).unwrap_or_default(),
            configured,
            trust,
            revocations,
            enforcement,
        }
    }
}

/// Key, certificate and trust of a node, shared by all its connections. Clones share the state.
#[derive(derive_more::Debug, Clone)]
#[debug(
    "Credentials {{ node: {:?}, trust: {:?}, .. }}",
    self.0.node, self.0.state.load().trust.mode()
)]
pub struct Credentials(Arc<Shared>);

struct Shared {
    node: NodeId,
    key: Keypair,
    state: ArcSwap<State>,
    /// Held from the read of the state until its replacement, so that no change undoes a concurrent one.
    changing: Mutex<()>,
    /// Keys of the realm to which this node applies for a certificate. `None` for a node that has one.
    applies_to: Option<Vec<NodeId>>,
    applicants: OnceLock<Weak<dyn ApplicantHandler>>,
    /// Wall clock: returns the time since the Unix epoch.
    clock: Box<dyn Fn() -> Duration + Send + Sync>,
    changes: watch::Sender<u64>,
    /// Number of the next dial.
    next_dial: AtomicU64,
    /// Reasons of refused dials, by dial number.
    refused_dials: Mutex<BTreeMap<u64, PeerVerifyError>>,
    refusals: metrics::Refusals,
    audit: Audit,
    conditions: ConditionSet,
    reminder: Mutex<Reminder>,
}

impl Credentials {
    /// Validates and stores certificate and trust. `clock` returns the time since the Unix epoch.
    ///
    /// # Errors
    ///
    /// [`IncompleteCredentials`] if the parts do not match, or no peer would be accepted.
    pub fn new(
        own: &KeyAndChain,
        trust: Trust,
        enforcement: Enforcement,
        clock: impl Fn() -> Duration + Send + Sync + 'static,
    ) -> Result<Self, IncompleteCredentials> {
        Self::create(own, trust, enforcement, None, Box::new(clock))
    }

    fn create(
        own: &KeyAndChain,
        trust: Trust,
        enforcement: Enforcement,
        applies_to: Option<Vec<NodeId>>,
        clock: Box<dyn Fn() -> Duration + Send + Sync>,
    ) -> Result<Self, IncompleteCredentials> {
        check_trust(&trust)?;
        let certificate = OwnCertificate::new(own, &trust)?;
        let revocations = RevocationSet::default().under(&trust);

        let credentials = Self(Arc::new(Shared {
            node: own.key.node_id(),
            key: own.key.clone(),
            state: ArcSwap::from_pointee(State::new(certificate, trust, revocations, enforcement)),
            changing: Mutex::default(),
            applies_to,
            applicants: OnceLock::new(),
            clock,
            changes: watch::Sender::new(0),
            next_dial: AtomicU64::new(1),
            refused_dials: Mutex::default(),
            refusals: metrics::Refusals::default(),
            audit: Audit::default(),
            conditions: ConditionSet::default(),
            reminder: Mutex::default(),
        }));
        credentials.log_problems();
        Ok(credentials)
    }

    /// Replaces certificate and trust. New handshakes use them at once. Live connections stay open,
    /// except those whose peer is no longer trusted.
    ///
    /// # Errors
    ///
    /// [`IncompleteCredentials`]; the previous ones stay in use. A revocation list that is missing,
    /// or older than the one in use, is also an error.
    pub fn replace(
        &self,
        own: &KeyAndChain,
        trust: Trust,
        enforcement: Enforcement,
    ) -> Result<(), IncompleteCredentials> {
        let found = own.key.node_id();
        if found != self.0.node {
            return Err(IncompleteCredentials::OtherNode { node: self.0.node, found });
        }
        check_trust(&trust)?;
        let certificate = OwnCertificate::new(own, &trust)?;
        self.change(Some(certificate), Some((trust, enforcement)))
    }

    /// Replaces the certificates of this node, and retains the trust.
    ///
    /// # Errors
    ///
    /// [`IncompleteCredentials`]; the previous ones stay in use.
    #[doc(hidden)]
    pub fn set_chain(&self, chain: Vec<Certificate>) -> Result<(), IncompleteCredentials> {
        let own = KeyAndChain { key: self.0.key.clone(), chain };
        let certificate = OwnCertificate::new(&own, &self.0.state.load().trust)?;
        self.change(Some(certificate), None)
    }

    /// Replaces the trust, and retains the certificate.
    ///
    /// # Errors
    ///
    /// As [`replace`](Self::replace).
    pub fn set_trust(
        &self,
        trust: Trust,
        enforcement: Enforcement,
    ) -> Result<(), IncompleteCredentials> {
        check_trust(&trust)?;
        self.change(None, Some((trust, enforcement)))
    }

    /// Replaces the given parts, and retains the others.
    fn change(
        &self,
        own: Option<OwnCertificate>,
        trust: Option<(Trust, Enforcement)>,
    ) -> Result<(), IncompleteCredentials> {
        let _changing = self.0.changing.lock();
        let old = self.0.state.load_full();
        let own = own.unwrap_or_else(|| old.own.clone());
        let (trust, enforcement) =
            trust.unwrap_or_else(|| (old.configured.clone(), old.enforcement));
        if let (Some(old), Some(new)) = (old.configured.realm(), trust.realm()) {
            lists::check_replacement(old, new)?;
        }

        let roles = own.roles.join(" ");
        let name = format!("trust {}, refusals {enforcement:?}, own roles [{roles}]", trust.mode());
        let revocations = old.revocations.under(&trust);
        self.store(State::new(own, trust, revocations, enforcement), "credentials", name);
        Ok(())
    }

    /// Puts a state into effect, and records the change in the audit.
    fn store(&self, state: State, action: &'static str, name: String) {
        // The state comes first, so that a handshake which has read the new generation also verifies with the new
        // trust.
        self.0.state.store(Arc::new(state));
        self.log_problems();
        self.0.changes.send_modify(|generation| *generation += 1);

        self.0.audit.record(RequestedChange {
            origin: RequestOrigin::Node(self.0.node),
            action,
            name,
            refusal: None,
        });
    }

    /// Returns why the realm's members will refuse this node's own certificate, if they will.
    #[must_use]
    pub fn check_own_certificate(&self) -> Option<PeerVerifyError> {
        let state = self.0.state.load();
        let chain = &state.own.certified_key.cert;
        let refusal = verify_own(&state.trust, chain, self.now()).err();
        refusal.or_else(|| state.revocations.revokes(chain).then_some(PeerVerifyError::Revoked))
    }

    /// Returns the earliest end of the certificates that this node presents, as the time since the Unix epoch.
    #[must_use]
    pub fn valid_until(&self) -> Duration {
        let state = self.0.state.load();
        let authorities = state.trust.realm().map(|realm| &realm.authorities[..]);
        // Peers accept an authority of the realm beyond its end, also if the chain repeats it.
        let is_needed = |der: &[u8]| {
            authorities.is_some_and(|all| all.iter().all(|authority| authority.der() != der))
        };
        let chain = &state.own.certified_key.cert;
        let issuers = chain.iter().skip(1).filter(|der| is_needed(der));
        earliest_end(chain.iter().take(1).chain(issuers))
    }

    /// Returns the earliest end of the certificates of the realm's authorities, or `None` without a realm.
    #[must_use]
    pub fn realm_valid_until(&self) -> Option<Duration> {
        let state = self.0.state.load();
        Some(earliest_end(state.trust.realm()?.authorities.iter().map(Certificate::der)))
    }

    /// Returns true if an issuer has set the time at which to renew this node's certificate, and the node is not late for it.
    ///
    /// The end of such a certificate is no reason for a warning, however near it is.
    #[doc(hidden)]
    #[must_use]
    pub fn awaits_renewal(&self) -> bool {
        let state = self.0.state.load();
        let leaf = state.own.certified_key.cert.first();
        let renew_at =
            leaf.and_then(|der| Certificate::from_der(der.as_ref()).ok()?.renewal_time());
        renew_at.is_some_and(|renew_at| {
            // The node has a third of the remaining time for its attempts.
            self.now() < renew_at.saturating_add(self.valid_until().saturating_sub(renew_at) / 3)
        })
    }

    /// Logs problems of the certificate and of the revocation lists.
    fn log_problems(&self) {
        if let Some(refusal) = self.check_own_certificate() {
            let here = self.0.node.short();
            tracing::warn!(%here, "the realm's nodes will refuse this node: {refusal}");
        }

        let state = self.0.state.load();
        let lists = state.trust.realm().map(lists::of_issuing_authorities).unwrap_or_default();
        for (issuer, _key) in lists.into_keys() {
            tracing::info!(
                %issuer,
                "loaded a revocation list that no authority of the realm has signed: the list applies to certificates of the issuing authority with this name"
            );
        }
    }

    /// Logs the certificates that expire within a month, or have expired, once a day.
    pub(crate) fn log_expiring(&self) {
        let state = self.0.state.load();
        let now = self.now();
        let authorities =
            state.trust.realm().map(|realm| &realm.authorities[..]).unwrap_or_default();
        let authorities: Vec<&[u8]> = authorities.iter().map(Certificate::der).collect();
        let chain = if self.awaits_renewal() { &[][..] } else { &state.own.certified_key.cert };
        let expiring = expiry::expiring(chain, &authorities, now);

        let here = self.0.node.short();
        let due = self.0.reminder.lock().due(now, expiring);
        for certificate in due {
            tracing::warn!(%here, "{}", certificate.message(now));
        }
    }

    /// Returns the id of this node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.0.node
    }

    /// Returns the time since the Unix epoch, by this node's clock.
    #[must_use]
    pub fn now(&self) -> Duration {
        (self.0.clock)()
    }

    /// Returns a receiver that is notified of each replacement, with their number.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.0.changes.subscribe()
    }

    /// Returns the number of replacements. A later verification uses at least the trust of this
    /// generation.
    pub(crate) fn generation(&self) -> u64 {
        *self.0.changes.borrow()
    }

    /// Returns the roles that the realm has assigned to this node.
    pub fn own_roles(&self) -> Arc<[String]> {
        Arc::clone(&self.0.state.load().own.roles)
    }

    /// Returns the name that the realm has given to this node in its certificate, if any.
    #[must_use]
    pub fn own_name(&self) -> Option<Arc<str>> {
        self.0.state.load().own.name.clone()
    }

    /// Calls a function with the roles and the name of this node, both from the same certificate.
    #[doc(hidden)]
    pub fn with_own_subject<T>(&self, read: impl FnOnce(&[String], Option<&str>) -> T) -> T {
        let own = &self.0.state.load().own;
        read(&own.roles, own.name.as_deref())
    }

    /// Returns the conditions that the health check of this node shows.
    pub fn conditions(&self) -> &ConditionSet {
        &self.0.conditions
    }

    /// Returns the audit of refused peers and denied actions.
    pub fn audit(&self) -> &Audit {
        &self.0.audit
    }

    /// Returns the number of refused peers by kind of refusal, including refusals that were only
    /// reported.
    #[must_use]
    pub fn refusals(&self) -> BTreeMap<&'static str, u64> {
        self.0.refusals.counts()
    }

    /// Verifies a chain now, against the current trust.
    ///
    /// # Errors
    ///
    /// The [`PeerVerifyError`], which is not counted.
    pub fn judge(
        &self,
        side: Side,
        expected: Option<NodeId>,
        chain: &[impl AsRef<[u8]>],
    ) -> Result<VerifiedPeer, PeerVerifyError> {
        if let (Some(realm_keys), Side::Dialler) = (&self.0.applies_to, side) {
            return verify_for_applicant(realm_keys, chain);
        }

        let state = self.0.state.load();
        let peer = verify_peer(&state.trust, side, expected, chain, self.now())?;
        if state.revocations.revokes(chain) {
            return Err(PeerVerifyError::Revoked);
        }
        Ok(peer)
    }

    /// Returns the node's key, for signatures and derived secrets.
    pub fn keypair(&self) -> &Keypair {
        &self.0.key
    }

    /// Returns true if the [authority](Certificate::reserves_operations) of the realm reserves operations
    /// for operators. Without a realm nothing is reserved, because no node has roles.
    pub fn reserves_operations(&self) -> bool {
        self.0.state.load().reserves_operations
    }

    /// Returns true if a refusal ends the connection.
    pub fn enforces(&self) -> bool {
        self.0.state.load().enforcement == Enforcement::Enforce
    }

    /// Returns what this node presents to an acceptor that may require a join token.
    pub(crate) fn join_credential(&self, connection: &JoinContext) -> JoinCredential {
        match &self.0.state.load().trust {
            Trust::NodeId { allow, token: Some(token) } => token.credential(allow, connection),
            _ => JoinCredential::default(),
        }
    }

    /// Returns the join token that this node requires of unknown nodes.
    pub(crate) fn join_token(&self) -> Option<JoinToken> {
        match &self.0.state.load().trust {
            Trust::NodeId { token, .. } => token.clone(),
            Trust::Realm(_) | Trust::Pin { .. } => None,
        }
    }

    /// Counts and logs the refusal of a peer. Returns it as an error if it is enforced.
    pub(crate) fn refuse(
        &self,
        refusal: PeerVerifyError,
        peer: impl Display,
    ) -> Result<(), PeerVerifyError> {
        if self.enforces() {
            self.refuse_always(&refusal, peer);
            return Err(refusal);
        }

        self.0.refusals.add(&refusal, false);
        let kind = refusal.kind();
        let here = self.0.node.short();
        tracing::warn!(%here, %peer, kind, "accepted a peer that enforcement would refuse: {refusal}");
        Ok(())
    }

    /// Counts and logs a refusal that took effect, whatever the enforcement.
    pub(crate) fn refuse_always(&self, refusal: &PeerVerifyError, peer: impl Display) {
        self.0.refusals.add(refusal, true);
        let reason = format!("{}: {refusal}", refusal.kind());
        self.audit_denial(None, "connect", &peer.to_string(), &reason);
    }

    /// Records in the audit which action was refused, to which node, and why.
    pub fn audit_denial(
        &self,
        node: Option<NodeId>,
        action: &'static str,
        name: &str,
        reason: &str,
    ) {
        self.0.audit.record_denial(DenialRecord {
            at: self.now(),
            node,
            action,
            name: name.to_owned(),
            why: reason.to_owned(),
        });
    }

    pub(crate) fn next_dial(&self) -> u64 {
        self.0.next_dial.fetch_add(1, Ordering::Relaxed)
    }

    /// Stores why a dial was refused, until the dialler reads the reason.
    pub(super) fn store_refusal(&self, dial: u64, refusal: PeerVerifyError) {
        let mut refused = self.0.refused_dials.lock();
        refused.insert(dial, refusal);
        if refused.len() > REFUSED_DIALS_MAX {
            refused.pop_first();
        }
    }

    pub(crate) fn take_refusal(&self, dial: u64) -> Option<PeerVerifyError> {
        self.0.refused_dials.lock().remove(&dial)
    }

    pub(super) fn certified_key(&self) -> Arc<CertifiedKey> {
        Arc::clone(&self.0.state.load().own.certified_key)
    }
}

/// Returns the earliest end of some certificates, as the time since the Unix epoch. Malformed ones do not count.
fn earliest_end(certificates: impl Iterator<Item = impl AsRef<[u8]>>) -> Duration {
    let ends = certificates.filter_map(|der| {
        let (_rest, parsed) = X509Certificate::from_der(der.as_ref()).ok()?;
        Some(u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0))
    });
    Duration::from_secs(ends.min().unwrap_or(u64::MAX))
}

fn reserves_operations(trust: &Trust) -> bool {
    let authorities = trust.realm().map(|realm| &realm.authorities[..]).unwrap_or_default();
    authorities.iter().any(Certificate::reserves_operations)
}

/// Converts key and chain to the type of the TLS library.
fn certified_key(own: &KeyAndChain) -> Result<CertifiedKey, IncompleteCredentials> {
    let der = own.key.to_pkcs8_der();
    let der = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(der.as_slice()));
    let signer = rustls::crypto::aws_lc_rs::sign::any_supported_type(&der)
        .map_err(|error| IncompleteCredentials::Key(error.to_string()))?;
    let chain = own.chain.iter().map(|certificate| certificate.der().to_vec().into());
    Ok(CertifiedKey::new(chain.collect(), signer))
}

/// Checks that the trust accepts at least one node, and that its revocation lists are valid.
fn check_trust(trust: &Trust) -> Result<(), IncompleteCredentials> {
    if matches!(trust, Trust::Pin { pins, .. } if pins.is_empty()) {
        return Err(IncompleteCredentials::NobodyTrusted("no key is pinned"));
    }
    let Some(realm) = trust.realm() else { return Ok(()) };
    if realm.authorities.is_empty() {
        return Err(IncompleteCredentials::NobodyTrusted("the realm has no authority"));
    }
    Ok(lists::check(realm)?)
}
