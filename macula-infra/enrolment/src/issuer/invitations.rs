//! Invitations: their creation, their use and their withdrawal.

use macula_core::identity::{
    Certificate, Envelope, NodeId, NodeSubject, check_name, check_node_name,
    read_certificate_request,
};
use macula_infra_discovery::membership::MembershipInternals as _;

use super::{IssuerAuthority, records};
use crate::error::Error;
use crate::local::LocalState;
use crate::registry::{InvitationRecord, ReadRecord, SignedTerms};
use crate::token::{PROOF_CONTEXT, node_name};
use crate::wire::{InvitationTerms, IssuedChain, IssuerResponse, IssuerResult, WireChain, to_wire};

/// Maximum number of roles of an invitation, so that its certificate fits into the gossip of the membership.
const ROLES_MAX: usize = 32;

/// Maximum validity of an invitation, in seconds: ten years.
const VALID_FOR_MAX_S: u64 = 3_650 * 86_400;

/// Maximum number of attempts to change a record that other issuers change too.
const ATTEMPTS_MAX: usize = 16;

fn contended() -> Error {
    Error::Unavailable("other issuers keep changing the invitation: try again".to_owned())
}

impl IssuerAuthority {
    pub(super) async fn invite(
        &self,
        local: &LocalState,
        terms: &InvitationTerms,
        valid_for_s: u64,
    ) -> IssuerResult {
        check_terms(terms, valid_for_s)?;
        if let Some(role) = self.scope.first_outside(&terms.roles) {
            return Err(Error::OutsideScope(role.to_owned()));
        }
        let now = local.credentials().now();
        self.check_validity(now)?;

        // A node that is no member may have lost its certificate, and need an invitation with its own name.
        if !terms.is_for_group() && member_named(local, &terms.name).is_some() {
            return Err(Error::NameTaken(terms.name.clone()));
        }

        let expires_at = now.as_secs().saturating_add(valid_for_s);
        let signed = SignedTerms { terms: terms.clone(), expires_at };
        let record = InvitationRecord::sign(local.credentials().keypair(), &signed)?;

        // A repeated request must not reset the count of uses.
        let registry = local.registry()?;
        let present = registry.invitation(terms.token).await?;
        if let Some(earlier) = present.value.as_ref().and_then(InvitationRecord::unverified) {
            return Ok(IssuerResponse::Invited { expires_at: earlier.expires_at });
        }
        if !registry.commit(vec![present.replaced_by(&record)?]).await? {
            return Err(contended());
        }
        Ok(IssuerResponse::Invited { expires_at })
    }

    /// Issues the certificate of an invitation, and counts its use in the same commit.
    pub(super) async fn redeem(
        &self,
        local: &LocalState,
        proof: &Envelope,
    ) -> Result<IssuedChain, Error> {
        let request = proof.verify(PROOF_CONTEXT).map_err(|_forged| Error::UnknownToken)?;
        let requested = read_certificate_request(request).map_err(Error::invalid)?;
        let token = proof.author();

        // A stranger gets no further than this one read, and so keeps no invited node waiting for the lock.
        read_invitation(local, token).await?;
        let _redeeming = self.redeeming.lock().await;

        for _ in 0..ATTEMPTS_MAX {
            if let Some(chain) = self.try_redeem(local, token, &requested).await? {
                let credentials = local.credentials();
                let authorities = credentials.authorities();
                let authorities: Vec<&[u8]> = authorities.iter().map(Certificate::der).collect();
                let issuer_clock = credentials.now().as_secs();
                return Ok(IssuedChain { chain, authorities: to_wire(&authorities), issuer_clock });
            }
        }
        Err(contended())
    }

    /// Returns `None` if another issuer has changed one of the records meanwhile.
    async fn try_redeem(
        &self,
        local: &LocalState,
        token: NodeId,
        requested: &NodeSubject,
    ) -> Result<Option<WireChain>, Error> {
        let credentials = local.credentials();
        let VerifiedInvitation { read, mut record, signed } = read_invitation(local, token).await?;
        let subject = invited_subject(&signed.terms, requested)?;
        if credentials.revocations().revokes_node(subject.node, &subject.roles) {
            return Err(Error::Revoked);
        }

        let registry = local.registry()?;
        let name = subject.name.clone().unwrap_or_default();
        let named = registry.named(&name).await?;
        let earlier = named.value.as_ref();
        let is_repeated = earlier.is_some_and(|earlier| {
            earlier.token == Some(token) && records::is_of(earlier, subject.node)
        });

        // The node of a lost response has made its use in time.
        if !is_repeated {
            check_open(&signed, record.uses, credentials.now().as_secs())?;
            record.uses += 1;
        }
        let mut holders =
            records::holder(local, &named).into_iter().chain(member_named(local, &name));
        if holders.any(|holder| holder != subject.node) {
            return Err(Error::NameTaken(name));
        }

        let chain = self.issue(local, &subject)?;
        let next = records::successor(earlier, subject.node, chain.clone(), Some(token));
        let changes = vec![read.replaced_by(&record)?, named.replaced_by(&next)?];
        Ok(registry.commit(changes).await?.then_some(chain))
    }
}

/// Removes all invitations with a name.
pub(super) async fn withdraw(local: &LocalState, name: &str) -> IssuerResult {
    let registry = local.registry()?;
    let has_name = |read: &ReadRecord<InvitationRecord>| {
        let signed = read.value.as_ref().and_then(InvitationRecord::unverified);
        signed.is_some_and(|signed| signed.terms.name == name)
    };

    let mut count = 0;
    for _ in 0..ATTEMPTS_MAX {
        let mut is_complete = true;
        for read in registry.invitations().await?.into_iter().filter(has_name) {
            if registry.commit(vec![read.deleted()]).await? {
                count += 1;
            } else {
                is_complete = false;
            }
        }
        if is_complete {
            return Ok(IssuerResponse::Withdrawn { count });
        }
    }
    Err(contended())
}

struct VerifiedInvitation {
    read: ReadRecord<InvitationRecord>,
    record: InvitationRecord,
    signed: SignedTerms,
}

async fn read_invitation(local: &LocalState, token: NodeId) -> Result<VerifiedInvitation, Error> {
    let read = local.registry()?.invitation(token).await?;
    let record = read.value.clone().ok_or(Error::UnknownToken)?;

    // A record may have been copied to the key of another token.
    let signed = record.verify(&local.credentials().revocations());
    let signed = signed.filter(|signed| signed.terms.token == token).ok_or(Error::UnknownToken)?;
    Ok(VerifiedInvitation { read, record, signed })
}

fn check_terms(terms: &InvitationTerms, valid_for_s: u64) -> Result<(), Error> {
    // Any id makes the name of a group's node equally long.
    let longest = node_name(&terms.name, terms.is_for_group(), terms.token);
    check_node_name(&terms.name).map_err(Error::invalid)?;
    check_node_name(&longest)
        .map_err(|_long| Error::invalid("the name of a group has at most 53 characters"))?;
    for role in &terms.roles {
        check_name(role).map_err(Error::invalid)?;
    }

    if terms.name == "macula" {
        return Err(Error::invalid("the name `macula` is reserved for Macula's own services"));
    }
    if terms.roles.len() > ROLES_MAX {
        return Err(Error::invalid(format!("an invitation has at most {ROLES_MAX} roles")));
    }
    if terms.uses_max == 0 {
        return Err(Error::invalid("an invitation is for at least one node"));
    }
    if !(1..=VALID_FOR_MAX_S).contains(&valid_for_s) {
        return Err(Error::invalid("an invitation is valid for one second to ten years"));
    }
    Ok(())
}

const fn check_open(signed: &SignedTerms, uses: u32, now_s: u64) -> Result<(), Error> {
    if now_s > signed.expires_at {
        return Err(Error::TokenExpired { expired_at: signed.expires_at, issuer_clock: now_s });
    }
    if uses >= signed.terms.uses_max {
        return Err(Error::TokenUsed);
    }
    Ok(())
}

/// Returns what an invitation gives to a node. A request may leave out the name and the roles, and may ask for no others.
fn invited_subject(terms: &InvitationTerms, requested: &NodeSubject) -> Result<NodeSubject, Error> {
    let name = node_name(&terms.name, terms.is_for_group(), requested.node);
    let has_other_name = requested.name.as_ref().is_some_and(|asked| *asked != name);
    let has_other_role = requested.roles.iter().any(|role| !terms.roles.contains(role));
    if has_other_name || has_other_role {
        return Err(Error::OtherSubject);
    }
    Ok(NodeSubject { node: requested.node, name: Some(name), roles: terms.roles.clone() })
}

/// Returns the member whose certificate has a name. The store has no record of a certificate that the realm's key has signed.
fn member_named(local: &LocalState, name: &str) -> Option<NodeId> {
    let credentials = local.credentials();
    if credentials.own_name().as_deref() == Some(name) {
        return Some(credentials.node());
    }

    let members = local.parts.membership.certificates();
    let mut subjects = members.values().filter_map(|chain| records::subject_of(chain));
    let found = subjects.find(|(subject, _valid)| subject.name.as_deref() == Some(name));
    found.map(|(subject, _valid)| subject.node)
}
