//! Validation of revocation lists (RFC 5280, section 5) before their use. Each must be well-formed,
//! and no older than the one that it replaces.
//!
//! A list comes from an authority of the realm, or from an issuing authority below one.
//! Certificates of issuing authorities arrive with the nodes that they have issued, so their lists
//! are verified then.

use std::collections::{BTreeMap, BTreeSet};

use x509_parser::num_bigint::BigUint;
use x509_parser::prelude::{CertificateRevocationList, FromDer as _, X509Certificate};

use super::revocation::{key_identifier, signed_by};
use super::trust::RealmAuthorities;

/// Reason why revocation lists are unusable. The previous ones stay in use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum UnusableList {
    /// Malformed revocation list.
    #[error("revocation list {index} is malformed: {why}")]
    Malformed {
        /// Position of the list, counted from 1.
        index: usize,
        /// Description of the error.
        why: String,
    },
    /// The list names one of the realm's authorities as its issuer, and none of them has signed it.
    #[error("revocation list {index}, of {issuer}, is not signed by an authority of the realm")]
    Foreign {
        /// Position of the list, counted from 1.
        index: usize,
        /// Issuer that the list names.
        issuer: String,
    },
    /// The new list is older than the one in use, and would accept revoked certificates again.
    #[error(
        "the revocation list of {issuer} in use has number {in_use}, and {}: revoked certificates would be accepted again",
        .found.as_ref().map_or_else(|| "the new configuration has none".to_owned(),
                                    |number| format!("the new list has number {number}"))
    )]
    Older {
        /// Issuer of the list.
        issuer: String,
        /// The number of the list in use.
        in_use: String,
        /// Number of the new list, if there is one.
        found: Option<String>,
    },
}

/// Checks that each list is usable.
pub(super) fn check(realm: &RealmAuthorities) -> Result<(), UnusableList> {
    for (index, der) in (1..).zip(&realm.revocation_lists) {
        let malformed = |reason: String| UnusableList::Malformed { index, why: reason };
        let list = match CertificateRevocationList::from_der(der) {
            Ok(([], list)) => list,
            Ok((rest, _)) => return Err(malformed(format!("{} trailing bytes", rest.len()))),
            Err(error) => return Err(malformed(error.to_string())),
        };
        if !is_of_authority(realm, der) && has_name_of_authority(realm, &list) {
            return Err(UnusableList::Foreign { index, issuer: list.issuer().to_string() });
        }
        webpki::BorrowedCertRevocationList::from_der(der)
            .map_err(|error| malformed(error.to_string()))?;
    }
    Ok(())
}

/// Checks that a new realm configuration retains all revocations of the old one. Those of
/// authorities that are no longer trusted do not count.
pub(super) fn check_replacement(
    old: &RealmAuthorities,
    new: &RealmAuthorities,
) -> Result<(), UnusableList> {
    let check_not_older = |issuer: String, number: BigUint, found: Option<&BigUint>| match found {
        Some(found) if *found >= number => Ok(()),
        found => Err(UnusableList::Older {
            issuer,
            in_use: number.to_string(),
            found: found.map(BigUint::to_string),
        }),
    };

    for authority in &new.authorities {
        let Some((number, issuer)) = newest(old, authority.der()) else { continue };
        let found = newest(new, authority.der()).map(|(number, _)| number);
        check_not_older(issuer, number, found.as_ref())?;
    }

    // The authority above an issuing one is not known here, so any that stays trusted counts.
    if new.authorities.iter().any(|authority| old.authorities.contains(authority)) {
        let found = of_issuing_authorities(new);
        for (issuing, number) in of_issuing_authorities(old) {
            let found = found.get(&issuing);
            let (issuer, _key) = issuing;
            check_not_older(issuer, number, found)?;
        }
    }
    Ok(())
}

/// Returns the serial numbers in all lists of a realm.
pub(super) fn serials(realm: &RealmAuthorities) -> BTreeSet<Vec<u8>> {
    let mut serials = BTreeSet::new();
    for der in &realm.revocation_lists {
        let Ok((_, list)) = CertificateRevocationList::from_der(der) else { continue };
        serials.extend(list.iter_revoked_certificates().map(|entry| entry.raw_serial().to_vec()));
    }
    serials
}

/// An issuing authority, by its name and its key's identifier.
type Issuing = (String, Option<Vec<u8>>);

/// The highest numbers of the lists that no authority of the realm has signed, by their issuers.
pub(super) fn of_issuing_authorities(realm: &RealmAuthorities) -> BTreeMap<Issuing, BigUint> {
    let mut newest = BTreeMap::<Issuing, BigUint>::new();
    for der in realm.revocation_lists.iter().filter(|der| !is_of_authority(realm, der)) {
        let Ok((_, list)) = CertificateRevocationList::from_der(der) else { continue };
        let issuer = (list.issuer().to_string(), key_identifier(&list).map(<[u8]>::to_vec));
        let number = list.crl_number().cloned().unwrap_or_default();
        let highest = newest.entry(issuer).or_default();
        if number > *highest {
            *highest = number;
        }
    }
    newest
}

fn is_of_authority(realm: &RealmAuthorities, list: &[u8]) -> bool {
    realm.authorities.iter().any(|authority| has_signed(authority.der(), list))
}

fn has_name_of_authority(realm: &RealmAuthorities, list: &CertificateRevocationList<'_>) -> bool {
    realm.authorities.iter().any(|authority| {
        let parsed = X509Certificate::from_der(authority.der());
        parsed.is_ok_and(|(_, authority)| authority.subject() == list.issuer())
    })
}

/// The highest number of an authority's lists, and the authority's name.
fn newest(realm: &RealmAuthorities, authority: &[u8]) -> Option<(BigUint, String)> {
    let signed = realm.revocation_lists.iter().filter(|der| has_signed(authority, der));
    let numbered = signed.filter_map(|der| {
        let (_rest, list) = CertificateRevocationList::from_der(der).ok()?;
        Some((list.crl_number().cloned().unwrap_or_default(), list.issuer().to_string()))
    });
    numbered.max()
}

/// Returns true if an authority has signed a revocation list.
fn has_signed(authority: &[u8], list: &[u8]) -> bool {
    match (X509Certificate::from_der(authority), CertificateRevocationList::from_der(list)) {
        (Ok((_, authority)), Ok((_, list))) => signed_by(&authority, &list),
        _ => false,
    }
}
