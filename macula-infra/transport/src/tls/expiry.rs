//! Daily log reminders of certificates that expire within a month. Pure: the caller passes the
//! time.

use std::time::Duration;

use x509_parser::prelude::{FromDer as _, X509Certificate};

const DAY: Duration = Duration::from_secs(24 * 3_600);

/// Time before the end of a certificate at which the log first names it.
const NOTICE: Duration = DAY.saturating_mul(30);

/// The role of a certificate for this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum CertificateRole {
    /// Certificate of this node.
    Node,
    /// Certificate of an issuing authority below the realm's, which the node presents in its chain.
    Issuing,
    /// Certificate of the realm's authority.
    Realm,
}

/// Certificate that expires within [`NOTICE`], or has expired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Expiring {
    role: CertificateRole,
    subject: String,
    not_after: Duration,
}

/// Certificates that were logged last, with the time.
#[derive(Debug, Default)]
pub(super) struct Reminder(Option<(Duration, Vec<Expiring>)>);

impl Reminder {
    /// Returns the certificates to log now: all of them once a day, and when one is new or has
    /// expired since.
    pub(super) fn due(&mut self, now: Duration, expiring: Vec<Expiring>) -> Vec<Expiring> {
        let is_due = self.0.as_ref().is_none_or(|(at, logged)| {
            let is_new =
                |found: &Expiring| !logged.contains(found) || (*at..now).contains(&found.not_after);
            expiring.iter().any(is_new) || now.saturating_sub(*at) >= DAY
        });
        if !is_due {
            return Vec::new();
        }
        self.0 = Some((now, expiring.clone()));
        expiring
    }
}

/// Returns the certificates that expire soon: of those that a node presents, with its own first, and
/// of its realm's authorities.
pub(super) fn expiring(
    chain: &[impl AsRef<[u8]>],
    authorities: &[impl AsRef<[u8]>],
    now: Duration,
) -> Vec<Expiring> {
    let roles =
        std::iter::once(CertificateRole::Node).chain(std::iter::repeat(CertificateRole::Issuing));
    let chain = roles.zip(chain.iter().map(AsRef::as_ref));
    let authorities = authorities.iter().map(|der| (CertificateRole::Realm, der.as_ref()));

    let read = |(role, der): (CertificateRole, &[u8])| {
        let (_rest, parsed) = X509Certificate::from_der(der).ok()?;
        let not_after = u64::try_from(parsed.validity().not_after.timestamp()).unwrap_or(0);
        Some(Expiring {
            role,
            subject: parsed.subject().to_string(),
            not_after: Duration::from_secs(not_after),
        })
    };

    let all = chain.chain(authorities).filter_map(read);
    all.filter(|found| found.not_after < now.saturating_add(NOTICE)).collect()
}

impl Expiring {
    /// Returns the line to log: when the certificate ends, what that means, and what to do.
    pub(super) fn message(&self, now: Duration) -> String {
        let Self { role, subject, not_after } = self;
        let date = macula_core::clock::format_date(not_after.as_secs());
        let certificate = match role {
            CertificateRole::Node => "the certificate of this node".to_owned(),
            CertificateRole::Issuing => {
                format!("the certificate of the issuing authority {subject}")
            }
            CertificateRole::Realm => format!("the certificate of the realm's authority {subject}"),
        };
        let when = match not_after.checked_sub(now) {
            Some(left) => format!("expires in {} days, on {date}", left.as_secs() / DAY.as_secs()),
            None => format!("expired on {date}"),
        };

        let consequence = match (role, *not_after < now) {
            (CertificateRole::Node, false) => "other nodes will then refuse this node",
            (CertificateRole::Node, true) => {
                "other nodes refuse this node; its actors, files and admin socket still work"
            }
            (CertificateRole::Issuing, false) => {
                "all nodes with a certificate from this authority will then be refused"
            }
            (CertificateRole::Issuing, true) => {
                "all nodes with a certificate from this authority are refused; the actors on each node still work"
            }
            (CertificateRole::Realm, false) => {
                "nodes will still trust each other; other tools, such as `openssl verify`, will refuse the certificates"
            }
            (CertificateRole::Realm, true) => {
                "nodes still trust each other, and the authority still issues certificates; other tools, such as `openssl verify`, refuse them"
            }
        };

        let advice = match role {
            CertificateRole::Node => {
                "Renew the certificate with `macula identity rotate --dir DIR --authority REALM_DIR` and send the node SIGHUP"
            }
            CertificateRole::Issuing => {
                "Renew the certificate, put it into node.pem and send the node SIGHUP"
            }
            CertificateRole::Realm => {
                "Renew the certificate, add it to realm.pem on all nodes and send them SIGHUP"
            }
        };
        format!("{certificate} {when}: {consequence}. {advice}")
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use macula_core::identity::{Authority, Keypair, Validity};

    use super::{CertificateRole, DAY, Expiring, Reminder, expiring};

    const NOW: Duration = Duration::from_secs(1_800_000_000);

    #[test]
    fn expiring_certificates_are_reported_a_month_ahead() {
        let valid = |days| Validity::from_now(NOW, DAY * days);
        let authority =
            Authority::with_key("home", Keypair::from_seed([9; 32]), valid(40)).unwrap();
        let node = Keypair::from_seed([1; 32]).node_id();
        let shown = [authority.issue(node, valid(20), &[]).unwrap().der().to_vec()];
        let authorities = [authority.certificate().der().to_vec()];
        let told = |now: Duration| -> Vec<String> {
            let all = expiring(&shown, &authorities, now);
            all.iter().map(|one| one.message(now)).collect()
        };
        let soon = told(NOW);
        assert_eq!(soon.len(), 1, "{soon:?}");
        assert!(soon[0].contains("expires in 20 days, on 2027-02-04"), "{soon:?}");
        let later = told(NOW + DAY * 41);
        assert!(later[0].contains("of this node expired on 2027-02-04"), "{later:?}");
        assert!(later[0].contains("admin socket still work"), "{later:?}");
        assert!(later[1].contains("nodes still trust each other"), "{later:?}");
        assert_eq!(expiring(&shown, &authorities, NOW - DAY * 11), []);
    }

    #[test]
    fn reminder_is_due_daily_and_when_certificate_expires() {
        let one = |hours: u32| Expiring {
            role: CertificateRole::Node,
            subject: String::new(),
            not_after: NOW + DAY / 24 * hours,
        };
        let mut reminder = Reminder::default();
        let mut due =
            |hours: u32, ends| !reminder.due(NOW + DAY / 24 * hours, vec![one(ends)]).is_empty();
        let hours = (0..60).filter(|hour| due(*hour, 30)).collect::<Vec<u32>>();
        assert_eq!(hours, [0, 24, 31, 55]);
        assert!(due(60, 700), "a new certificate is logged at once");
    }
}
