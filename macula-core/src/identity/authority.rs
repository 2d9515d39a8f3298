//! Authorities of realms, and self-signed certificates.

use std::fmt::Debug;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DistinguishedName,
    DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyIdMethod, KeyUsagePurpose, PublicKeyData,
    RevokedCertParams, SanType, SerialNumber, SignatureAlgorithm, SigningKey, SubjectPublicKeyInfo,
};
use time::OffsetDateTime;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};
use zeroize::Zeroizing;

use super::certificate::{
    Certificate, ED25519_SPKI, MalformedCertificate, RESERVES_OPERATIONS, ROLE, Validity, read_pem,
};
use super::keypair::{InvalidKey, Keypair, NoEntropy};
use super::node_id::NodeId;

/// The longest name of a realm or a role, in bytes.
const NAME_LEN_MAX: usize = 64;

/// PEM label of a revocation list.
const CRL_LABEL: &str = "X509 CRL";

/// Error for an invalid name of a realm or a role.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid name {0:?}: use 1 to 64 letters, digits or `- _ .`")]
pub struct InvalidRealm(String);

/// Error from issuing a certificate or a revocation list. Nothing was issued.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IssueError {
    /// Invalid name of a realm or a role.
    #[error(transparent)]
    Name(#[from] InvalidRealm),
    /// Validity that ends before it begins, or after the year 9999.
    #[error(
        "invalid validity period: it begins on {}, and ends on {}",
        crate::clock::format_date(*.not_before), crate::clock::format_date(*.not_after)
    )]
    Validity {
        /// Start of the validity, in seconds since the Unix epoch.
        not_before: u64,
        /// End of the validity, in seconds since the Unix epoch.
        not_after: u64,
    },
    /// No randomness for a serial number.
    #[error(transparent)]
    NoEntropy(#[from] NoEntropy),
    /// Invalid key of the authority.
    #[error("cannot use the key of the authority: {0}")]
    Key(#[from] InvalidKey),
    /// Malformed certificate of the authority.
    #[error("cannot use the certificate of the authority: {0}")]
    Malformed(#[from] MalformedCertificate),
    /// Certificate for another key than the authority's, or without the right to issue others.
    #[error("the authority certificate belongs to another key, or is not a CA certificate")]
    NoAuthority,
    /// Error of the cryptographic library.
    #[error("cannot create the certificate or list: {0}")]
    Library(String),
}

impl From<rcgen::Error> for IssueError {
    fn from(error: rcgen::Error) -> Self {
        Self::Library(error.to_string())
    }
}

/// Revocation of a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revocation {
    /// Serial number of the certificate.
    pub serial: Vec<u8>,
    /// Time of the revocation, since the Unix epoch.
    pub at: Duration,
}

/// Certificate authority of a realm, which issues and revokes the certificates of its nodes.
#[derive(derive_more::Debug)]
#[debug("Authority({realm:?})")]
pub struct Authority {
    realm: String,
    key: Keypair,
    certificate: Certificate,
}

impl Authority {
    /// Creates the authority of a realm, with a new key.
    ///
    /// # Errors
    ///
    /// [`IssueError`].
    pub fn generate(realm: &str, valid: Validity) -> Result<Self, IssueError> {
        Self::with_key(realm, Keypair::generate()?, valid)
    }

    /// Creates an authority with a given key.
    ///
    /// # Errors
    ///
    /// [`IssueError`].
    pub fn with_key(realm: &str, key: Keypair, valid: Validity) -> Result<Self, IssueError> {
        Self::create(realm, key, valid, &[])
    }

    /// Creates an authority with a given key, whose realm [reserves
    /// operations](Certificate::reserves_operations) for operators.
    ///
    /// # Errors
    ///
    /// [`IssueError`].
    pub fn with_reserved_operations(
        realm: &str,
        key: Keypair,
        valid: Validity,
    ) -> Result<Self, IssueError> {
        Self::create(realm, key, valid, &[RESERVES_OPERATIONS])
    }

    /// Creates an authority whose certificate has these URIs as alternative names. The extension is not
    /// critical, so nodes that do not know a name ignore it.
    fn create(
        realm: &str,
        key: Keypair,
        valid: Validity,
        uris: &[&str],
    ) -> Result<Self, IssueError> {
        let realm = check_name(realm)?.to_owned();
        let mut params = params(&realm, valid)?;
        for uri in uris {
            params.subject_alt_names.push(SanType::URI(uri.parse()?));
        }
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];

        let certificate = params.self_signed(&Signer::new(&key))?;
        let certificate = Certificate::from_der(certificate.der().to_vec())?;
        Ok(Self { realm, key, certificate })
    }

    /// Reads an authority.
    ///
    /// # Errors
    ///
    /// [`IssueError`] if a part is malformed, or the two do not belong together.
    pub fn from_pem(certificate: &str, key: &str) -> Result<Self, IssueError> {
        Self::with_certificate(certificate, Keypair::from_pem(key)?)
    }

    /// Returns the authority of a key, with its certificate in PEM.
    ///
    /// # Errors
    ///
    /// As [`from_pem`](Self::from_pem).
    pub fn with_certificate(certificate: &str, key: Keypair) -> Result<Self, IssueError> {
        let certificate = Certificate::read_pem_bundle(certificate)?;
        let certificate = certificate.into_iter().next().ok_or(MalformedCertificate::Empty)?;
        let fields = certificate.parse()?;

        if fields.node_id != key.node_id() || !fields.is_ca {
            return Err(IssueError::NoAuthority);
        }
        Ok(Self { realm: fields.common_name, key, certificate })
    }

    /// Returns the realm's name.
    #[must_use]
    pub fn realm(&self) -> &str {
        &self.realm
    }

    /// Returns the certificate that nodes of the realm have to know.
    #[must_use]
    pub const fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// Returns the authority's key. Its owner can create nodes of the realm.
    #[must_use]
    pub const fn key(&self) -> &Keypair {
        &self.key
    }

    /// Returns the authority's key in PEM.
    #[must_use]
    pub fn key_pem(&self) -> Zeroizing<String> {
        self.key.to_pem()
    }

    /// Returns `true` if this authority issued the certificate of a node. Its own certificate does
    /// not count.
    ///
    /// # Errors
    ///
    /// [`MalformedCertificate`].
    pub fn has_issued(&self, certificate: &Certificate) -> Result<bool, MalformedCertificate> {
        let own = self.certificate.parse()?;
        let fields = certificate.parse()?;
        Ok(!fields.is_ca
            && fields.issuer == own.subject
            && certificate.is_signed_by(self.key.node_id()))
    }

    /// Issues a certificate for a node, of which only the public key is needed.
    ///
    /// # Errors
    ///
    /// [`IssueError`].
    pub fn issue(
        &self,
        node: NodeId,
        valid: Validity,
        roles: &[&str],
    ) -> Result<Certificate, IssueError> {
        let params = leaf(node, valid, roles)?;
        let spki = [&ED25519_SPKI[..], node.as_bytes()].concat();
        let spki = SubjectPublicKeyInfo::from_der(&spki)?;
        let issued = params.signed_by(&spki, &self.issuer()?)?;
        Ok(Certificate::from_der(issued.der().to_vec())?)
    }

    /// Creates a revocation list (RFC 5280, section 5), in DER. `number` must be greater than [that
    /// of the last one](Self::last_list_number).
    ///
    /// # Errors
    ///
    /// [`IssueError`].
    pub fn revocation_list(
        &self,
        revoked: &[Revocation],
        number: u64,
        valid: Validity,
    ) -> Result<Vec<u8>, IssueError> {
        let (this_update, next_update) = dates(valid)?;
        let entry = |revocation: &Revocation| {
            let at = Validity { not_before: revocation.at, not_after: valid.not_after };
            let (revocation_time, _end) = dates(at)?;
            Ok(RevokedCertParams {
                serial_number: SerialNumber::from(revocation.serial.clone()),
                revocation_time,
                reason_code: None,
                invalidity_date: None,
            })
        };

        let list = CertificateRevocationListParams {
            this_update,
            next_update,
            crl_number: SerialNumber::from(number),
            issuing_distribution_point: None,
            revoked_certs: revoked.iter().map(entry).collect::<Result<_, IssueError>>()?,
            key_identifier_method: KeyIdMethod::Sha256,
        };
        Ok(list.signed_by(&self.issuer()?)?.der().to_vec())
    }

    /// Returns the greatest number among the given DER revocation lists that this authority issued,
    /// or 0 if there is none. The next list needs a greater one.
    #[must_use]
    pub fn last_list_number(&self, lists: &[Vec<u8>]) -> u64 {
        let Ok((_, own)) = X509Certificate::from_der(self.certificate.der()) else { return 0 };
        let numbers = lists.iter().filter_map(|der| {
            let (_, list) = CertificateRevocationList::from_der(der).ok()?;
            if list.issuer() != own.subject() {
                return None;
            }
            u64::try_from(list.crl_number()?).ok()
        });
        numbers.max().unwrap_or(0)
    }

    fn issuer(&self) -> Result<Issuer<'static, Signer<'_>>, IssueError> {
        let der = self.certificate.der().into();
        Ok(Issuer::from_ca_cert_der(&der, Signer::new(&self.key))?)
    }
}

/// Creates a self-signed certificate, for trust by node id or by pin.
///
/// # Errors
///
/// [`IssueError`].
pub fn self_signed(key: &Keypair, valid: Validity) -> Result<Certificate, IssueError> {
    let issued = leaf(key.node_id(), valid, &[])?.self_signed(&Signer::new(key))?;
    Ok(Certificate::from_der(issued.der().to_vec())?)
}

/// Encodes a revocation list in PEM.
#[must_use]
pub fn crl_to_pem(der: &[u8]) -> String {
    pem::encode(&pem::Pem::new(CRL_LABEL, der))
}

/// Reads the revocation lists of a PEM text, and returns them in DER. The result has at least one.
///
/// # Errors
///
/// [`MalformedCertificate`] if a list is truncated or damaged, or there is none.
pub fn crl_from_pem(text: &str) -> Result<Vec<Vec<u8>>, MalformedCertificate> {
    read_pem(text, CRL_LABEL, "revocation list")
}

/// Signer of certificates and lists. The library gets signatures, and no copy of the key.
struct Signer<'a> {
    key: &'a Keypair,
    node: NodeId,
}

impl<'a> Signer<'a> {
    fn new(key: &'a Keypair) -> Self {
        Self { key, node: key.node_id() }
    }
}

impl PublicKeyData for Signer<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.node.as_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

impl SigningKey for Signer<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(self.key.sign(message).as_bytes().to_vec())
    }
}

fn leaf(node: NodeId, valid: Validity, roles: &[&str]) -> Result<CertificateParams, IssueError> {
    let node = node.to_string();
    let mut params = params(&node, valid)?;
    let text = |text: String| rcgen::string::Ia5String::try_from(text);
    params.subject_alt_names = vec![SanType::DnsName(text(format!("{node}.macula"))?)];
    for role in roles {
        let role = check_name(role)?;
        params.subject_alt_names.push(SanType::URI(text(format!("{ROLE}{role}"))?));
    }

    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn params(common_name: &str, valid: Validity) -> Result<CertificateParams, IssueError> {
    let mut serial = [0_u8; 16];
    getrandom::fill(&mut serial).map_err(|error| NoEntropy(error.to_string()))?;
    // Every serial number is positive, and has the same length.
    serial[0] = 0x40 | (serial[0] & 0x3f);

    let mut subject = DistinguishedName::new();
    subject.push(DnType::CommonName, common_name);
    let mut params = CertificateParams::default();
    (params.not_before, params.not_after) = dates(valid)?;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.distinguished_name = subject;
    Ok(params)
}

fn dates(valid: Validity) -> Result<(OffsetDateTime, OffsetDateTime), IssueError> {
    let from = valid.not_before.as_secs();
    let to = valid.not_after.as_secs();
    let wrong = IssueError::Validity { not_before: from, not_after: to };
    let date = |seconds: u64| {
        let seconds = i64::try_from(seconds).ok()?;
        OffsetDateTime::from_unix_timestamp(seconds).ok().filter(|date| date.year() <= 9999)
    };

    match (date(from), date(to)) {
        (Some(from), Some(to)) if from < to => Ok((from, to)),
        _ => Err(wrong),
    }
}

/// Checks the name of a realm or a role: 1 to 64 letters, digits or `- _ .`.
///
/// # Errors
///
/// [`InvalidRealm`].
pub fn check_name(text: &str) -> Result<&str, InvalidRealm> {
    let legal = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    if text.is_empty() || text.len() > NAME_LEN_MAX || !text.chars().all(legal) {
        return Err(InvalidRealm(text.chars().take(NAME_LEN_MAX).collect()));
    }
    Ok(text)
}
