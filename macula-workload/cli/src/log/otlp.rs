//! Export of traces over OTLP, the OpenTelemetry protocol, configured by the variables `OTEL_…`.

mod client;

use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, bail};
use macula_workload::health::check_thread_limit;
use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider as _;
use opentelemetry_otlp::{SpanExporter, WithHttpConfig as _};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::SdkTracerProvider;
use tracing::{Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::Layer;
use tracing_subscriber::registry::LookupSpan;

use client::{exporter_variable, variable};

/// Time limit for the spans that are left at the end of the process.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// The name of the node of this process.
static NODE: OnceLock<String> = OnceLock::new();

/// Sets the name of the node in traces.
pub(super) fn of_node(name: &str) {
    drop(NODE.set(name.to_owned()));
}

/// Sends the last spans when it is dropped.
pub(super) struct TraceFlushGuard(SdkTracerProvider);

impl Drop for TraceFlushGuard {
    fn drop(&mut self) {
        // The process ends, and the log is closed already.
        drop(self.0.shutdown_with_timeout(FLUSH_TIMEOUT));
    }
}

/// Makes the layer that exports spans, if the environment names a collector.
pub(super) fn layer<S>() -> anyhow::Result<Option<(impl Layer<S>, TraceFlushGuard)>>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let is_disabled =
        variable("OTEL_SDK_DISABLED").is_some_and(|value| value.eq_ignore_ascii_case("true"));
    if is_disabled {
        return Ok(None);
    }
    let Some((name, endpoint)) = exporter_variable("ENDPOINT") else { return Ok(None) };

    // The exporter panics without its thread.
    check_thread_limit(0).context("cannot export traces")?;
    let client = client::http_client(&endpoint).context("cannot export traces")?;
    let exporter = SpanExporter::builder().with_http().with_http_client(client).build();
    // The library's error for an invalid endpoint quotes the URL, which may have a password.
    if exporter.as_ref().is_err_and(|error| error.to_string().contains(endpoint.trim())) {
        bail!("cannot export traces: environment {name} is not a URL such as http://HOST:4318");
    }
    let exporter =
        exporter.context("cannot export traces: check the variables OTEL_EXPORTER_OTLP_*")?;

    let mut resource = Resource::builder();
    if variable("OTEL_SERVICE_NAME").is_none() {
        resource = resource.with_service_name("macula");
    }
    if let Some(node) = NODE.get() {
        resource = resource.with_attribute(KeyValue::new("service.instance.id", node.as_str()));
    }

    let provider = SdkTracerProvider::builder()
        .with_resource(resource.build())
        .with_batch_exporter(exporter)
        .build();
    let layer = tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("macula"))
        .with_filter(Targets::new().with_target("macula", Level::DEBUG));
    Ok(Some((layer, TraceFlushGuard(provider))))
}
