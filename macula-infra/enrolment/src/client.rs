//! Handle to the enrolment of a node, and the way of a request to an issuer.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Certificate, NodeId, digest};
use macula_core::network::OPERATOR;
use macula_core::rate_limit::{FullTablePolicy, PeerRateLimiter, TokenBucket, TokenRate};
use macula_core::wire::{Limits, encode, from_body};
use macula_infra_peers::actor_inbox::ActorSender;
use macula_infra_peers::link::{ConnId, PeerConnection};
use macula_infra_peers::pool::Pool;
use macula_infra_transport::applicant::MESSAGE_LEN_MAX;
use macula_infra_transport::tls::{ApplicantHandler, Credentials};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, watch};

use crate::calls::OpenCalls;
use crate::error::Error;
use crate::files::SavedLists;
use crate::issuer::{IssuerAuthority, IssuerCaller};
use crate::local::{EnrolmentParts, LocalState};
use crate::proto::Input;
use crate::registry::RecordStore;
use crate::wire::{IssuerRequest, IssuerResponse, IssuerResult};

/// Time in which one issuer has to connect and respond. Two silent issuers leave an applicant the time for a third.
const ISSUER_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum number of requests of other nodes that an issuer works on.
const REQUESTS_MAX: usize = 128;

/// Rate at which a node forwards the requests of applicants.
const APPLICANT_RATE: TokenRate = TokenRate { per_s: 50, burst: 200 };

/// Part of that rate which one network gets.
const NETWORK_RATE: TokenRate = TokenRate { per_s: 6, burst: 50 };

/// Maximum number of networks whose rates a node tracks.
const NETWORKS_MAX: usize = 1_024;

/// Handle to the enrolment of a node. Clones share it.
#[derive(derive_more::Debug, Clone)]
#[debug("Enrolment {{ .. }}")]
pub struct Enrolment(pub(crate) Arc<Shared>);

/// State that outlives the incarnations of the actors.
pub(crate) struct Shared {
    pub(crate) local: LocalState,
    /// The pool refers back to this service, so it comes later and is removed at the node's end.
    pool: RwLock<Option<Pool>>,
    /// Authority of this node, while it is an issuer.
    pub(crate) issuer: watch::Sender<Option<Arc<IssuerAuthority>>>,
    pub(crate) requests: Arc<Semaphore>,
    applicants: Mutex<TokenBucket>,
    networks: Mutex<PeerRateLimiter<IpAddr>>,
    pub(crate) spread: ActorSender<Input>,
    /// Connections to trusted peers.
    pub(crate) links: Mutex<BTreeMap<ConnId, Weak<PeerConnection>>>,
    pub(crate) calls: OpenCalls,
    /// Time of the last change of this node's certificate.
    pub(crate) renewed_at: Mutex<Option<Instant>>,
    /// Reason why the renewal keeps failing.
    pub(crate) renewal_failure: Mutex<Option<Error>>,
}

impl Enrolment {
    /// Creates the enrolment of a node, whose credentials have the [saved lists](SavedLists) already.
    #[must_use]
    pub fn new(parts: EnrolmentParts) -> Self {
        let shared = Arc::new(Shared {
            local: LocalState::new(parts),
            pool: RwLock::default(),
            issuer: watch::Sender::default(),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
            applicants: Mutex::new(TokenBucket::full(TokioClock.now(), APPLICANT_RATE)),
            networks: Mutex::new(PeerRateLimiter::new(
                NETWORK_RATE,
                NETWORKS_MAX,
                FullTablePolicy::Evict,
            )),
            spread: ActorSender::default(),
            links: Mutex::default(),
            renewed_at: Mutex::default(),
            renewal_failure: Mutex::default(),
            calls: OpenCalls::default(),
        });

        let handler: Weak<Shared> = Arc::downgrade(&shared);
        shared.credentials().serve_applicants(handler);
        Self(shared)
    }

    /// Connects the service to the node's connections.
    pub fn connect(&self, pool: Pool) {
        *self.0.pool.write() = Some(pool);
    }

    /// Connects the service to the key-value store.
    pub fn connect_store(&self, store: Arc<dyn RecordStore>) {
        self.0.local.set_store(Some(store));
    }

    /// Breaks the reference cycles with the pool and the store, after the node has ended.
    pub fn disconnect(&self) {
        *self.0.pool.write() = None;
        self.0.local.set_store(None);
    }

    /// Reads the file of the revocation lists.
    #[must_use]
    pub fn saved_lists(&self) -> SavedLists {
        SavedLists::read(self.0.local.parts.files.lists.as_deref())
    }

    /// Makes this node an issuer by a certificate of its realm, or ends that with `None`.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the certificate does not make this node an issuer; nothing changed.
    pub fn set_issuer(&self, certificate: Option<Certificate>) -> Result<(), Error> {
        let current = self.0.issuer.borrow().as_ref().map(|issuer| issuer.certificate().clone());
        if current == certificate {
            return Ok(());
        }

        let issuer = certificate.map(|found| IssuerAuthority::new(self.0.credentials(), &found));
        self.0.issuer.send_replace(issuer.transpose()?.map(Arc::new));
        Ok(())
    }

    /// Returns the end of this node's certificate as an issuer, since the Unix epoch. `None` if it is no issuer.
    #[must_use]
    pub fn issuer_valid_until(&self) -> Option<Duration> {
        self.0.issuer.borrow().as_ref().map(|issuer| issuer.validity().not_after)
    }

    /// Returns the last error of the renewal, if that has failed several times in a row.
    #[must_use]
    pub fn renewal_failure(&self) -> Option<Error> {
        self.0.renewal_failure.lock().clone()
    }

    /// Returns the members whose release takes no revocation lists from its peers.
    #[must_use]
    pub fn outdated_members(&self) -> Vec<NodeId> {
        self.0.outdated_members()
    }
}

impl Shared {
    pub(crate) const fn credentials(&self) -> &Credentials {
        self.local.credentials()
    }

    pub(crate) fn pool(&self) -> Result<Pool, Error> {
        self.pool
            .read()
            .clone()
            .ok_or_else(|| Error::Unavailable("the node has stopped".to_owned()))
    }

    pub(crate) fn outdated_members(&self) -> Vec<NodeId> {
        let membership = &self.local.parts.membership;
        let is_outdated = |node: &NodeId| {
            let release = membership.version_of(*node).unwrap_or_default();
            ["0.1.", "0.2.", "0.3.", "0.4."].iter().any(|earlier| release.starts_with(earlier))
        };
        membership
            .members()
            .into_iter()
            .map(|member| member.contact.node)
            .filter(is_outdated)
            .collect()
    }

    /// Returns the issuers that may be running, in the order in which this node asks them.
    pub(crate) fn issuers(&self) -> Vec<NodeId> {
        let own = self.credentials().node();
        let revocations = self.credentials().revocations();
        let others = revocations.issuers().map(|scope| scope.node).filter(|node| *node != own);
        let mut issuers: Vec<NodeId> =
            others.filter(|node| self.local.parts.membership.is_member(*node)).collect();

        // Each node has an order of its own, which spreads the load.
        issuers.sort_by_key(|issuer| digest(&[*own.as_bytes(), *issuer.as_bytes()].concat()));
        if self.issuer.borrow().is_some() {
            issuers.insert(0, own);
        }
        issuers
    }

    /// Asks one issuer after the other, until `accept` takes a response or an error is final. All requests can be repeated.
    pub(crate) async fn ask_issuers<T>(
        &self,
        request: &IssuerRequest,
        accept: impl Fn(IssuerResponse) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut failure = Error::NoIssuer;
        for issuer in self.issuers() {
            match self.ask(issuer, request).await.and_then(&accept) {
                Err(error) if !error.is_final() => failure = failure.or_later(error),
                decided => return decided,
            }
        }
        Err(failure)
    }

    pub(crate) async fn ask(&self, issuer: NodeId, request: &IssuerRequest) -> IssuerResult {
        let asked = async {
            if issuer == self.credentials().node() {
                // The owner of this node has the issuer's key, so a role would protect nothing.
                return self.serve(IssuerCaller { node: issuer, is_operator: true }, request).await;
            }

            let unreachable = |error| {
                Error::Unavailable(format!("cannot reach the issuer {}: {error}", issuer.short()))
            };
            let link = self.pool()?.link(issuer).await.map_err(unreachable)?;
            self.calls.call(link.link(), request).await
        };

        let silent =
            |_elapsed| Error::Unknown(format!("the issuer {} does not respond", issuer.short()));
        tokio::time::timeout(ISSUER_TIMEOUT, asked).await.map_err(silent)?
    }

    /// Responds to a request as an issuer.
    pub(crate) async fn serve(
        &self,
        requester: IssuerCaller,
        request: &IssuerRequest,
    ) -> IssuerResult {
        let issuer = self.issuer.borrow().clone().ok_or(Error::NoIssuer)?;
        issuer.serve(&self.local, requester, request).await
    }

    async fn serve_applicant(&self, from: IpAddr, request: &[u8]) -> IssuerResult {
        let now = TokioClock.now();
        self.networks.lock().take(now, network_of(from), 1).map_err(|_wait| Error::Overloaded)?;
        self.applicants.lock().take(now, APPLICANT_RATE, 1).map_err(|_wait| Error::Overloaded)?;

        let request: IssuerRequest = from_body(request, &Limits::for_body(MESSAGE_LEN_MAX))
            .map_err(|_malformed| Error::invalid("the request is malformed"))?;
        if let IssuerRequest::Standing { request, chain } = &request {
            return self.local.lists_that_revoke(request, chain).map(IssuerResponse::Lists);
        }
        // Any other request would reach the issuer with the rights of this node.
        if !request.proves_itself() {
            return Err(Error::Forbidden);
        }
        self.ask_issuers(&request, Ok).await
    }
}

/// Returns the address by which a sender is limited. One machine usually has a whole IPv6 network of 64 bits.
fn network_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}

impl ApplicantHandler for Shared {
    fn respond(&self, from: IpAddr, request: Bytes) -> BoxFuture<'_, Bytes> {
        Box::pin(async move {
            let result = self.serve_applicant(from, &request).await.map_err(|error| {
                tracing::debug!(%error, "refused an applicant");
                error.for_stranger()
            });
            // A result always has an encoding.
            encode(&result).unwrap_or_default()
        })
    }
}

/// Returns true if a node with these roles may invite and revoke other nodes.
///
/// Access rules do not decide this: an invitation can give any role, so a broad rule would hand out all rights.
pub(crate) fn is_operator(roles: &[String]) -> bool {
    roles.iter().any(|role| role == OPERATOR)
}
