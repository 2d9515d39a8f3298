//! Trace contexts of calls and messages, as in [W3C Trace Context].
//!
//! A text `traceparent` takes the trace of a call or message to the node that handles it. Spans are recorded at
//! DEBUG, with the id of their trace in the field `trace`. While nothing records them, calls carry only the headers
//! of their callers, and messages carry nothing.
//!
//! With the feature `opentelemetry`, spans that a layer of `tracing-opentelemetry` records keep their ids across nodes.
//!
//! [W3C Trace Context]: https://www.w3.org/TR/trace-context/#traceparent-header

#[cfg(feature = "opentelemetry")]
mod opentelemetry;

use macula_core::random::SeededRng;
use tracing::Span;

/// Returns the trace context for what `span` sends: it belongs to the trace of `parent`, or to a new one. Returns
/// `None` while nothing records the span.
pub fn outgoing(span: &Span, parent: Option<&str>) -> Option<String> {
    if span.is_disabled() {
        return None;
    }
    #[cfg(feature = "opentelemetry")]
    if let Some(context) = opentelemetry::outgoing(span, parent) {
        span.record("trace", id(&context));
        return Some(context);
    }

    // An id of only zeros is invalid, so the lowest bit of each is set.
    let mut entropy = SeededRng::from_process();
    let trace = parent.and_then(id).map_or_else(
        || format!("{:016x}{:016x}", entropy.next_u64(), entropy.next_u64() | 1),
        str::to_owned,
    );
    span.record("trace", trace.as_str());
    Some(format!("00-{trace}-{:016x}-01", entropy.next_u64() | 1))
}

/// Makes the span of received work a child of the span that sent `parent`.
#[cfg_attr(
    not(feature = "opentelemetry"),
    expect(unused_variables, reason = "only OpenTelemetry has parents on other nodes")
)]
pub fn continues(span: &Span, parent: Option<&str>) {
    #[cfg(feature = "opentelemetry")]
    opentelemetry::continues(span, parent);
}

/// Returns the id of the trace in a `traceparent` of any version, or `None` if the text is not one.
pub fn id(traceparent: &str) -> Option<&str> {
    let is_hex = |part: &str, len| {
        part.len() == len && part.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'))
    };
    let is_id = |part: &str, len| is_hex(part, len) && part.bytes().any(|b| b != b'0');

    let mut parts = traceparent.split('-');
    let mut part = || parts.next().unwrap_or_default();
    let version = part();
    let trace = part();
    let parent = part();
    let flags = part();

    // Only versions after 00 may have further parts.
    let is_traceparent = is_hex(version, 2)
        && version != "ff"
        && is_id(trace, 32)
        && is_id(parent, 16)
        && is_hex(flags, 2)
        && (version != "00" || parts.next().is_none());
    is_traceparent.then_some(trace)
}

#[cfg(test)]
mod tests {
    use super::{id, outgoing};

    #[test]
    fn trace_header_is_absent_without_recording() {
        assert_eq!(outgoing(&tracing::Span::none(), None), None);
    }

    #[test]
    fn id_of_malformed_traceparent_is_none() {
        const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
        let of = |text: &str| id(text).map(str::to_owned);
        assert_eq!(of(&format!("00-{TRACE}-00f067aa0ba902b7-01")).as_deref(), Some(TRACE));
        assert_eq!(of(&format!("01-{TRACE}-00f067aa0ba902b7-01-more")).as_deref(), Some(TRACE));
        for wrong in [
            "",
            "00",
            &format!("ff-{TRACE}-00f067aa0ba902b7-01"),
            &format!("00-{TRACE}-00f067aa0ba902b7-01-more"),
            &format!("00-{TRACE}-0000000000000000-01"),
            &format!("00-{}-00f067aa0ba902b7-01", "0".repeat(32)),
            &format!("00-{}-00f067aa0ba902b7-01", TRACE.to_uppercase()),
        ] {
            assert_eq!(of(wrong), None, "{wrong}");
        }
    }
}
