//! Trace contexts of spans that OpenTelemetry records.

use opentelemetry::Context;
use opentelemetry::trace::{
    SpanContext, SpanId, TraceContextExt as _, TraceFlags, TraceId, TraceState,
};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt as _;

/// Returns the trace context of a span, or `None` if OpenTelemetry does not record it. A span whose `parent` belongs
/// to another trace than the spans around it moves to that trace.
pub(super) fn outgoing(span: &Span, parent: Option<&str>) -> Option<String> {
    let around = trace_of(&Span::current());
    if let Some(parent) = parent.and_then(read).filter(|parent| parent.trace_id() != around) {
        set_parent(span, parent);
    }

    let context = span.context();
    let context = context.span().span_context().clone();
    context.is_valid().then(|| {
        let flags = context.trace_flags().to_u8();
        format!("00-{}-{}-{flags:02x}", context.trace_id(), context.span_id())
    })
}

pub(super) fn continues(span: &Span, parent: Option<&str>) {
    if let Some(parent) = parent.and_then(read) {
        set_parent(span, parent);
    }
}

fn trace_of(span: &Span) -> TraceId {
    span.context().span().span_context().trace_id()
}

fn set_parent(span: &Span, parent: SpanContext) {
    // The call fails if no layer records the span.
    drop(span.set_parent(Context::new().with_remote_span_context(parent)));
}

fn read(traceparent: &str) -> Option<SpanContext> {
    let trace = TraceId::from_hex(super::id(traceparent)?).ok()?;
    let mut parts = traceparent.split('-').skip(2);
    let span = SpanId::from_hex(parts.next()?).ok()?;
    let flags = TraceFlags::new(u8::from_str_radix(parts.next()?, 16).ok()?);
    Some(SpanContext::new(trace, span, flags, true, TraceState::NONE))
}
