//! Work of an issuer: its checks of requests, and the certificates and lists that it signs.

mod invitations;
mod records;
pub(crate) mod upkeep;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use macula_core::audit::{ChangeRecorder as _, RequestOrigin, RequestedChange};
use macula_core::identity::{
    Authority, Certificate, IssueError, IssuerScope, NodeId, NodeSerial, NodeSubject, Revocation,
    Validity, read_certificate_request,
};
use macula_core::settings::DAY;
use macula_infra_transport::tls::{
    Credentials, ListId, ListRefusal, PeerVerifyError, RevocationSet, SignedList,
};
use parking_lot::Mutex;

use self::records::UnrecordedChains;
pub(crate) use self::records::subject_of;
use crate::error::Error;
use crate::local::LocalState;
use crate::metrics;
use crate::wire::{
    IssuedChain, IssuerRequest, IssuerResponse, IssuerResult, WireChain, certificates, to_wire,
};

/// Maximum number of entries in the list of an issuer, which so stays below the length that nodes share.
const ENTRIES_MAX: usize = 50_000;

/// Length up to which a list takes the entries of other issuers. So the thief of another issuer cannot fill it.
const COPIED_ENTRIES_MAX: usize = 40_000;

/// Maximum number of entries for one node.
pub(crate) const SERIALS_MAX: usize = 4;

/// Validity that a list states for other tools. Nodes ignore it.
const LIST_VALIDITY: Duration = DAY.saturating_mul(3_650);

/// Node from which an issuer has a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IssuerCaller {
    pub(crate) node: NodeId,
    /// True if the node may invite and revoke other nodes.
    pub(crate) is_operator: bool,
}

/// Intermediate authority of this node.
#[derive(Debug)]
pub(crate) struct IssuerAuthority {
    authority: Authority,
    scope: IssuerScope,
    validity: Validity,
    /// Key of the realm's authority that has made this issuer.
    realm_key: NodeId,
    /// Held while a list is signed, so that no list lacks the entries of a concurrent one.
    signing: Mutex<()>,
    /// Held while an invitation is redeemed, so that the nodes of a group do not compete for its record.
    redeeming: tokio::sync::Mutex<()>,
    unrecorded: UnrecordedChains,
}

impl IssuerAuthority {
    pub(crate) fn new(credentials: &Credentials, certificate: &Certificate) -> Result<Self, Error> {
        let scope = certificate.issuer_scope().filter(|scope| scope.node == credentials.node());
        let scope = scope.ok_or_else(|| {
            Error::invalid("the certificate does not make this node an issuer: create it with `macula identity delegate`")
        })?;

        let authorities = credentials.authorities();
        let mut keys =
            authorities.iter().filter_map(|authority| Some(authority.parse().ok()?.node_id));
        let realm_key = keys.find(|key| certificate.is_signed_by(*key));
        let realm_key = realm_key.ok_or_else(|| {
            Error::invalid("no authority of this node's realm has signed the certificate")
        })?;

        let key = credentials.keypair().clone();
        Ok(Self {
            authority: Authority::with_certificate(&certificate.to_pem(), key)
                .map_err(Error::invalid)?,
            scope,
            validity: certificate.parse().map_err(Error::invalid)?.validity,
            realm_key,
            signing: Mutex::default(),
            redeeming: tokio::sync::Mutex::default(),
            unrecorded: UnrecordedChains::default(),
        })
    }

    pub(crate) const fn certificate(&self) -> &Certificate {
        self.authority.certificate()
    }

    pub(crate) const fn validity(&self) -> Validity {
        self.validity
    }

    /// Responds to a request, and records it in the metrics and the audit.
    pub(crate) async fn serve(
        &self,
        local: &LocalState,
        requester: IssuerCaller,
        request: &IssuerRequest,
    ) -> IssuerResult {
        let result = self.decide(local, requester, request).await;

        let action = request.label();
        ::metrics::counter!(metrics::REQUESTS, "request" => action, "result" => metrics::result_label(&result))
            .increment(1);
        let credentials = local.credentials();
        let name = audited_subject(request, &result);
        match &result {
            // Strangers can cause refusals, so these go where a flood displaces no change.
            Err(error) => {
                credentials.audit_denial(Some(requester.node), action, &name, &error.to_string());
            }
            // Renewals are routine, and would displace all other changes.
            Ok(_) if matches!(request, IssuerRequest::Renew { .. }) => {}
            Ok(_) => {
                let origin = RequestOrigin::Node(requester.node);
                credentials.audit().record(RequestedChange { origin, action, name, refusal: None });
            }
        }
        result
    }

    async fn decide(
        &self,
        local: &LocalState,
        requester: IssuerCaller,
        request: &IssuerRequest,
    ) -> IssuerResult {
        if !request.proves_itself() && !requester.is_operator {
            return Err(Error::Forbidden);
        }
        // An issuer has a list unless the realm has revoked it.
        if !local.credentials().revocations().is_issuer(self.scope.node) {
            self.sign_list(local.credentials(), &[], 0)?;
        }

        match request {
            IssuerRequest::Enrol { proof } => {
                self.redeem(local, proof).await.map(IssuerResponse::Issued)
            }
            IssuerRequest::Renew { request, chain } => {
                self.renew(local, request, chain).map(IssuerResponse::Issued)
            }
            IssuerRequest::Standing { .. } => Err(Error::invalid("only applicants ask this")),
            IssuerRequest::Invite { terms, valid_for_s } => {
                self.invite(local, terms, *valid_for_s).await
            }
            IssuerRequest::Withdraw { name } => invitations::withdraw(local, name).await,
            IssuerRequest::Revoke { node, roles, serials } => {
                self.revoke(local.credentials(), *node, roles.as_deref(), serials)?;
                let unsaved =
                    |error| Error::Unknown(format!("the issuer cannot save its list: {error}"));
                local.save_lists().await.map_err(unsaved)?;
                Ok(IssuerResponse::Revoked)
            }
        }
    }

    /// Issues a certificate with the name and the roles of a present one.
    fn renew(
        &self,
        local: &LocalState,
        request: &[u8],
        chain: &WireChain,
    ) -> Result<IssuedChain, Error> {
        let credentials = local.credentials();
        let requested = read_certificate_request(request).map_err(Error::invalid)?;
        let present = certificates(chain)?;
        let leaf =
            present.first().ok_or_else(|| Error::invalid("the request has no certificate"))?;
        let subject = NodeSubject::of(leaf).map_err(Error::invalid)?;
        // This comes first, so that only the owner of a certificate learns whether it is revoked.
        if requested != subject {
            return Err(Error::OtherSubject);
        }

        credentials.verify_at_any_time(chain).map_err(|refusal| match refusal {
            PeerVerifyError::Revoked => Error::Revoked,
            refusal => Error::Untrusted(refusal.to_string()),
        })?;
        if credentials.revocations().revokes_node(subject.node, &subject.roles) {
            return Err(Error::Revoked);
        }
        // The nodes of an authority that is being replaced must not outlive its removal.
        if !present.iter().any(|certificate| certificate.is_signed_by(self.realm_key)) {
            return Err(Error::Untrusted("another authority has issued it".to_owned()));
        }

        let now = credentials.now();
        let ends = present.iter().filter_map(|one| Some(one.parse().ok()?.validity.not_after));
        let ends_at = ends.min().unwrap_or_default();
        let renewable_until = ends_at.saturating_add(local.parts.config.grace_period);
        // The realm has given an issuer its own roles for as long as it may issue.
        if now > renewable_until && subject.node != self.scope.node {
            let renewable_until = renewable_until.as_secs();
            return Err(Error::GracePeriodOver { renewable_until, issuer_clock: now.as_secs() });
        }
        if self.validity.not_after <= ends_at {
            return Err(self.ending(now));
        }

        let chain = self.issue(local, &subject)?;
        self.unrecorded.add(subject, chain.clone());
        Ok(IssuedChain { chain, authorities: Vec::new(), issuer_clock: now.as_secs() })
    }

    /// Signs the certificate of a node, and returns it with that of this issuer.
    fn issue(&self, local: &LocalState, subject: &NodeSubject) -> Result<WireChain, Error> {
        let now = local.credentials().now();
        self.check_validity(now)?;

        // The certificate begins as early as it can, so that a node whose clock is behind accepts it.
        let not_after = now.saturating_add(local.parts.config.certificate_lifetime);
        let valid = Validity { not_after: not_after.min(self.validity.not_after), ..self.validity };
        // Nodes that have enrolled together renew between 45 and 50 % of the lifetime.
        let [spread, ..] = *subject.node.as_bytes();
        let part = 0.5 - 0.05 * f64::from(spread) / f64::from(u8::MAX);
        let renew_at = now + valid.not_after.saturating_sub(now).mul_f64(part);

        let leaf =
            self.authority.issue_renewable(subject, valid, renew_at).map_err(
                |error| match error {
                    IssueError::Role(role) => Error::OutsideScope(role),
                    error => Error::invalid(error),
                },
            )?;
        Ok(to_wire(&[leaf.der(), self.certificate().der()]))
    }

    fn check_validity(&self, now: Duration) -> Result<(), Error> {
        let is_valid = (self.validity.not_before..self.validity.not_after).contains(&now);
        if is_valid { Ok(()) } else { Err(self.ending(now)) }
    }

    const fn ending(&self, now: Duration) -> Error {
        Error::IssuerEnds {
            not_before: self.validity.not_before.as_secs(),
            not_after: self.validity.not_after.as_secs(),
            issuer_clock: now.as_secs(),
        }
    }

    /// Adds a node to this issuer's list. `roles` and `serials` are those of its known certificates.
    fn revoke(
        &self,
        credentials: &Credentials,
        node: NodeId,
        roles: Option<&[String]>,
        serials: &[Bytes],
    ) -> Result<(), Error> {
        // The thief of an issuer would go on making nodes, so the realm has to revoke the authority too.
        if credentials.revocations().is_issuer(node) {
            return Err(Error::IsIssuer);
        }
        // Nodes ignore an entry outside of the scope, so it must not count as a revocation.
        let outside = match roles {
            Some(roles) => self.scope.first_outside(roles),
            None => self.scope.roles.as_ref().map(|_limited| "of an unknown node"),
        };
        if let Some(role) = outside {
            return Err(Error::OutsideScope(role.to_owned()));
        }

        let of_node = NodeSerial::of(node);
        let serials = serials.iter().filter(|serial| NodeSerial::parse(serial) == Some(of_node));
        let mut serials: Vec<Vec<u8>> =
            serials.take(SERIALS_MAX).map(|serial| serial.to_vec()).collect();
        if serials.is_empty() {
            serials.push(of_node.to_serial());
        }

        let at = credentials.now();
        let entries: Vec<Revocation> =
            serials.into_iter().map(|serial| Revocation { serial, at }).collect();
        self.sign_list(credentials, &entries, 0)
    }

    /// Signs a new list if the present one lacks an entry, or has a lower number than `seen_number`.
    ///
    /// Beside `further`, the list gets the entries of all issuers whose scope covers this one's. So a revocation outlasts the
    /// issuer that has signed it, and no issuer gets its entries applied to roles outside of its scope.
    pub(crate) fn sign_list(
        &self,
        credentials: &Credentials,
        further: &[Revocation],
        seen_number: u64,
    ) -> Result<(), Error> {
        let _signing = self.signing.lock();
        let revocations = credentials.revocations();
        let present = revocations.get(ListId::of_issuer(self.scope.node));
        let entries = self.entries(&revocations, further);

        let is_current = present.is_some_and(|list| {
            list.entries.len() == entries.len()
                && list.number >= seen_number
                && list.signed.issuer.as_deref() == Some(self.certificate().der())
        });
        if is_current {
            return Ok(());
        }
        if entries.len() > ENTRIES_MAX {
            return Err(Error::ListFull);
        }

        let now = credentials.now();
        let last = present.map_or(0, |list| list.number).max(seen_number);
        let number = macula_core::clock::millis(now).max(last.saturating_add(1));
        // An entry of an issuer whose clock is ahead must not lie beyond the end of the list.
        let latest = entries.iter().map(|entry| entry.at).fold(now, Duration::max);
        let valid = Validity { not_before: now, not_after: latest.saturating_add(LIST_VALIDITY) };
        let der =
            self.authority.revocation_list(&entries, number, valid).map_err(Error::invalid)?;

        let issuer = Some(Bytes::copy_from_slice(self.certificate().der()));
        credentials.add_list(SignedList { issuer, der: der.into() }).map_err(
            |refusal| match refusal {
                ListRefusal::RevokedIssuer => Error::NoIssuer,
                refusal => Error::Unavailable(format!(
                    "the issuer cannot sign its revocation list: {refusal}"
                )),
            },
        )
    }

    fn entries(&self, revocations: &RevocationSet, further: &[Revocation]) -> Vec<Revocation> {
        let own = revocations.get(ListId::of_issuer(self.scope.node));
        let mut by_serial = BTreeMap::new();
        for entry in own.into_iter().flat_map(|list| &list.entries).chain(further) {
            by_serial.entry(&entry.serial).or_insert(entry);
        }

        let is_copied = |scope: &IssuerScope| scope.covers(&self.scope);
        let copied = revocations.lists().filter(|list| list.scope().is_some_and(is_copied));
        for entry in copied.flat_map(|list| &list.entries) {
            if by_serial.len() >= COPIED_ENTRIES_MAX {
                break;
            }
            by_serial.entry(&entry.serial).or_insert(entry);
        }
        by_serial.into_values().cloned().collect()
    }
}

/// Describes whom a request is about, for the audit.
fn audited_subject(request: &IssuerRequest, result: &IssuerResult) -> String {
    match (request, result) {
        (_, Ok(IssuerResponse::Issued(issued))) => {
            let Some((subject, _valid)) = subject_of(&issued.chain) else { return String::new() };
            let name = subject.name.unwrap_or_default();
            format!("{name} {}, roles [{}]", subject.node, subject.roles.join(" "))
        }
        (IssuerRequest::Invite { terms, .. }, Ok(_)) => {
            format!("{}, roles [{}], {} uses", terms.name, terms.roles.join(" "), terms.uses_max)
        }
        (IssuerRequest::Withdraw { name }, Ok(_)) => name.clone(),
        (IssuerRequest::Revoke { node, .. }, _) => node.to_string(),
        _ => String::new(),
    }
}
