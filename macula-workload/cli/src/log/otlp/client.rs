//! HTTP client of the exporter, with the variables for TLS that the OpenTelemetry library does not read.

use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use opentelemetry_otlp::OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT;
use reqwest::blocking::Client;
use reqwest::{Certificate, Identity, Url};
use zeroize::Zeroizing;

/// Returns a variable of the environment. One without a value is as if unset.
pub(super) fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.trim().is_empty())
}

/// Returns the name and the value of the variable for a setting of the exporter. The variable for traces has precedence.
pub(super) fn exporter_variable(setting: &str) -> Option<(String, String)> {
    let names = ["TRACES_", ""].map(|signal| format!("OTEL_EXPORTER_OTLP_{signal}{setting}"));
    names.into_iter().find_map(|name| variable(&name).map(|value| (name, value)))
}

/// Creates the client for the collector at an endpoint.
pub(super) fn http_client(endpoint: &str) -> anyhow::Result<Client> {
    let timeout = exporter_variable("TIMEOUT").and_then(|(_name, ms)| ms.parse().ok());
    let timeout = timeout.map_or(OTEL_EXPORTER_OTLP_TIMEOUT_DEFAULT, Duration::from_millis);
    let mut builder = Client::builder().timeout(timeout);

    if Url::parse(endpoint).is_ok_and(|url| url.scheme() == "https") {
        if let Some(authorities) = authorities()? {
            builder = builder.tls_certs_only(authorities);
        }
        if let Some(identity) = identity()? {
            builder = builder.identity(identity);
        }
    } else {
        // The default fails on a system without authorities, such as a minimal container.
        builder = builder.tls_certs_only([]);
    }

    // A blocking client cannot be created on a thread of a runtime.
    let built = std::thread::Builder::new().spawn(|| builder.build())?.join();
    built.map_err(|_panic| anyhow!("the HTTP client panicked"))?.context(
        "cannot set up TLS: check the files of OTEL_EXPORTER_OTLP_CERTIFICATE, _CLIENT_CERTIFICATE and _CLIENT_KEY, or the authorities of the system",
    )
}

/// Returns the authorities that replace those of the system.
fn authorities() -> anyhow::Result<Option<Vec<Certificate>>> {
    let Some((name, path)) = exporter_variable("CERTIFICATE") else { return Ok(None) };
    let authorities =
        Certificate::from_pem_bundle(read(&name, &path)?.as_bytes()).unwrap_or_default();
    ensure!(!authorities.is_empty(), "environment {name}: {path} has no certificate in PEM");
    Ok(Some(authorities))
}

/// Returns the certificate and key that this process presents to the collector.
fn identity() -> anyhow::Result<Option<Identity>> {
    match (exporter_variable("CLIENT_CERTIFICATE"), exporter_variable("CLIENT_KEY")) {
        (None, None) => Ok(None),
        (Some((chain_name, chain)), Some((key_name, key))) => {
            let parts = [read(&chain_name, &chain)?, read(&key_name, &key)?];
            let pem = Zeroizing::new(parts.each_ref().map(|part| part.as_bytes()).join(&b'\n'));
            let identity = Identity::from_pem(&pem).with_context(|| {
                format!("environment {chain_name} and {key_name}: {chain} and {key} are not a certificate and a key in PEM")
            })?;
            Ok(Some(identity))
        }
        (Some(_), None) | (None, Some(_)) => bail!(
            "set both OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE and OTEL_EXPORTER_OTLP_CLIENT_KEY, or neither"
        ),
    }
}

/// Reads the file that a variable names. The error omits the path, which may be the key itself.
fn read(name: &str, path: &str) -> anyhow::Result<Zeroizing<String>> {
    let read = macula_core::text::read_pem(path.as_ref());
    read.with_context(|| format!("environment {name}: cannot read the file that it names"))
}
