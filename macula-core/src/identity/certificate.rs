//! Certificates, their fields, and the pins of their keys.

use std::fmt::Debug;
use std::str::FromStr;
use std::time::Duration;

use data_encoding::BASE64;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest as _, Sha256};
use x509_parser::prelude::{
    FromDer as _, ParsedExtension, SubjectPublicKeyInfo, X509Certificate, X509Extension,
};
use x509_parser::time::ASN1Time;

use super::issuer_scope::IssuerScope;
use super::node_id::{NodeId, Signature};
use super::uris::{self, Uris};

/// The longest certificate, in bytes.
pub(super) const DER_LEN_MAX: usize = 64 * 1024;

/// Maximum number of certificates in a bundle.
pub(super) const BUNDLE_LEN_MAX: usize = 64;

/// PEM label of a certificate.
const LABEL: &str = "CERTIFICATE";

/// Object identifier of the algorithm Ed25519.
const ED25519_OID: &str = "1.3.101.112";

/// Time by which a certificate's validity begins before its issue, because clocks differ.
const SKEW: Duration = Duration::from_secs(300);

/// Validity period, in times since the Unix epoch. Both ends are included.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Validity {
    /// The first second.
    pub not_before: Duration,
    /// The last second.
    pub not_after: Duration,
}

impl Validity {
    /// Returns the period that ends `lifetime` after now. It begins five minutes before now,
    /// because clocks differ.
    #[must_use]
    pub fn from_now(now: Duration, lifetime: Duration) -> Self {
        Self { not_before: now.saturating_sub(SKEW), not_after: now.saturating_add(lifetime) }
    }
}

/// Error in a certificate or a revocation list.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum MalformedCertificate {
    /// Empty input.
    #[error("the input is empty")]
    Empty,
    /// Text without an item of the expected type.
    #[error("no complete {0} found")]
    Nothing(&'static str),
    /// Text in which some items are truncated or damaged.
    #[error("only {whole} of {begun} {what}s are complete: the text is damaged or cut off")]
    Damaged {
        /// Type of the items.
        what: &'static str,
        /// Number of items that begin in the text.
        begun: usize,
        /// Number of items that can be read.
        whole: usize,
    },
    /// Input above the maximum size.
    #[error("{len} {unit} exceed the limit of {max}")]
    TooLong {
        /// Size of the input.
        len: usize,
        /// Unit of the size.
        unit: &'static str,
        /// Maximum size.
        max: usize,
    },
    /// Input that is not an X.509 certificate in DER.
    #[error("not an X.509 certificate: {0}")]
    Der(String),
    /// Number of bytes after the certificate.
    #[error("{0} extra bytes after the certificate")]
    Trailing(usize),
    /// Key that is not an Ed25519 key, or cannot be an identity.
    #[error("the key (algorithm {found}) is not a valid Ed25519 node key")]
    WrongKeyType {
        /// Object identifier of the key's algorithm.
        found: String,
    },
    /// Text that is not PEM of the expected type.
    #[error("not PEM (RFC 7468): {0}")]
    Pem(String),
}

/// Certificate in DER. The bytes are validated only when they are [parsed](Self::parse).
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct Certificate(Vec<u8>);

impl Debug for Certificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.parse() {
            Ok(fields) => f.debug_tuple("Certificate").field(&fields.subject).finish(),
            Err(_malformed) => f.debug_tuple("Certificate").field(&self.0.len()).finish(),
        }
    }
}

/// Fields of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct X509Fields {
    /// Node whose key is certified.
    pub node_id: NodeId,
    /// Serial number, in big-endian order.
    pub serial: Vec<u8>,
    /// Validity period.
    pub validity: Validity,
    /// Distinguished name of the issuer.
    pub issuer: String,
    /// Distinguished name of the subject.
    pub subject: String,
    /// Common name of the subject, or empty if it has none.
    pub common_name: String,
    /// The roles that its issuer gave to the node.
    pub roles: Vec<String>,
    /// True if the certificate may issue others.
    pub is_ca: bool,
    /// True if the key may sign handshakes.
    pub may_sign: bool,
}

impl Certificate {
    /// Wraps the bytes of a certificate, without parsing them.
    ///
    /// # Errors
    ///
    /// [`MalformedCertificate`] if it is empty or longer than 64 KiB.
    pub fn from_der(der: impl Into<Vec<u8>>) -> Result<Self, MalformedCertificate> {
        let der = der.into();
        match der.len() {
            0 => Err(MalformedCertificate::Empty),
            len if len > DER_LEN_MAX => {
                Err(MalformedCertificate::TooLong { len, unit: "bytes", max: DER_LEN_MAX })
            }
            _ => Ok(Self(der)),
        }
    }

    /// Returns the certificate in DER.
    #[must_use]
    pub fn der(&self) -> &[u8] {
        &self.0
    }

    /// Returns the certificate in PEM.
    #[must_use]
    pub fn to_pem(&self) -> String {
        pem::encode(&pem::Pem::new(LABEL, self.0.clone()))
    }

    /// Reads all certificates of a PEM text, at most 64. Other PEM sections are refused.
    ///
    /// # Errors
    ///
    /// [`MalformedCertificate`] for the first error found.
    pub fn read_pem_bundle(text: &str) -> Result<Vec<Self>, MalformedCertificate> {
        let parts = read_pem(text, LABEL, "certificate")?;
        if parts.len() > BUNDLE_LEN_MAX {
            return Err(MalformedCertificate::TooLong {
                len: parts.len(),
                unit: "certificates",
                max: BUNDLE_LEN_MAX,
            });
        }
        parts.into_iter().map(Self::from_der).collect()
    }

    /// Returns `true` if the key of `issuer` signed the certificate. Neither the validity period
    /// nor the issuer's right to issue is checked.
    #[must_use]
    pub fn is_signed_by(&self, issuer: NodeId) -> bool {
        let signed = || {
            let parsed = self.parsed().ok()?;
            let signature = <[u8; 64]>::try_from(&*parsed.signature_value.data).ok()?;
            let signature = Signature::from_bytes(signature);
            issuer.verify(parsed.tbs_certificate.as_ref(), &signature).ok()
        };
        signed().is_some()
    }

    /// Returns `true` if this is the certificate of an authority whose realm reserves operations for
    /// the role `operator`: changes of the voters, and of other nodes' leases, elections and replicas.
    ///
    /// All nodes of a realm have this certificate, so all of them apply the same rule. Realms of
    /// release 546fc10 reserve nothing.
    #[must_use]
    pub fn reserves_operations(&self) -> bool {
        let Ok(parsed) = self.parsed() else { return false };
        parsed.is_ca() && uris_of(&parsed).has(uris::RESERVES_OPERATIONS)
    }

    /// Returns the name that the certificate gives to its node, if any. Nothing is verified.
    #[must_use]
    pub fn node_name(&self) -> Option<String> {
        uris_of(&self.parsed().ok()?).node_name()
    }

    /// Returns the time at which the issuer wants the node to renew the certificate, since the Unix epoch. `None` for a
    /// certificate of another authority.
    #[must_use]
    pub fn renewal_time(&self) -> Option<Duration> {
        let parsed = self.parsed().ok()?;
        let seconds = uris_of(&parsed).values(uris::RENEW_AT).next()?.parse().ok()?;
        Some(Duration::from_secs(seconds))
    }

    /// Returns the roles that an issuer may give, if this is the certificate of one. Nothing is verified.
    #[must_use]
    pub fn issuer_scope(&self) -> Option<IssuerScope> {
        let parsed = self.parsed().ok()?;
        let uris = uris_of(&parsed);
        if !parsed.is_ca() || !uris.has(uris::ISSUER) {
            return None;
        }

        let is_limited = !uris.has(uris::ISSUES_ALL);
        Some(IssuerScope {
            node: node_of(parsed.public_key()).ok()?,
            own_roles: uris.values(uris::ROLE).map(str::to_owned).collect(),
            roles: is_limited.then(|| uris.values(uris::ISSUES).map(str::to_owned).collect()),
        })
    }

    /// Returns `true` if the path length of this authority allows an issuer between it and a node.
    #[must_use]
    pub fn allows_issuers(&self) -> bool {
        let Ok(parsed) = self.parsed() else { return false };
        let Ok(Some(constraints)) = parsed.basic_constraints() else { return false };
        constraints.value.ca && constraints.value.path_len_constraint != Some(0)
    }

    /// Returns `true` if the owner of the certificate is no member, and connects only to apply for a certificate.
    #[must_use]
    pub fn is_applicant(&self) -> bool {
        self.parsed().is_ok_and(|parsed| uris_of(&parsed).has(uris::APPLICANT))
    }

    fn parsed(&self) -> Result<X509Certificate<'_>, MalformedCertificate> {
        let (rest, parsed) = X509Certificate::from_der(&self.0)
            .map_err(|error| MalformedCertificate::Der(error.to_string()))?;
        if rest.is_empty() { Ok(parsed) } else { Err(MalformedCertificate::Trailing(rest.len())) }
    }

    /// Parses the fields of the certificate. Nothing is verified.
    ///
    /// # Errors
    ///
    /// [`MalformedCertificate`].
    pub fn parse(&self) -> Result<X509Fields, MalformedCertificate> {
        let parsed = self.parsed()?;
        let node_id = node_of(parsed.public_key())?;
        let roles = uris_of(&parsed).values(uris::ROLE).map(str::to_owned).collect();

        // Only the extension for key usage restricts a key.
        let mut may_sign = true;
        for extension in parsed.extensions() {
            if let ParsedExtension::KeyUsage(usage) = extension.parsed_extension() {
                may_sign = usage.digital_signature();
            }
        }

        let common_name = parsed.subject().iter_common_name().next();
        Ok(X509Fields {
            node_id,
            serial: parsed.raw_serial().to_vec(),
            validity: Validity {
                not_before: since_epoch(parsed.validity().not_before),
                not_after: since_epoch(parsed.validity().not_after),
            },
            issuer: parsed.issuer().to_string(),
            subject: parsed.subject().to_string(),
            common_name: common_name
                .and_then(|name| name.as_str().ok())
                .unwrap_or_default()
                .to_owned(),
            roles,
            is_ca: parsed.is_ca(),
            may_sign,
        })
    }

    /// Returns the pin of the certified key.
    ///
    /// # Errors
    ///
    /// [`MalformedCertificate`].
    pub fn spki_sha256(&self) -> Result<SpkiPin, MalformedCertificate> {
        Ok(SpkiPin(Sha256::digest(self.parsed()?.public_key().raw).into()))
    }
}

fn uris_of<'a>(certificate: &X509Certificate<'a>) -> Uris<'a> {
    Uris::of(certificate.extensions().iter().map(X509Extension::parsed_extension))
}

/// Returns the node that a public key identifies.
pub(super) fn node_of(spki: &SubjectPublicKeyInfo<'_>) -> Result<NodeId, MalformedCertificate> {
    let found = spki.algorithm.algorithm.to_id_string();
    let wrong = || MalformedCertificate::WrongKeyType { found: found.clone() };
    if found != ED25519_OID {
        return Err(wrong());
    }
    let key = <[u8; 32]>::try_from(&*spki.subject_public_key.data).map_err(|_len| wrong())?;
    NodeId::from_bytes(key).map_err(|_key| wrong())
}

/// Returns the contents of all PEM sections. Each one must be complete and labelled `label`:
/// unreadable sections are an error, and are not skipped.
pub(super) fn read_pem(
    text: &str,
    label: &str,
    what: &'static str,
) -> Result<Vec<Vec<u8>>, MalformedCertificate> {
    let parts = pem::parse_many(without_blanks(text))
        .map_err(|error| MalformedCertificate::Pem(error.to_string()))?;

    // The parser skips incomplete sections, so only a count of their beginnings shows them.
    let begun = text.matches("-----BEGIN").count();
    let whole = parts.len();
    if begun != whole {
        return Err(MalformedCertificate::Damaged { what, begun, whole });
    }
    if parts.is_empty() {
        return Err(MalformedCertificate::Nothing(what));
    }

    let read = |part: pem::Pem| match part.tag() {
        tag if tag == label => Ok(part.into_contents()),
        other => Err(MalformedCertificate::Pem(format!("found a {other}, expected a {what}"))),
    };
    parts.into_iter().map(read).collect()
}

/// Removes blank lines, and blanks around lines, from a PEM text. Editors and mail programs add
/// them, and the parser takes the lines above a blank line for headers.
pub(super) fn without_blanks(text: &str) -> String {
    let mut lines = String::with_capacity(text.len());
    for line in text.lines().map(str::trim).filter(|line| !line.is_empty()) {
        lines.push_str(line);
        lines.push('\n');
    }
    lines
}

/// Times before 1970 count as 1970: no certificate of ours is that old.
fn since_epoch(time: ASN1Time) -> Duration {
    Duration::from_secs(u64::try_from(time.timestamp()).unwrap_or(0))
}

/// Error for an invalid pin.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid pin {0:?}: use sha256/ and 32 bytes in base64")]
pub struct InvalidPin(String);

/// The SHA-256 hash of a certified key with its algorithm (`SubjectPublicKeyInfo`), as in RFC 7469.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Display, derive_more::Debug,
)]
#[debug("{self}")]
#[display("sha256/{}", BASE64.encode(&self.0))]
pub struct SpkiPin([u8; 32]);

/// The `SubjectPublicKeyInfo` of an Ed25519 key in DER, up to the key (RFC 8410, section 4).
pub(super) const ED25519_SPKI: [u8; 12] =
    [0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00];

impl From<NodeId> for SpkiPin {
    fn from(node: NodeId) -> Self {
        Self(Sha256::new_with_prefix(ED25519_SPKI).chain_update(node.as_bytes()).finalize().into())
    }
}

impl FromStr for SpkiPin {
    type Err = InvalidPin;

    fn from_str(text: &str) -> Result<Self, InvalidPin> {
        let read = || {
            let bytes = BASE64.decode(text.strip_prefix("sha256/")?.as_bytes()).ok()?;
            <[u8; 32]>::try_from(bytes).ok()
        };
        read().map(Self).ok_or_else(|| InvalidPin(text.chars().take(80).collect()))
    }
}

impl Serialize for SpkiPin {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for SpkiPin {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}
