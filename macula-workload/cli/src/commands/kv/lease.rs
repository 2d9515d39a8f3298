//! `macula kv lease`: leases, whose keys are deleted when they end.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::admin::{self, ExtendedRequest, Request};
use serde_json::Value;

use super::super::ask::{TargetArgs, ask, len, list, millis, socket, tell, unanswered};
use super::super::follow::is_unknown_request;
use super::super::report::{count, field, number, report, table};
use super::super::{CommandFailure, duration, say};

#[derive(Debug, clap::Subcommand)]
pub(in crate::commands) enum LeaseCommand {
    /// Grant a lease, and print its id for `kv put --lease`.
    ///
    /// All keys that are put with the lease are deleted when it ends.
    #[command(
        after_help = "Example:\n  macula kv lease grant 60\n  macula kv put session/ada online --lease 4711"
    )]
    Grant {
        /// TTL of the lease, which each keep-alive renews: 500ms to 1day. A plain number is in
        /// seconds.
        #[arg(value_name = "TTL", value_parser = ttl)]
        ttl: Duration,
        #[command(flatten)]
        whom: TargetArgs,
    },
    /// Keep a lease alive while this command runs. Fails when the lease has ended.
    #[command(alias = "keepalive", after_help = "Example:\n  macula kv lease keep-alive 4711")]
    KeepAlive {
        /// Id of the lease.
        #[arg(value_name = "LEASE")]
        lease: u64,
        /// Renew the lease once, and exit.
        #[arg(long)]
        once: bool,
        #[command(flatten)]
        whom: TargetArgs,
    },
    /// End a lease, and delete its keys.
    #[command(after_help = "Example:\n  macula kv lease revoke 4711")]
    Revoke {
        /// Id of the lease.
        #[arg(value_name = "LEASE")]
        lease: u64,
        #[command(flatten)]
        whom: TargetArgs,
    },
    /// List all leases: the time that each has left, the node that asked for it, and its keys.
    #[command(alias = "ls", after_help = "Example:\n  macula kv lease list")]
    List {
        #[command(flatten)]
        whom: TargetArgs,
    },
}

/// A TTL; a plain number is in seconds, as with etcdctl.
pub(super) fn ttl(text: &str) -> Result<Duration, String> {
    match text.parse() {
        Ok(seconds) => Ok(Duration::from_secs(seconds)),
        Err(_no_number) => duration(text),
    }
}

pub(super) fn run(command: &LeaseCommand) -> Result<(), CommandFailure> {
    match command {
        LeaseCommand::Grant { ttl, whom } => {
            let told = ask(whom, &Request::KvGrant { ttl_ms: millis(*ttl) })?;
            // The id alone, for `--lease $(macula kv lease grant 60)` in scripts.
            tell(whom, &told, |told| field(told, "lease"))
        }
        LeaseCommand::KeepAlive { lease, once, whom } => keep_alive(*lease, *once, whom),
        LeaseCommand::Revoke { lease, whom } => {
            let told = ask(whom, &Request::KvRevoke { lease: *lease })?;
            tell(whom, &told, |told| {
                let keys = count(number(told, "deleted"), "key", "keys");
                format!("revoked lease {}, and deleted {keys}", field(told, "lease"))
            })
        }
        LeaseCommand::List { whom } => {
            let found = all_leases(whom)?;
            tell(whom, &found, |found| {
                let columns = ["lease", "ttl_ms", "remaining_ms", "node", "keys"];
                let verdict = count(len(found, "leases"), "lease", "leases");
                report(&verdict, "", &table(&columns, list(found, "leases")))
            })?;
            if found.get("complete") != Some(&Value::Bool(true)) {
                say(
                    "macula: the node or the leader runs an earlier release, so leases without keys are missing",
                );
            }
            Ok(())
        }
    }
}

/// Number of leases that are requested at a time.
const PAGE_MAX: usize = 1_000;

/// Returns the last page of the leases, with the leases of all pages.
fn all_leases(whom: &TargetArgs) -> Result<Value, CommandFailure> {
    let (socket, mut leases, mut after) = (socket(whom)?, Vec::new(), None);
    loop {
        let request = ExtendedRequest::KvLeases { after, max: Some(PAGE_MAX) };
        let mut page = match request.exchange(&socket, &[]) {
            Err(error) if is_unknown_request(&error) => return ask(whom, &Request::KvLeases {}),
            response => response.map_err(unanswered)?.0,
        };
        leases.extend_from_slice(list(&page, "leases"));
        after = page.get("next_after").and_then(Value::as_u64);
        if after.is_none() {
            if let Some(fields) = page.as_object_mut() {
                fields.insert("leases".to_owned(), leases.into());
            }
            return Ok(page);
        }
    }
}

/// Retry interval for a node that does not respond.
const ASK_AGAIN: Duration = Duration::from_millis(250);

/// Renews a lease after each third of its TTL. If the node does not respond or has no majority,
/// retries until the lease must have expired.
fn keep_alive(lease: u64, once: bool, whom: &TargetArgs) -> Result<(), CommandFailure> {
    let socket = socket(whom)?;
    let mut ends_at = None;
    loop {
        let asked_at = TokioClock.now();
        let told = match admin::ask(&socket, &Request::KvKeepAlive { lease }) {
            Ok(told) => told,
            Err(admin::Error::Wrong(why)) => return Err(CommandFailure::Ran(anyhow::anyhow!(why))),
            Err(error) if once || ends_at.is_none_or(|at| TokioClock.now() >= at) => {
                return Err(unanswered(error));
            }
            Err(_passes) => {
                std::thread::sleep(ASK_AGAIN);
                continue;
            }
        };
        tell(whom, &told, |told| {
            format!("lease {} is alive for {}", field(told, "lease"), field(told, "ttl_ms"))
        })?;
        if once {
            return Ok(());
        }
        let ttl = Duration::from_millis(told.get("ttl_ms").and_then(Value::as_u64).unwrap_or(0));
        ends_at = Some(asked_at + ttl);
        std::thread::sleep(ttl / 3);
    }
}
