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

use super::certificate::{Certificate, ED25519_SPKI, MalformedCertificate, Validity, read_pem};
use super::issuer_scope::IssuerScope;
use super::keypair::{InvalidKey, Keypair, NoEntropy};
use super::node_id::NodeId;
use super::node_serial::NodeSerial;
use super::uris;

/// The longest name of a realm or a role, in bytes.
const NAME_LEN_MAX: usize = 64;

/// PEM label of a revocation list.
const CRL_LABEL: &str = "X509 CRL";

/// Error for an invalid name of a realm or a role.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid name {0:?}: use 1 to 64 letters, digits or `- _ .`")]
pub struct InvalidRealm(String);

/// Error for a name that a certificate cannot give to a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid node name {0:?}: use 1 to 64 letters, digits, `-` or `_`")]
pub struct InvalidNodeName(String);

/// Error from issuing a certificate or a revocation list. Nothing was issued.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IssueError {
    /// Invalid name of a realm or a role.
    #[error(transparent)]
    Name(#[from] InvalidRealm),
    /// Invalid name of a node.
    #[error(transparent)]
    NodeName(#[from] InvalidNodeName),
    /// Role that the certificate of the issuer does not allow it to give.
    #[error("the issuer may not give the role {0:?}")]
    Role(String),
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

/// Node with the name and the roles that a certificate gives to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeSubject {
    /// Public key of the node.
    pub node: NodeId,
    /// [Name](check_node_name) of the node, which access rules can refer to.
    pub name: Option<String>,
    /// Roles of the node.
    pub roles: Vec<String>,
}

impl NodeSubject {
    /// Reads the subject of a certificate. Nothing is verified.
    ///
    /// # Errors
    ///
    /// [`MalformedCertificate`].
    pub fn of(certificate: &Certificate) -> Result<Self, MalformedCertificate> {
        let fields = certificate.parse()?;
        Ok(Self { node: fields.node_id, name: certificate.node_name(), roles: fields.roles })
    }

    fn unnamed(node: NodeId, roles: &[&str]) -> Self {
        Self { node, name: None, roles: roles.iter().map(|role| (*role).to_owned()).collect() }
    }

    /// Returns the alternative names that stand for the node, its name and its roles.
    pub(super) fn alternative_names(&self) -> Result<Vec<SanType>, IssueError> {
        let mut names = vec![SanType::DnsName(format!("{}.macula", self.node).try_into()?)];
        for role in &self.roles {
            names.push(uri(uris::ROLE, check_name(role)?)?);
        }
        if let Some(name) = &self.name {
            names.push(uri(uris::NAME, check_node_name(name)?)?);
        }
        Ok(names)
    }
}

/// Certificate authority of a realm, or an issuer below it. An authority issues and revokes the certificates of nodes.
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
        Self::create(realm, key, valid, &[uris::RESERVES_OPERATIONS])
    }

    /// Creates an authority whose certificate has these URIs as alternative names. The extension is not
    /// critical, so nodes that do not know a name ignore it.
    fn create(
        realm: &str,
        key: Keypair,
        valid: Validity,
        marks: &[&str],
    ) -> Result<Self, IssueError> {
        let realm = check_name(realm)?.to_owned();
        let mut params = params(&realm, valid)?;
        for mark in marks {
            params.subject_alt_names.push(uri(mark, "")?);
        }
        // One issuer may stand between the realm and a node.
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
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
        self.issue_for(&NodeSubject::unnamed(node, roles), valid)
    }

    /// Issues a certificate that may also give the node a name.
    ///
    /// # Errors
    ///
    /// [`IssueError`].
    pub fn issue_for(
        &self,
        subject: &NodeSubject,
        valid: Validity,
    ) -> Result<Certificate, IssueError> {
        self.sign(&leaf(subject, valid)?, subject.node)
    }

    /// Issues a certificate as an [issuer](Self::delegate). The node should renew it at `renew_at`, since the Unix epoch.
    ///
    /// The serial number [stands for the node](NodeSerial), so one entry of a list revokes all such certificates.
    ///
    /// # Errors
    ///
    /// [`IssueError::Role`] for a role outside of the issuer's scope, or another [`IssueError`].
    pub fn issue_renewable(
        &self,
        subject: &NodeSubject,
        valid: Validity,
        renew_at: Duration,
    ) -> Result<Certificate, IssueError> {
        let scope = self.certificate.issuer_scope().ok_or(IssueError::NoAuthority)?;
        if let Some(role) = scope.forbidden_role(subject.node, &subject.roles) {
            return Err(IssueError::Role(role.to_owned()));
        }

        let mut params = leaf(subject, valid)?;
        params.subject_alt_names.push(uri(uris::RENEW_AT, &renew_at.as_secs().to_string())?);
        let serial = NodeSerial::of(subject.node).with_suffix(random()?);
        params.serial_number = Some(SerialNumber::from(serial));
        self.sign(&params, subject.node)
    }

    /// Makes a node an issuer: issues the certificate of an intermediate authority for the node's own key.
    ///
    /// # Errors
    ///
    /// [`IssueError`].
    pub fn delegate(
        &self,
        scope: &IssuerScope,
        valid: Validity,
    ) -> Result<Certificate, IssueError> {
        let mut params = params(&format!("issuer {}", scope.node), valid)?;
        params.subject_alt_names.push(uri(uris::ISSUER, "")?);
        for role in &scope.own_roles {
            params.subject_alt_names.push(uri(uris::ROLE, check_name(role)?)?);
        }
        match &scope.roles {
            None => params.subject_alt_names.push(uri(uris::ISSUES_ALL, "")?),
            Some(roles) => {
                for role in roles {
                    params.subject_alt_names.push(uri(uris::ISSUES, check_name(role)?)?);
                }
            }
        }

        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.use_authority_key_identifier_extension = true;
        self.sign(&params, scope.node)
    }

    /// Returns a further certificate of this authority, which [allows issuers](Certificate::allows_issuers) below it. Its
    /// name, key, validity and rules are those of the present one.
    ///
    /// # Errors
    ///
    /// [`IssueError`].
    pub fn certificate_allowing_issuers(&self) -> Result<Certificate, IssueError> {
        let valid = self.certificate.parse()?.validity;
        let marks: &[&str] =
            if self.certificate.reserves_operations() { &[uris::RESERVES_OPERATIONS] } else { &[] };
        Ok(Self::create(&self.realm, self.key.clone(), valid, marks)?.certificate)
    }

    fn sign(&self, params: &CertificateParams, node: NodeId) -> Result<Certificate, IssueError> {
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
    let params = leaf(&NodeSubject::unnamed(key.node_id(), &[]), valid)?;
    let issued = params.self_signed(&Signer::new(key))?;
    Ok(Certificate::from_der(issued.der().to_vec())?)
}

/// Creates the self-signed certificate with which an [applicant](Certificate::is_applicant) connects.
///
/// # Errors
///
/// [`IssueError`].
pub fn applicant_certificate(key: &Keypair, valid: Validity) -> Result<Certificate, IssueError> {
    let mut params = leaf(&NodeSubject::unnamed(key.node_id(), &[]), valid)?;
    params.subject_alt_names.push(uri(uris::APPLICANT, "")?);
    let issued = params.self_signed(&Signer::new(key))?;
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
    const WHAT: &str = "revocation list";
    let lists = read_pem(text, CRL_LABEL, WHAT)?;

    // The parser takes a zeroed list, or the first bytes of one, for a comment. Its certificates would be accepted again.
    let last_line = text.trim_end().lines().next_back().unwrap_or_default();
    let is_cut_off = "-----BEGIN".starts_with(last_line.trim_start());
    if is_cut_off || text.contains('\0') {
        let whole = lists.len();
        return Err(MalformedCertificate::Damaged { what: WHAT, begun: whole + 1, whole });
    }
    Ok(lists)
}

/// Signer of certificates and lists. The library gets signatures, and no copy of the key.
pub(super) struct Signer<'a> {
    key: &'a Keypair,
    node: NodeId,
}

impl<'a> Signer<'a> {
    pub(super) fn new(key: &'a Keypair) -> Self {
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

fn uri(prefix: &str, value: &str) -> Result<SanType, IssueError> {
    Ok(SanType::URI(format!("{prefix}{value}").try_into()?))
}

fn random<const LEN: usize>() -> Result<[u8; LEN], NoEntropy> {
    let mut bytes = [0_u8; LEN];
    getrandom::fill(&mut bytes).map_err(|error| NoEntropy(error.to_string()))?;
    Ok(bytes)
}

fn leaf(subject: &NodeSubject, valid: Validity) -> Result<CertificateParams, IssueError> {
    let mut params = params(&subject.node.to_string(), valid)?;
    params.subject_alt_names = subject.alternative_names()?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn params(common_name: &str, valid: Validity) -> Result<CertificateParams, IssueError> {
    let mut serial: [u8; 16] = random()?;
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

/// Checks a name that a certificate gives to a node: 1 to 64 letters, digits, `-` or `_`.
///
/// An access rule puts the name into one segment of a pattern, so the name has no separator.
///
/// # Errors
///
/// [`InvalidNodeName`].
pub fn check_node_name(text: &str) -> Result<&str, InvalidNodeName> {
    if check_name(text).is_err() || text.contains('.') {
        return Err(InvalidNodeName(text.chars().take(NAME_LEN_MAX).collect()));
    }
    Ok(text)
}
