//! Headers of a request: short texts under names.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::trace;

/// Maximum number of headers of a request.
pub const HEADERS_MAX: usize = 32;

/// Maximum length of all headers of a request in bytes, names and values together.
pub const HEADERS_LEN_MAX: usize = 4096;

/// Header with the trace to which a call belongs ([W3C Trace Context]).
///
/// [W3C Trace Context]: https://www.w3.org/TR/trace-context/#traceparent-header
pub const TRACEPARENT: &str = "traceparent";

/// Header with vendor-specific trace data that accompanies [`TRACEPARENT`].
pub const TRACESTATE: &str = "tracestate";

/// Error for headers that exceed the limits. Nothing changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{count} headers with {len} bytes, maximum {HEADERS_MAX} headers with {HEADERS_LEN_MAX} bytes"
)]
pub struct TooManyHeaders {
    /// Number of headers with the new one.
    pub count: usize,
    /// Length of all headers with the new one, in bytes.
    pub len: usize,
}

/// Texts under names, at most [`HEADERS_MAX`] of at most [`HEADERS_LEN_MAX`] bytes together.
///
/// ```
/// # use macula_infra_calls::remote::Headers;
/// let headers = Headers::default().with("tenant", "blue")?;
/// assert_eq!(headers.get("tenant"), Some("blue"));
/// # Ok::<(), macula_infra_calls::remote::TooManyHeaders>(())
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "BTreeMap<String, String>")]
pub struct Headers(BTreeMap<String, String>);

impl Headers {
    /// Adds a header, or replaces its value.
    ///
    /// # Errors
    ///
    /// [`TooManyHeaders`].
    pub fn with(
        mut self,
        name: impl Into<String>,
        value: impl Into<String>,
    ) -> Result<Self, TooManyHeaders> {
        self.0.insert(name.into(), value.into());
        Self::try_from(self.0)
    }

    /// Returns the value of a header.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Iterates over all headers, in the order of their names.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Returns true if there are no headers.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the id of the trace.
    pub(super) fn trace(&self) -> Option<&str> {
        self.get(TRACEPARENT).and_then(trace::id)
    }

    /// Adds the trace of the outer call, unless these headers have one.
    pub(super) fn within_trace_of(self, outer: &Self) -> Self {
        let Some(parent) = outer.get(TRACEPARENT).filter(|parent| trace::id(parent).is_some())
        else {
            return self;
        };
        if self.get(TRACEPARENT).is_some() {
            return self;
        }

        // A header for which the limits leave no space is left out.
        let traced = self.clone().with(TRACEPARENT, parent);
        let Ok(traced) = traced else { return self };
        match outer.get(TRACESTATE) {
            Some(state) => traced.clone().with(TRACESTATE, state).unwrap_or(traced),
            None => traced,
        }
    }
}

impl TryFrom<BTreeMap<String, String>> for Headers {
    type Error = TooManyHeaders;

    fn try_from(headers: BTreeMap<String, String>) -> Result<Self, TooManyHeaders> {
        let count = headers.len();
        let len = headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        if count > HEADERS_MAX || len > HEADERS_LEN_MAX {
            return Err(TooManyHeaders { count, len });
        }
        Ok(Self(headers))
    }
}

#[cfg(test)]
mod tests {
    use macula_core::wire::{Limits, from_body, to_body};

    use super::{HEADERS_LEN_MAX, HEADERS_MAX, Headers, TRACEPARENT, TRACESTATE};

    const PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn headers_are_limited_when_written_and_read() {
        let mut headers = Headers::default();
        for number in 0..HEADERS_MAX {
            headers = headers.with(format!("h{number}"), "x").unwrap();
        }
        assert!(headers.clone().with("h0", "y").unwrap().get("h0") == Some("y"));
        assert_eq!(headers.clone().with("more", "x").unwrap_err().count, HEADERS_MAX + 1);
        let long = Headers::default().with("a", "x".repeat(HEADERS_LEN_MAX)).unwrap_err();
        assert_eq!((long.count, long.len), (1, HEADERS_LEN_MAX + 1));
        let body = to_body(&headers, 65_536).unwrap();
        assert_eq!(from_body::<Headers>(&body, &Limits::default()).unwrap(), headers);
        let mut many = headers.0;
        many.insert("more".to_owned(), "x".to_owned());
        let body = to_body(&many, 65_536).unwrap();
        assert!(from_body::<Headers>(&body, &Limits::default()).is_err());
    }

    #[test]
    fn trace_headers_are_inherited_unless_set_or_invalid() {
        let outer = Headers::default().with(TRACEPARENT, PARENT).unwrap();
        let outer = outer.with(TRACESTATE, "a=b").unwrap().with("secret", "1").unwrap();
        let inner = Headers::default().within_trace_of(&outer);
        let passed: Vec<_> = inner.iter().collect();
        assert_eq!(passed, [(TRACEPARENT, PARENT), (TRACESTATE, "a=b")]);
        let own = Headers::default().with(TRACEPARENT, "own").unwrap();
        assert_eq!(own.clone().within_trace_of(&outer), own);
        let none = Headers::default().with(TRACEPARENT, "none").unwrap();
        assert!(Headers::default().within_trace_of(&none).is_empty());
    }
}
