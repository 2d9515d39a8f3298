//! Checks of the access that other users of the machine have to a node's secrets and data.

use std::path::{Path, PathBuf};

use macula_core::identity::file::{FileError, read_secret};
use macula_core::os;
use macula_workload::admin::AnonymousReads;
use macula_workload::config::{self, Listen};
use macula_workload::identity::{NODE_KEY, TrustMode};

use super::{CheckContext, Finding};

/// Variables that name the file of the key with which the exporter of traces authenticates.
const CLIENT_KEY_VARIABLES: [&str; 2] =
    ["OTEL_EXPORTER_OTLP_CLIENT_KEY", "OTEL_EXPORTER_OTLP_TRACES_CLIENT_KEY"];

/// Checks that the node's key exists, and that no other user can read or change a file with a secret.
pub(super) fn secret_files(context: &CheckContext) -> Vec<Finding> {
    let tls = &context.config.tls;
    let node_key = context.file(NODE_KEY);
    let join_token =
        if tls.trust == TrustMode::NodeId { tls.join_token_file.as_ref() } else { None };
    let mut files = config::secret_files(&context.config);
    files.extend(CLIENT_KEY_VARIABLES.into_iter().filter_map(std::env::var_os).map(PathBuf::from));

    let exposed = files.iter().filter_map(|path| {
        let mode = exposed_mode(path)?;
        let is_node_key = Some(path) == node_key.as_ref();
        let replace = match is_node_key {
            true => "the node by a new one, and revoke it: `macula identity revoke --dir REALM_DIR --node NODE`",
            false => "the secret",
        };
        let restrict = os::restrict_command(path);
        Some(Finding {
            // A node refuses only these two files.
            is_error: is_node_key || Some(path) == join_token,
            found: format!("other users can read or change {} (mode {mode:04o})", path.display()),
            advice: format!("run `{restrict}`; if others used the machine, replace {replace}"),
        })
    });
    node_key.as_deref().and_then(missing_key).into_iter().chain(exposed).collect()
}

/// Checks that the admin endpoint does not serve all data to every user of the machine.
pub(super) fn anonymous_access(context: &CheckContext) -> Vec<Finding> {
    let config = &context.config;
    let is_loopback = match config.admin.listen {
        Listen::Auto => config.tls.directory.is_some(),
        Listen::None => false,
        Listen::At(address) => address.ip().is_loopback(),
    };
    let is_local_only = is_loopback && config.endpoint.public_urls.is_empty();
    let anyone_reads_all = config.endpoint.anonymous.reads == AnonymousReads::All;
    if !(is_local_only && anyone_reads_all) {
        return Vec::new();
    }

    let found = "every user of this machine can read all state and all data without a token";
    let advice = "set admin.anonymous.reads = \"node\", give a token to the HTTP clients that read more, and restart the node";
    vec![Finding::warning(found, advice)]
}

/// Returns the mode of a file that is too open for a secret, by the rule with which a node loads its key.
fn exposed_mode(path: &Path) -> Option<u32> {
    // A named pipe would block the reader.
    if !path.is_file() {
        return None;
    }

    match read_secret(path) {
        Err(FileError::Mode { mode, .. }) => Some(mode),
        _ => None,
    }
}

fn missing_key(path: &Path) -> Option<Finding> {
    let error = path.metadata().err()?;
    let advice =
        "run this command as the user of the node, or create the folder with `macula init`";
    Some(Finding::error(format!("{}: {error}", path.display()), advice))
}
