//! Requests of a node that has no valid certificate: its enrolment, and a renewal after its certificate has expired.

use std::net::SocketAddr;
use std::time::Duration;

use macula_core::backoff::exponential_delay;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::{Certificate, Keypair, NodeId, NodeSubject, certificate_request};
use macula_core::wire::{Limits, encode, from_body};
use macula_infra_discovery::bootstrap::resolve_seeds;
use macula_infra_transport::applicant::{self, MESSAGE_LEN_MAX};
use macula_infra_transport::tls::{
    Credentials, PeerVerifyError, RealmAuthorities, Trust, verify_peer,
};
use macula_infra_transport::{DialError, Side};

use crate::error::Error;
use crate::token::EnrolmentToken;
use crate::wire::{IssuedChain, IssuerRequest, IssuerResult, certificates, not_understood};

/// Maximum number of addresses that one attempt tries.
const ADDRESSES_MAX: usize = 16;

/// Delays between the attempts of an enrolment.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Result of an enrolment, which the token's realm has signed.
#[derive(Debug, Clone)]
pub struct Enrolled {
    /// Certificates of the node and of its issuer.
    pub chain: Vec<Certificate>,
    /// Certificates of the realm's authorities.
    pub authorities: Vec<Certificate>,
    /// Time by the issuer's clock, since the Unix epoch.
    pub issuer_clock: Duration,
}

/// Gets the certificate for a key by a token. Without a `nameserver`, the system resolves its hosts. No attempt begins after `timeout`.
///
/// The same key can ask again, which does not count as another use of the token. So save the key first.
///
/// # Errors
///
/// The refusal of the issuer, or else the error of the last attempt.
pub async fn enrol(
    token: &EnrolmentToken,
    key: &Keypair,
    nameserver: Option<SocketAddr>,
    timeout: Duration,
) -> Result<Enrolled, Error> {
    let name = token.node_name(key.node_id());
    let request = certificate_request(key, Some(&name), &[]).map_err(Error::invalid)?;
    let request = IssuerRequest::Enrol { proof: token.prove(request) };
    let accept =
        |response: IssuerResult| verify_enrolment(token, key.node_id(), &response?.into_issued()?);

    let began_at = TokioClock.now();
    let mut failures = 0_u32;
    loop {
        let addresses = resolve_seeds(&token.seeds, nameserver).await;
        let error = match ask_members(key, &token.realm_keys, &addresses, &request, accept).await {
            Ok(enrolled) => return Ok(enrolled),
            Err(error) => error,
        };

        failures = failures.saturating_add(1);
        let delay = exponential_delay(RETRY_DELAY_MIN, RETRY_DELAY_MAX, failures);
        let is_hopeless = error.is_final() || matches!(error, Error::OtherRealm(_));
        if is_hopeless || (TokioClock.now() - began_at).saturating_add(delay) > timeout {
            return Err(error);
        }
        tracing::debug!(%error, "enrolment failed, and is tried again");
        tokio::time::sleep(delay).await;
    }
}

/// Asks the member at one address after the other, until `accept` takes a response or returns a final error.
pub(crate) async fn ask_members<T>(
    key: &Keypair,
    realm_keys: &[NodeId],
    addresses: &[SocketAddr],
    request: &IssuerRequest,
    accept: impl Fn(IssuerResult) -> Result<T, Error>,
) -> Result<T, Error> {
    let credentials =
        Credentials::of_applicant(key, realm_keys.to_vec()).map_err(Error::invalid)?;
    let request = encode(request).map_err(Error::invalid)?;

    let mut failure: Option<Error> = None;
    for address in addresses.iter().take(ADDRESSES_MAX) {
        let response = ask_member(&credentials, *address, &request).await;
        match accept(response) {
            Err(error) if !error.is_final() => {
                failure = Some(match failure {
                    Some(earlier) => earlier.or_later(error),
                    None => error,
                });
            }
            decided => return decided,
        }
    }
    Err(failure.unwrap_or_else(|| Error::Unavailable("no seed has an address".to_owned())))
}

async fn ask_member(
    credentials: &Credentials,
    address: SocketAddr,
    request: &[u8],
) -> IssuerResult {
    let response = applicant::apply(credentials, address, request).await.map_err(|error| match error {
        DialError::Refused { refusal: PeerVerifyError::UnknownIssuer, .. } => {
            Error::OtherRealm(address.to_string())
        }
        DialError::RefusedByPeer { .. } => Error::Unavailable(format!(
            "the node at {address} takes no applicants: it knows no issuer, or runs a release before 0.5.0"
        )),
        error => Error::Unavailable(error.to_string()),
    })?;
    from_body(&response, &Limits::for_body(MESSAGE_LEN_MAX))
        .unwrap_or_else(|_later| Err(not_understood()))
}

/// Checks a response by the keys in the token. Any member may have forwarded it, and so could have changed it.
pub(crate) fn verify_enrolment(
    token: &EnrolmentToken,
    node: NodeId,
    issued: &IssuedChain,
) -> Result<Enrolled, Error> {
    let forged =
        |reason: String| Error::Unavailable(format!("refused the response of a member: {reason}"));

    let offered = certificates(&issued.authorities).map_err(|error| forged(error.to_string()))?;
    let mut authorities = Vec::new();
    for key in &token.realm_keys {
        let is_pinned = |authority: &&Certificate| {
            authority.parse().is_ok_and(|fields| fields.node_id == *key)
                && authority.is_signed_by(*key)
        };
        authorities.extend(offered.iter().filter(is_pinned).cloned());
    }

    // This machine may have no time yet, so the issuer's counts.
    let issuer_clock = Duration::from_secs(issued.issuer_clock);
    let realm = RealmAuthorities { authorities: authorities.clone(), revocation_lists: Vec::new() };
    verify_peer(&Trust::Realm(realm), Side::Acceptor, Some(node), &issued.chain, issuer_clock)
        .map_err(|refusal| forged(refusal.to_string()))?;

    let chain = certificates(&issued.chain)?;
    let name = chain.first().and_then(|leaf| NodeSubject::of(leaf).ok()?.name);
    if name != Some(token.node_name(node)) {
        return Err(forged("the certificate has another name than the token".to_owned()));
    }
    Ok(Enrolled { chain, authorities, issuer_clock })
}
