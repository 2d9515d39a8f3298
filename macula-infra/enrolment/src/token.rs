//! Tokens of invitations: all that a new node needs to find its realm, to recognize it, and to prove its right.
//!
//! The secret of a token is the seed of a key. The invitation has only the public half, and the node signs its request with
//! the private one. So neither a reader of the store nor a member that forwards the request can use the token.

use std::str::FromStr;

use data_encoding::BASE64URL_NOPAD;
use macula_core::identity::{
    Certificate, Envelope, Keypair, NodeId, check_name, check_node_name, digest,
};
use macula_core::wire::{Limits, encode, from_body};
use macula_infra_discovery::bootstrap::Seed;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteArray;
use zeroize::Zeroizing;

/// Beginning of each token, with the version of its format. Scanners for leaked secrets can look for it.
const PREFIX: &str = "macula1-";

/// Maximum length of a token, in bytes.
const TOKEN_LEN_MAX: usize = 4_096;

/// Maximum number of addresses in a token.
pub(crate) const SEEDS_MAX: usize = 8;

/// Length of the checksum, which finds a token that was cut off or mistyped.
const CHECKSUM_LEN: usize = 4;

/// Purpose of the signature with which a node proves that it has a token.
pub(crate) const PROOF_CONTEXT: &str = "macula enrolment request";

/// Error for a text that is no token. The message reveals nothing of the text.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid enrolment token: {0}. Copy the whole output of `macula identity invite`")]
pub struct InvalidEnrolmentToken(&'static str);

/// Token with which a node enrols in a realm. `macula identity invite` prints one.
///
/// The token is a secret until it is used up or has expired, so its debug output has only the name.
#[derive(Clone, derive_more::Debug)]
#[debug("EnrolmentToken({name:?})")]
pub struct EnrolmentToken {
    pub(crate) secret: Zeroizing<[u8; 32]>,
    /// Keys of the realm's authorities, in the order of `realm.pem`.
    pub(crate) realm_keys: Vec<NodeId>,
    pub(crate) seeds: Vec<Seed>,
    pub(crate) name: String,
    pub(crate) is_for_group: bool,
    pub(crate) mesh_realm: Option<String>,
}

/// Encoding of a token. People copy it, so its fields have short names.
#[derive(Serialize, Deserialize)]
struct EncodedToken {
    #[serde(rename = "s")]
    secret: ByteArray<32>,
    #[serde(rename = "k")]
    realm_keys: Vec<NodeId>,
    #[serde(rename = "a")]
    seeds: Vec<String>,
    #[serde(rename = "n")]
    name: String,
    #[serde(rename = "g")]
    is_for_group: bool,
    #[serde(rename = "r", default, skip_serializing_if = "Option::is_none")]
    mesh_realm: Option<String>,
}

/// Returns the name of a node that uses an invitation. The nodes of a group differ by a part of their ids.
pub(crate) fn node_name(invited: &str, is_for_group: bool, node: NodeId) -> String {
    if is_for_group { format!("{invited}-{}", node.short()) } else { invited.to_owned() }
}

impl EnrolmentToken {
    /// Returns the members that the node contacts. They are also its seeds.
    #[must_use]
    pub fn seeds(&self) -> &[Seed] {
        &self.seeds
    }

    /// Returns the name that a node gets by this token.
    #[must_use]
    pub fn node_name(&self, node: NodeId) -> String {
        node_name(&self.name, self.is_for_group, node)
    }

    /// Returns the value of `mesh.realm` that the node needs, if that is not the name of the realm's authority.
    #[must_use]
    pub fn mesh_realm(&self) -> Option<&str> {
        self.mesh_realm.as_deref()
    }

    /// Returns true if a certificate is that of an authority which the token names.
    #[must_use]
    pub fn pins(&self, authority: &Certificate) -> bool {
        authority.parse().is_ok_and(|fields| self.realm_keys.contains(&fields.node_id))
    }

    /// Returns the text of the token.
    #[must_use]
    pub fn expose(&self) -> Zeroizing<String> {
        with_checksum(&self.content())
    }

    pub(crate) fn content(&self) -> Zeroizing<Vec<u8>> {
        let encoded = EncodedToken {
            secret: (*self.secret).into(),
            realm_keys: self.realm_keys.clone(),
            seeds: self.seeds.iter().map(Seed::to_string).collect(),
            name: self.name.clone(),
            is_for_group: self.is_for_group,
            mesh_realm: self.mesh_realm.clone(),
        };
        // These types always have an encoding.
        Zeroizing::new(Vec::from(encode(&encoded).unwrap_or_default()))
    }

    /// Returns the public key by which the realm knows the invitation.
    pub(crate) fn id(&self) -> NodeId {
        Keypair::from_seed(*self.secret).node_id()
    }

    /// Signs a certificate request. The proof holds for that request, and so for one key.
    pub(crate) fn prove(&self, request: Vec<u8>) -> Envelope {
        Envelope::sign(&Keypair::from_seed(*self.secret), PROOF_CONTEXT, request)
    }
}

/// Returns the text of a token with this content.
pub(crate) fn with_checksum(content: &[u8]) -> Zeroizing<String> {
    let bytes = Zeroizing::new([content, &checksum(content)].concat());
    Zeroizing::new(format!("{PREFIX}{}", BASE64URL_NOPAD.encode(&bytes)))
}

fn checksum(bytes: &[u8]) -> [u8; CHECKSUM_LEN] {
    digest(bytes).first_chunk().copied().unwrap_or_default()
}

impl FromStr for EnrolmentToken {
    type Err = InvalidEnrolmentToken;

    /// Parses a token. Blanks, line breaks and a byte order mark have no effect, since mail programs and editors add them.
    fn from_str(text: &str) -> Result<Self, InvalidEnrolmentToken> {
        let invalid = InvalidEnrolmentToken;
        if text.len() > TOKEN_LEN_MAX {
            return Err(invalid("it is too long"));
        }
        let text = macula_core::text::unmarked(text);
        let text = Zeroizing::new(text.split_whitespace().collect::<String>());
        let encoded = text
            .strip_prefix(PREFIX)
            .ok_or_else(|| invalid("it does not begin with `macula1-`"))?;

        let damaged = || invalid("it is cut off or mistyped");
        let bytes = BASE64URL_NOPAD.decode(encoded.as_bytes()).map_err(|_base64| damaged())?;
        let bytes = Zeroizing::new(bytes);
        let (body, sum) = bytes.split_last_chunk().ok_or_else(damaged)?;
        if *sum != checksum(body) {
            return Err(damaged());
        }

        let token = from_body(body, &Limits::for_body(TOKEN_LEN_MAX)).ok().and_then(validated);
        token.ok_or_else(|| invalid("its content is malformed"))
    }
}

/// Checks the texts of a token, which the node writes into its configuration.
fn validated(encoded: EncodedToken) -> Option<EnrolmentToken> {
    let EncodedToken { secret, realm_keys, seeds, name, is_for_group, mesh_realm } = encoded;
    if realm_keys.is_empty() || seeds.is_empty() || seeds.len() > SEEDS_MAX {
        return None;
    }
    check_node_name(&name).ok()?;
    mesh_realm.as_deref().map(check_name).transpose().ok()?;

    let seeds = seeds.iter().map(|seed| seed.parse().ok()).collect::<Option<_>>()?;
    let secret = Zeroizing::new(secret.into_array());
    Some(EnrolmentToken { secret, realm_keys, seeds, name, is_for_group, mesh_realm })
}
