//! Operations of an operator, on any node: invite, list and revoke nodes.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use macula_core::identity::{Keypair, NodeId, NodeSerial};
use macula_infra_discovery::bootstrap::Seed;
use macula_infra_discovery::membership::MembershipInternals as _;
use macula_infra_transport::overlay::is_overlay;
use macula_infra_transport::tls::PeerVerifyError;

use crate::client::{Enrolment, Shared};
use crate::error::Error;
use crate::issuer::subject_of;
use crate::registry::CertifiedNodeRecord;
use crate::token::{EnrolmentToken, SEEDS_MAX};
use crate::wire::{InvitationTerms, IssuerRequest, IssuerResponse, not_understood, to_wire};

/// Time for which a revocation waits until this node has the new list.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of certificates that are verified before other tasks get their turn.
const VERIFIED_IN_A_ROW_MAX: usize = 32;

/// Invitation that an operator asks for.
#[derive(Debug, Clone)]
pub struct Invitation {
    /// Name of the node. The nodes of a group get a part of their ids appended.
    pub name: String,
    /// Roles of each node.
    pub roles: Vec<String>,
    /// Number of nodes that may enrol.
    pub uses_max: u32,
    /// Time in which the nodes have to enrol.
    pub valid_for: Duration,
    /// Members that the nodes contact. Without any, the token gets the addresses of the issuers.
    pub seeds: Vec<Seed>,
}

/// Invitation that a node can still use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OpenInvitation {
    /// Name of the node or the group.
    pub name: String,
    /// Roles of each node.
    pub roles: Vec<String>,
    /// Number of nodes that may still enrol.
    pub uses_left: u32,
    /// End of the invitation, since the Unix epoch.
    pub expires_at: Duration,
}

/// State of a node's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateState {
    /// The members accept the certificate.
    Valid,
    /// The certificate has ended.
    Expired,
    /// The node, or the issuer of its certificate, is revoked.
    Revoked,
}

/// Node with its latest known certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertifiedNode {
    /// Id of the node.
    pub node: NodeId,
    /// Name in the certificate.
    pub name: Option<String>,
    /// Roles in the certificate.
    pub roles: Vec<String>,
    /// End of the certificate, since the Unix epoch.
    pub not_after: Duration,
    /// State of the certificate.
    pub state: CertificateState,
    /// True if an issuer has signed the certificate, and not the realm's key.
    pub is_from_issuer: bool,
    /// Serial numbers of the node's last certificates.
    serials: Vec<Bytes>,
}

/// Certificates and invitations of a realm.
#[derive(Debug, Clone)]
pub struct IssuedCertificates {
    /// Nodes that the issuers have recorded, and the present members.
    pub nodes: Vec<CertifiedNode>,
    /// Invitations that can still be used.
    pub invitations: Vec<OpenInvitation>,
    /// Error of the store. With one, `nodes` has only the members, and `invitations` is empty.
    pub store_error: Option<Error>,
}

impl Enrolment {
    /// Creates an invitation. Returns its token, and its end since the Unix epoch.
    ///
    /// # Errors
    ///
    /// [`Error`]. An invitation that was stored nevertheless is harmless, since no node has its token.
    pub async fn invite(
        &self,
        invitation: Invitation,
    ) -> Result<(EnrolmentToken, Duration), Error> {
        let Invitation { name, roles, uses_max, valid_for, seeds } = invitation;
        let shared = &*self.0;
        if shared.issuers().is_empty() {
            return Err(Error::NoIssuer);
        }

        let token = new_token(shared, name.clone(), uses_max > 1, seeds)?;
        let terms = InvitationTerms { token: token.id(), name, roles, uses_max };
        let request = IssuerRequest::Invite { terms, valid_for_s: valid_for.as_secs() };
        let expires_at = shared.ask_issuers(&request, |response| match response {
            IssuerResponse::Invited { expires_at } => Ok(Duration::from_secs(expires_at)),
            _ => Err(not_understood()),
        });
        Ok((token, expires_at.await?))
    }

    /// Withdraws all invitations with a name, and returns their number.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn withdraw(&self, name: &str) -> Result<u64, Error> {
        let request = IssuerRequest::Withdraw { name: name.to_owned() };
        let count = self.0.ask_issuers(&request, |response| match response {
            IssuerResponse::Withdrawn { count } => Ok(count),
            _ => Err(not_understood()),
        });
        count.await
    }

    /// Lists the nodes that have a certificate, and the open invitations.
    pub async fn list(&self) -> IssuedCertificates {
        let shared = &*self.0;
        let credentials = shared.credentials();
        let stored =
            async { Ok((recorded_certificates(shared).await?, open_invitations(shared).await?)) };
        let (mut records, invitations, store_error) = match stored.await {
            Ok((records, invitations)) => (records, invitations, None),
            Err(error) => (Vec::new(), Vec::new(), Some(error)),
        };

        // The store has neither the certificates of the realm's key, nor the very latest renewals.
        let members = shared.local.parts.membership.certificates().into_values();
        records.extend(members.chain(credentials.own_chain()).map(|chain| CertifiedNodeRecord {
            chain: to_wire(&chain),
            earlier_serials: Vec::new(),
            token: None,
        }));

        let mut nodes: BTreeMap<NodeId, CertifiedNode> = BTreeMap::new();
        for records in records.chunks(VERIFIED_IN_A_ROW_MAX) {
            for node in records.iter().filter_map(|record| certified_node(shared, record)) {
                let merged = match nodes.remove(&node.node) {
                    Some(known) => known.merged_with(node),
                    None => node,
                };
                nodes.insert(merged.node, merged);
            }
            tokio::task::yield_now().await;
        }
        IssuedCertificates { nodes: nodes.into_values().collect(), invitations, store_error }
    }

    /// Revokes a node, and returns the issuers that have signed the revocation. The store need not work for this.
    ///
    /// # Errors
    ///
    /// [`Error`] if no issuer has signed it.
    pub async fn revoke(&self, node: NodeId) -> Result<Vec<NodeId>, Error> {
        let shared = &*self.0;
        let credentials = shared.credentials();
        if credentials.revocations().is_issuer(node) {
            return Err(Error::IsIssuer);
        }
        if node == credentials.node() {
            return Err(Error::invalid(
                "a node cannot revoke itself: run the command on another node",
            ));
        }

        let known = self.list().await.nodes.into_iter().find(|known| known.node == node);
        let roles = known.as_ref().map(|known| known.roles.clone());
        let serials = known.map(|known| known.serials).unwrap_or_default();
        let request = IssuerRequest::Revoke { node, roles, serials };

        // An issuer copies only from those whose scope covers its own, so each one is asked.
        let issuers = shared.issuers();
        let results = join_all(issuers.iter().map(|issuer| shared.ask(*issuer, &request))).await;
        let mut signers = Vec::new();
        let mut failure = Error::NoIssuer;
        for (issuer, result) in issuers.into_iter().zip(results) {
            match result {
                Ok(_revoked) => signers.push(issuer),
                Err(error) => failure = failure.or_later(error),
            }
        }
        if signers.is_empty() {
            return Err(failure);
        }

        // The operator's next command should see the revocation.
        let mut changes = credentials.changes();
        let has_list = changes.wait_for(|_generation| credentials.revocations().names(node));
        drop(tokio::time::timeout(LIST_TIMEOUT, has_list).await);
        Ok(signers)
    }
}

impl CertifiedNode {
    /// Returns the one of two certificates of a node that ends later, with the serial numbers of both.
    fn merged_with(self, other: Self) -> Self {
        let (mut later, earlier) =
            if other.not_after >= self.not_after { (other, self) } else { (self, other) };
        for serial in earlier.serials {
            if !later.serials.contains(&serial) {
                later.serials.push(serial);
            }
        }
        later
    }
}

/// Returns the node of a record, unless the realm has not issued its certificate.
fn certified_node(shared: &Shared, record: &CertifiedNodeRecord) -> Option<CertifiedNode> {
    let credentials = shared.credentials();
    let (subject, valid) = subject_of(&record.chain)?;
    let state = match credentials.verify_at_any_time(&record.chain) {
        Ok(()) if valid.not_after < credentials.now() => CertificateState::Expired,
        Ok(()) => CertificateState::Valid,
        Err(PeerVerifyError::Revoked) => CertificateState::Revoked,
        Err(_foreign) => return None,
    };

    let serials = record.serials();
    let is_from_issuer = serials.first().is_some_and(|serial| NodeSerial::parse(serial).is_some());
    Some(CertifiedNode {
        node: subject.node,
        name: subject.name,
        roles: subject.roles,
        not_after: valid.not_after,
        state,
        is_from_issuer,
        serials,
    })
}

async fn recorded_certificates(shared: &Shared) -> Result<Vec<CertifiedNodeRecord>, Error> {
    let records = shared.local.registry()?.certificates().await?;
    Ok(records.into_iter().filter_map(|read| read.value).collect())
}

async fn open_invitations(shared: &Shared) -> Result<Vec<OpenInvitation>, Error> {
    let records = shared.local.registry()?.invitations().await?;
    let revocations = shared.credentials().revocations();
    let now = shared.credentials().now();

    let invitations = records.into_iter().filter_map(|read| {
        let record = read.value?;
        let signed = record.verify(&revocations)?;
        Some(OpenInvitation {
            name: signed.terms.name,
            roles: signed.terms.roles,
            uses_left: signed.terms.uses_max.saturating_sub(record.uses),
            expires_at: Duration::from_secs(signed.expires_at),
        })
    });
    Ok(invitations.filter(|open| open.uses_left > 0 && open.expires_at >= now).collect())
}

fn new_token(
    shared: &Shared,
    name: String,
    is_for_group: bool,
    seeds: Vec<Seed>,
) -> Result<EnrolmentToken, Error> {
    let seeds = if seeds.is_empty() { issuer_addresses(shared) } else { seeds };
    if seeds.is_empty() {
        return Err(Error::invalid(
            "no issuer announces an address: name one at which the new node reaches a member, with --address",
        ));
    }
    if seeds.len() > SEEDS_MAX {
        return Err(Error::invalid(format!("a token has at most {SEEDS_MAX} addresses")));
    }

    let authorities = shared.credentials().authorities();
    let authorities: Vec<_> =
        authorities.iter().filter_map(|authority| authority.parse().ok()).collect();
    let mut realm_keys = Vec::new();
    for authority in &authorities {
        if !realm_keys.contains(&authority.node_id) {
            realm_keys.push(authority.node_id);
        }
    }

    // A node takes the name of its realm from the first authority, unless its configuration has another.
    let mesh_realm = &shared.local.parts.mesh_realm;
    let is_default = authorities.first().is_some_and(|first| first.common_name == *mesh_realm);
    let mesh_realm = (!is_default).then(|| mesh_realm.clone());

    let secret =
        Keypair::generate().map_err(Error::invalid)?.derive_secret("macula enrolment token");
    Ok(EnrolmentToken { secret, realm_keys, seeds, name, is_for_group, mesh_realm })
}

/// Returns the addresses of the running issuers: first the best one of each, so that the token outlasts the loss of one.
fn issuer_addresses(shared: &Shared) -> Vec<Seed> {
    let membership = &shared.local.parts.membership;
    let mut ranked = Vec::new();
    for issuer in shared.issuers() {
        let addresses = match membership.contact(issuer) {
            Some(contact) => contact.addresses,
            None => membership.own_addresses(),
        };
        ranked.extend(addresses.into_iter().filter(|address| !is_overlay(*address)).enumerate());
    }

    ranked.sort_by_key(|(rank, _address)| *rank);
    ranked.into_iter().take(SEEDS_MAX).map(|(_rank, address)| Seed::Address(address)).collect()
}
