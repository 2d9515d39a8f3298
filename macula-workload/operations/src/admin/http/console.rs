//! The console: a page for people, served from the binary. It loads nothing from other hosts.

use axum::response::{IntoResponse as _, Redirect, Response};
use http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};

/// Content security policy of the page: its own files, and requests to its own node.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; \
                      img-src 'self' data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

/// The files, by path.
const FILES: &[(&str, &str, &str)] = &[
    ("/console", "text/html; charset=utf-8", include_str!("console/index.html")),
    ("/console/style.css", "text/css; charset=utf-8", include_str!("console/style.css")),
    ("/console/app.js", "text/javascript; charset=utf-8", include_str!("console/app.js")),
    ("/console/api.js", "text/javascript; charset=utf-8", include_str!("console/api.js")),
    ("/console/tree.js", "text/javascript; charset=utf-8", include_str!("console/tree.js")),
    ("/console/mesh.js", "text/javascript; charset=utf-8", include_str!("console/mesh.js")),
    ("/console/series.js", "text/javascript; charset=utf-8", include_str!("console/series.js")),
    ("/console/dom.js", "text/javascript; charset=utf-8", include_str!("console/dom.js")),
    ("/console/work.js", "text/javascript; charset=utf-8", include_str!("console/work.js")),
];

/// Returns the file of a path. All references are relative, since a proxy may serve the console below a prefix.
pub(super) fn file(path: &str) -> Option<Response> {
    if matches!(path, "/" | "/console/") {
        let target = if path == "/" { "console" } else { "../console" };
        return Some(Redirect::temporary(target).into_response());
    }
    let (_, media, text) = FILES.iter().find(|(name, ..)| *name == path)?;
    Some(([(CONTENT_TYPE, *media), (CONTENT_SECURITY_POLICY, POLICY)], *text).into_response())
}
