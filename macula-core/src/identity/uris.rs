//! URIs that Macula puts among the alternative names of certificates (RFC 5280, section 4.2.1.6).
//!
//! The extension is not critical, so nodes of earlier releases ignore the URIs that they do not know.

use x509_parser::prelude::{GeneralName, ParsedExtension};

use super::authority::check_node_name;

/// Prefix of a role of the node.
pub(super) const ROLE: &str = "macula:role:";

/// Prefix of the name of the node.
pub(super) const NAME: &str = "macula:name:";

/// Prefix of the time at which the node should renew its certificate, in seconds since the Unix epoch.
pub(super) const RENEW_AT: &str = "macula:renew-at:";

/// Mark of an authority whose realm reserves operations for operators.
pub(super) const RESERVES_OPERATIONS: &str = "macula:rule:operator";

/// Mark of an issuer.
pub(super) const ISSUER: &str = "macula:issuer";

/// Prefix of a role that an issuer may give.
pub(super) const ISSUES: &str = "macula:issues:";

/// Mark of an issuer that may give any role.
pub(super) const ISSUES_ALL: &str = "macula:issues-all";

/// Mark of a node that connects only to apply for a certificate.
pub(super) const APPLICANT: &str = "macula:applicant";

/// URIs of one certificate or request.
pub(super) struct Uris<'a>(Vec<&'a str>);

impl<'a> Uris<'a> {
    pub(super) fn of<'e>(extensions: impl Iterator<Item = &'e ParsedExtension<'a>>) -> Self
    where
        'a: 'e,
    {
        let mut uris = Vec::new();
        for extension in extensions {
            let ParsedExtension::SubjectAlternativeName(names) = extension else { continue };
            for name in &names.general_names {
                if let GeneralName::URI(uri) = name {
                    uris.push(*uri);
                }
            }
        }
        Self(uris)
    }

    pub(super) fn has(&self, mark: &str) -> bool {
        self.0.contains(&mark)
    }

    /// Returns the rest of each URI that begins with a prefix.
    pub(super) fn values(&self, prefix: &str) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter_map(move |uri| uri.strip_prefix(prefix))
    }

    /// Returns the name of the node. An outside authority may have written an invalid one, which does not count.
    pub(super) fn node_name(&self) -> Option<String> {
        let name = self.values(NAME).next()?;
        check_node_name(name).ok().map(str::to_owned)
    }
}
