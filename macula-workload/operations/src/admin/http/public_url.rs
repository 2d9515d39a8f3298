//! URLs at which a reverse proxy offers the endpoint.

use http::Uri;

/// First segments of the endpoint's own paths. With one as a prefix, a path would have two meanings.
const OWN_SEGMENTS: [&str; 5] = ["api", "console", "healthz", "metrics", "readyz"];

/// Element of `admin.public_urls`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublicUrl {
    /// Scheme, host and port, as a browser writes them in the header `Origin`.
    pub(super) origin: String,
    pub(super) host: String,
    /// Path without its last slash.
    pub(super) prefix: String,
}

impl PublicUrl {
    /// Description of the valid URLs, for an error.
    pub const LEGAL: &str = "URLs such as \"https://ops.example.org/macula\", without user, query or wildcard, and not below /api, /console, /healthz, /metrics or /readyz";

    /// Parses a URL. Returns `None` unless it is [legal](Self::LEGAL).
    pub fn parse(text: &str) -> Option<Self> {
        if text.contains(['@', '?', '#', '*']) {
            return None;
        }
        let url: Uri = text.parse().ok()?;

        let scheme = url.scheme_str()?;
        let host = url.host()?.to_ascii_lowercase();
        let port_suffix = url.authority()?.as_str().get(host.len()..)?;
        let origin = match (scheme, port_suffix) {
            ("http", "" | ":80") | ("https", "" | ":443") => format!("{scheme}://{host}"),
            ("http" | "https", _) => format!("{scheme}://{host}:{}", url.port_u16()?),
            _ => return None,
        };

        let prefix = url.path().trim_end_matches('/').to_owned();
        let is_own = prefix.split('/').nth(1).is_some_and(|first| OWN_SEGMENTS.contains(&first));
        (!is_own && !host.is_empty() && text.is_ascii()).then_some(Self { origin, host, prefix })
    }
}

/// Removes the longest prefix from the target of a request, unless the proxy has done so.
pub(super) fn without_prefix(urls: &[PublicUrl], target: &Uri) -> Option<Uri> {
    let target = target.path_and_query()?.as_str();
    let rests = urls.iter().filter_map(|url| target.strip_prefix(&url.prefix));
    rests.filter(|rest| rest.starts_with('/')).min_by_key(|rest| rest.len())?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::{PublicUrl, without_prefix};

    #[test]
    fn public_url_has_the_origin_that_browsers_send() {
        for (url, origin) in [
            ("HTTPS://Ops.example:443/a/", "https://ops.example"),
            ("http://[::1]:443", "http://[::1]:443"),
        ] {
            assert_eq!(PublicUrl::parse(url).unwrap().origin, origin);
        }
        for url in [
            "a",
            "/a",
            "ftp://a",
            "http://a:b",
            "http://:1",
            "http://*.a",
            "http://u@a",
            "http://a/?b",
            "http://a/api",
        ] {
            assert_eq!(PublicUrl::parse(url), None, "{url}");
        }
    }

    #[test]
    fn longest_prefix_of_whole_segments_is_removed() {
        let urls = ["http://a/m", "http://a/m/n/"].map(|url| PublicUrl::parse(url).unwrap());
        let stripped = |target: &str| without_prefix(&urls, &target.parse().unwrap());
        assert_eq!(stripped("/m/n/a//%2F?b").unwrap(), "/a//%2F?b");
        assert_eq!(stripped("/metrics"), None);
    }
}
