//! Operations on the certificates of the realm's nodes.
//!
//! An invitation can give any role, so only the socket has the operations that change something. A token of the HTTP endpoint
//! would otherwise be worth as much as the realm's key.

use std::time::Duration;

use macula_core::identity::{crl_from_pem, crl_to_pem};
use macula_infra::bootstrap::Seed;
use macula_infra::enrolment::{
    CertificateState, CertifiedNode, HeldList, Invitation, ListId, ListRefusal, SignedList,
};
use macula_infra::mesh::Mesh;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{NodeReference, parse_node};
use crate::admin::dispatch::AdminCall;
use crate::admin::failure::RequestFailure;
use crate::admin::operation::Handler;

/// Nodes that have a certificate of the realm, and the invitations that can still be used.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IdentityList {
    /// Only the entries with this name, and the nodes whose ids begin with it; by default all.
    #[serde(default)]
    pub matching: Option<String>,
}

#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct IdentityListing {
    /// Nodes that an issuer has recorded, and the present members.
    pub nodes: Vec<NodeCertificateStatus>,
    pub invitations: Vec<InvitationStatus>,
    /// Error of the key-value store. With one, the response has only the members.
    pub store_error: Option<String>,
}

/// Latest known certificate of a node.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct NodeCertificateStatus {
    /// Id of the node.
    pub id: String,
    /// Name in the certificate.
    pub name: Option<String>,
    pub roles: Vec<String>,
    /// End of the certificate, in seconds since the Unix epoch.
    pub not_after_s: u64,
    pub state: CertificateStanding,
    /// True if an issuer has signed the certificate, and not the realm's key.
    pub from_issuer: bool,
    /// True if the node is an issuer itself.
    pub issuer: bool,
    /// True if the node is a member of the mesh now.
    pub in_mesh: bool,
    /// For an issuer: number of nodes that no other list revokes.
    pub sole_revocations: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum CertificateStanding {
    Valid,
    Expired,
    Revoked,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct InvitationStatus {
    /// Name of the node or the group.
    pub name: String,
    pub roles: Vec<String>,
    /// Number of nodes that may still enrol.
    pub uses_left: u32,
    /// End of the invitation, in seconds since the Unix epoch.
    pub expires_at_s: u64,
}

impl Handler for IdentityList {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let mesh = &call.node.mesh;
        let mut issued = mesh.enrolment().list().await;
        if let Some(text) = &self.matching {
            let prefix = text.to_lowercase();
            issued.nodes.retain(|node| {
                node.name.as_ref() == Some(text) || node.node.to_string().starts_with(&prefix)
            });
            issued.invitations.retain(|invitation| invitation.name == *text);
        }

        let invitations = issued.invitations.into_iter().map(|open| InvitationStatus {
            name: open.name,
            roles: open.roles,
            uses_left: open.uses_left,
            expires_at_s: open.expires_at.as_secs(),
        });
        Ok(IdentityListing {
            nodes: issued.nodes.into_iter().map(|node| certificate_status(mesh, node)).collect(),
            invitations: invitations.collect(),
            store_error: issued.store_error.map(|error| error.to_string()),
        })
    }
}

fn certificate_status(mesh: &Mesh, certified: CertifiedNode) -> NodeCertificateStatus {
    let node = certified.node;
    let revocations = mesh.credentials().revocations();
    let own_list = revocations.get(ListId::of_issuer(node));
    let sole_revocations = own_list.map_or(0, |own| {
        // An entry has no effect in the list of an issuer that lacks the roles of its node.
        let is_as_wide = |list: &HeldList| {
            list.scope().zip(own.scope()).is_none_or(|(scope, of_own)| scope.covers(of_own))
        };
        let others = revocations.lists().filter(|list| list.id != own.id && is_as_wide(list));
        let others: Vec<_> = others.collect();
        own.nodes()
            .iter()
            .filter(|named| !others.iter().any(|list| list.nodes().contains(named)))
            .count()
    });

    NodeCertificateStatus {
        id: node.to_string(),
        name: certified.name,
        roles: certified.roles,
        not_after_s: certified.not_after.as_secs(),
        state: match certified.state {
            CertificateState::Valid => CertificateStanding::Valid,
            CertificateState::Expired => CertificateStanding::Expired,
            CertificateState::Revoked => CertificateStanding::Revoked,
        },
        from_issuer: certified.is_from_issuer,
        issuer: revocations.is_issuer(node),
        in_mesh: node == mesh.node() || mesh.membership().is_member(node),
        sole_revocations,
    }
}

/// Creates an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IdentityInvite {
    /// Name of the node, or of the group.
    pub name: String,
    pub roles: Vec<String>,
    /// Number of nodes that may enrol.
    pub count: u32,
    /// Time in which they have to enrol, in seconds.
    pub valid_for_s: u64,
    /// Members that the nodes contact; by default the issuers.
    pub addresses: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct CreatedInvitation {
    /// Token with which the nodes enrol.
    pub token: String,
    /// Members that the nodes contact.
    pub addresses: Vec<String>,
    /// End of the invitation, in seconds since the Unix epoch.
    pub expires_at_s: u64,
    /// Members of an earlier release, which may refuse enrolled nodes.
    pub outdated: Vec<NodeReference>,
}

impl Handler for IdentityInvite {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let seeds = self.addresses.iter().map(|address| address.parse::<Seed>());
        let seeds = seeds.collect::<Result<_, _>>().map_err(RequestFailure::invalid)?;
        let valid_for = Duration::from_secs(self.valid_for_s);
        let invitation = Invitation {
            name: self.name,
            roles: self.roles,
            uses_max: self.count,
            valid_for,
            seeds,
        };

        let mesh = &call.node.mesh;
        let (token, expires_at) = mesh.enrolment().invite(invitation).await?;
        Ok(CreatedInvitation {
            token: token.expose().to_string(),
            addresses: token.seeds().iter().map(Seed::to_string).collect(),
            expires_at_s: expires_at.as_secs(),
            outdated: outdated(mesh),
        })
    }
}

/// Withdraws all invitations with a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IdentityWithdraw {
    pub name: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct WithdrawnInvitations {
    pub count: u64,
}

impl Handler for IdentityWithdraw {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        Ok(WithdrawnInvitations { count: call.node.mesh.enrolment().withdraw(&self.name).await? })
    }
}

/// Asks the issuers to revoke a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IdentityRevoke {
    /// Id of the node.
    pub node: String,
}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct SpreadRevocation {
    /// Issuers that have signed the revocation.
    pub issuers: Vec<NodeReference>,
    /// Members of an earlier release, which take no lists from their peers.
    pub outdated: Vec<NodeReference>,
}

impl Handler for IdentityRevoke {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let mesh = &call.node.mesh;
        let issuers = mesh.enrolment().revoke(parse_node(&self.node)?).await?;
        Ok(SpreadRevocation {
            issuers: issuers.into_iter().map(Into::into).collect(),
            outdated: outdated(mesh),
        })
    }
}

/// Passes a revocation list of the realm's authority to the node, which passes it on to the mesh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IdentityAddList {
    /// The list in PEM.
    pub list: String,
}

impl Handler for IdentityAddList {
    const UNAUDITED: &[&str] = &["list"];

    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let mesh = &call.node.mesh;
        let credentials = mesh.credentials();
        for der in crl_from_pem(&self.list).map_err(RequestFailure::invalid)? {
            let list = SignedList { issuer: None, der: der.into() };
            let id = HeldList::verify(list.clone(), &credentials.authorities())
                .map_err(RequestFailure::invalid)?
                .id;
            // The node may have loaded the same list from its file.
            let has_list =
                || credentials.revocations().get(id).is_some_and(|held| held.signed == list);
            match credentials.add_list(list.clone()) {
                Ok(()) => {}
                Err(ListRefusal::Older) if has_list() => {}
                Err(refusal) => return Err(RequestFailure::invalid(refusal)),
            }
        }
        Ok(SpreadRevocation { issuers: Vec::new(), outdated: outdated(mesh) })
    }
}

/// Revocation lists that the node shares with its peers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IdentityLists {}

#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct RevocationListsText {
    /// The lists in PEM.
    pub lists: String,
}

impl Handler for IdentityLists {
    async fn handle(self, call: &mut AdminCall<'_>) -> Result<Self::Response, RequestFailure> {
        let revocations = call.node.mesh.credentials().revocations();
        Ok(RevocationListsText {
            lists: revocations.lists().map(|list| crl_to_pem(&list.signed.der)).collect(),
        })
    }
}

fn outdated(mesh: &Mesh) -> Vec<NodeReference> {
    mesh.enrolment().outdated_members().into_iter().map(Into::into).collect()
}
