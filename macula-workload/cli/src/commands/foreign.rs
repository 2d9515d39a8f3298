//! Equivalents of the commands and flags of similar systems.

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Commands of etcdctl, consul, nats, mosquitto and redis-cli, with their equivalents.
const COMMANDS: &[(&[&str], &str)] = &[
    (&["get", "keys"], "macula kv get KEY, or macula kv range PREFIX"),
    (&["put", "set"], "macula kv put KEY VALUE"),
    (&["del", "delete", "rm"], "macula kv delete KEY"),
    (&["range", "ls", "list"], "macula kv range PREFIX, or macula peers for the nodes"),
    (&["watch"], "macula kv watch PREFIX"),
    (&["txn", "multi"], "macula kv txn"),
    (&["lease"], "macula kv lease"),
    (
        &["join"],
        "macula init DIR --join REALM_DIR (the folder with the realm's key), or mesh.seeds = [\"ADDR\"] in its macula.toml",
    ),
    (&["leave", "stop", "shutdown"], "kill PID: a node shuts down gracefully on SIGTERM"),
    (&["reload"], "kill -HUP PID"),
    (
        &["endpoint", "operator", "info", "health"],
        "macula status for the node, macula raft status for the voters, or macula peers for the mesh",
    ),
    (&["member"], "macula peers for the mesh, or macula raft status for the voters"),
    (&["agent", "server", "start", "serve"], "macula run"),
    (&["lock", "elect"], "macula election campaign NAME"),
    (&["ping", "request"], "macula rpc call PROCEDURE JSON, such as macula rpc call node.ping 1"),
    (&["export", "import", "restore"], "macula backup save FILE, and macula backup restore FILE"),
    (&["acl", "auth", "role", "user"], "rules under [access] in macula.toml"),
    (&["version"], "macula --version"),
];

/// Flags of the same tools, with their equivalents.
const FLAGS: &[(&[&str], &str)] = &[
    (
        &["--prefix", "-recurse", "--recurse", "-r"],
        "macula kv range PREFIX, macula kv watch PREFIX or macula kv delete --prefix PREFIX",
    ),
    (
        &[
            "--endpoints",
            "--endpoint",
            "--host",
            "--server",
            "--http-addr",
            "-http-addr",
            "-p",
            "-s",
        ],
        "--config FILE, the configuration of the node to query",
    ),
    (&["--rev"], "macula kv watch --after REVISION"),
    (&["--id"], "the node's identity, which macula init creates"),
];

fn lookup(table: &[(&[&str], &'static str)], word: &str) -> Option<&'static str> {
    table.iter().find(|(words, _)| words.contains(&word)).map(|(_, hint)| *hint)
}

/// Returns the macula command for a refused command line of a similar system.
pub(super) fn equivalent(error: &clap::Error) -> Option<&'static str> {
    let word = |kind| match error.get(kind) {
        Some(ContextValue::String(word)) => Some(word.as_str()),
        _ => None,
    };
    match error.kind() {
        ErrorKind::InvalidSubcommand => {
            let word = word(ContextKind::InvalidSubcommand)?;
            // `macula crdt rm` is no `macula rm`.
            let is_first = std::env::args_os().nth(1).is_some_and(|first| first == word);
            if is_first { lookup(COMMANDS, word) } else { None }
        }
        ErrorKind::UnknownArgument => {
            let flag = word(ContextKind::InvalidArg)?;
            lookup(FLAGS, flag.split('=').next().unwrap_or(flag))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::{ContextKind, ContextValue, ErrorKind, equivalent};

    #[test]
    fn equivalent_is_absent_if_error_lacks_refused_word() {
        let mut error = clap::Error::new(ErrorKind::UnknownArgument);
        assert_eq!(equivalent(&error), None);
        error.insert(ContextKind::InvalidArg, ContextValue::String("--rev=7".to_owned()));
        assert_eq!(equivalent(&error), Some("macula kv watch --after REVISION"));
    }
}
