//! Certificate and trust of a node, replaced as a whole without a restart.

mod trust_status;

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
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
use super::trust::{Enforcement, Trust};
use super::verify::{VerifiedPeer, verify_own, verify_peer};
use crate::audit::{Audit, DenialRecord};
use crate::close::Side;
use crate::metrics;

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

struct State {
    certified_key: Arc<CertifiedKey>,
    /// Roles in the node's own certificate, if a realm has issued it.
    roles: Arc<[String]>,
    /// True if the realm reserves operations for operators.
    reserves_operations: bool,
    trust: Trust,
    enforcement: Enforcement,
}

impl State {
    fn new(
        own: &KeyAndChain,
        trust: Trust,
        enforcement: Enforcement,
    ) -> Result<Self, IncompleteCredentials> {
        check_trust(&trust)?;
        let leaf = own.chain.first().ok_or(IncompleteCredentials::NoCertificate)?;
        let fields =
            leaf.parse().map_err(|error| IncompleteCredentials::Malformed(error.to_string()))?;
        let node = own.key.node_id();
        if fields.node_id != node {
            return Err(IncompleteCredentials::OtherKey { certified: fields.node_id, node });
        }

        let roles = if trust.realm().is_some() { fields.roles } else { Vec::new() };
        let certified_key = Arc::new(certified_key(own)?);
        Ok(Self {
            certified_key,
            roles: roles.into(),
            reserves_operations: reserves_operations(&trust),
            trust,
            enforcement,
        })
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
        let credentials = Self(Arc::new(Shared {
            node: own.key.node_id(),
            key: own.key.clone(),
            state: ArcSwap::from_pointee(State::new(own, trust, enforcement)?),
            clock: Box::new(clock),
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
        self.set_state(State::new(own, trust, enforcement)?)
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
        self.set_state(State {
            certified_key: self.certified_key(),
            roles: self.own_roles(),
            reserves_operations: reserves_operations(&trust),
            trust,
            enforcement,
        })
    }

    fn set_state(&self, state: State) -> Result<(), IncompleteCredentials> {
        if let (Some(old), Some(new)) = (self.0.state.load().trust.realm(), state.trust.realm()) {
            lists::check_replacement(old, new)?;
        }

        let State { roles, trust, enforcement, .. } = &state;
        let roles = roles.join(" ");
        let trust = trust.mode();
        let name = format!("trust {trust}, refusals {enforcement:?}, own roles [{roles}]");

        // The state comes first, so that a handshake which has read the new generation also verifies with the new
        // trust.
        self.0.state.store(Arc::new(state));
        self.log_problems();
        self.0.changes.send_modify(|generation| *generation += 1);

        self.0.audit.record(RequestedChange {
            origin: RequestOrigin::Node(self.0.node),
            action: "credentials",
            name,
            refusal: None,
        });
        Ok(())
    }

    /// Returns why the realm's members will refuse this node's own certificate, if they will.
    #[must_use]
    pub fn check_own_certificate(&self) -> Option<PeerVerifyError> {
        let state = self.0.state.load();
        verify_own(&state.trust, &state.certified_key.cert, self.now()).err()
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
        let chain = &state.certified_key.cert;
        let issuers = chain.iter().skip(1).filter(|der| is_needed(der));
        earliest_end(chain.iter().take(1).chain(issuers))
    }

    /// Returns the earliest end of the certificates of the realm's authorities, or `None` without a realm.
    #[must_use]
    pub fn realm_valid_until(&self) -> Option<Duration> {
        let state = self.0.state.load();
        Some(earliest_end(state.trust.realm()?.authorities.iter().map(Certificate::der)))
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
        let expiring = expiry::expiring(&state.certified_key.cert, &authorities, now);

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
        Arc::clone(&self.0.state.load().roles)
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
        verify_peer(&self.0.state.load().trust, side, expected, chain, self.now())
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
        Arc::clone(&self.0.state.load().certified_key)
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
