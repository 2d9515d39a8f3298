//! `macula bundle`: one file for a bug report, without keys, tokens and user data.

use std::fs::File;
use std::io::Write as _;
use std::path::PathBuf;

use anyhow::Context as _;
use macula_core::escape;
use macula_core::os::{PRIVATE_MODE, create_file};
use macula_workload::admin::{AdminRequest, op};
use serde_json::{Map, Value, json};

use super::client::{TargetArgs, send, socket};
use super::configuration::settings_text;
use super::{CommandFailure, print};

#[derive(Debug, clap::Args)]
pub(super) struct BundleArgs {
    /// File to write, which must not exist [default: macula-ID.json, with the beginning of the node's id].
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    target: TargetArgs,
}

/// Returns the requests to the node, by their names in the file. No response contains keys, values
/// or messages of users.
fn requests() -> [(&'static str, AdminRequest); 11] {
    [
        ("tree", op::Tree {}.into()),
        ("events", op::RecentEvents {}.into()),
        ("peers", op::Peers {}.into()),
        ("connections", op::Connections {}.into()),
        ("dht", op::DhtTable {}.into()),
        ("topics", op::Topics {}.into()),
        ("procedures", op::RpcList {}.into()),
        ("raft", op::RaftStatus { node: None }.into()),
        ("elections", op::ElectionList { after: None }.into()),
        ("refused", op::NodeAudit {}.into()),
        ("metrics", op::Metrics {}.into()),
    ]
}

pub(super) fn run(args: &BundleArgs) -> Result<(), CommandFailure> {
    let status = send(&args.target, op::Status {})?;
    let socket = socket(&args.target)?;

    let mut bundle = Map::new();
    bundle.insert("version".to_owned(), env!("CARGO_PKG_VERSION").into());
    bundle.insert("system".to_owned(), system());
    bundle.insert("configuration".to_owned(), configuration(&args.target));
    for (name, request) in requests() {
        // A request that fails may be the very bug.
        let response =
            request.send(&socket).unwrap_or_else(|error| json!({ "error": error.to_string() }));
        bundle.insert(name.to_owned(), response);
    }
    let id: String =
        status.get("node").and_then(Value::as_str).unwrap_or("node").chars().take(8).collect();
    bundle.insert("status".to_owned(), status);

    let path = args.file.clone().unwrap_or_else(|| format!("macula-{id}.json").into());
    let text = serde_json::to_string_pretty(&bundle).map_err(anyhow::Error::from)?;
    let text = escape::json(&text);
    let file = create_file(File::options().write(true).create_new(true), &path, PRIVATE_MODE);
    let mut file = file.with_context(|| path.display().to_string())?;
    file.write_all(text.as_bytes()).with_context(|| path.display().to_string())?;

    Ok(print(&format!(
        "wrote {}\n  The file names nodes, addresses, topics and procedures: check the content before you share the file.",
        escape::line(&path.to_string_lossy())
    ))?)
}

fn system() -> Value {
    json!({
        "os": std::env::consts::OS,
        "architecture": std::env::consts::ARCH,
        "kernel": crate::os::kernel().unwrap_or_default(),
        "threads": std::thread::available_parallelism().map_or(0, std::num::NonZero::get),
    })
}

/// Returns the node's settings as text. The configuration file is not copied, because its comments may have secrets.
fn configuration(target: &TargetArgs) -> Value {
    send(target, op::Config {}).map_or(Value::Null, |config| settings_text(&config).into())
}
