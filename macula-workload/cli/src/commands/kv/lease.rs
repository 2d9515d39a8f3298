//! `macula kv lease`: leases, whose keys are deleted when they end.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::admin::op::kv::leases::GrantedLease;
use macula_workload::admin::{self, AdminRequest, op};
use serde_json::Value;

use super::super::client::{
    Response, TargetArgs, list, millis, print_response, query, request_failure, send_optional,
    socket,
};
use super::super::report::{count, report, span, table};
use super::super::{CommandFailure, duration, print_stderr};

#[derive(Debug, Clone, clap::Subcommand)]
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
        target: TargetArgs,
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
        target: TargetArgs,
    },
    /// End a lease, and delete its keys.
    #[command(after_help = "Example:\n  macula kv lease revoke 4711")]
    Revoke {
        /// Id of the lease.
        #[arg(value_name = "LEASE")]
        lease: u64,
        #[command(flatten)]
        target: TargetArgs,
    },
    /// List all leases: the time that each has left, the node that asked for it, and its keys.
    #[command(alias = "ls", after_help = "Example:\n  macula kv lease list")]
    List {
        #[command(flatten)]
        target: TargetArgs,
    },
}

/// Parses a TTL. A plain number is in seconds, as with etcdctl.
pub(super) fn ttl(text: &str) -> anyhow::Result<Duration> {
    let seconds = text.parse().map(Duration::from_secs);
    seconds.or_else(|_no_number| duration(text)).map_err(anyhow::Error::msg)
}

pub(super) fn run(command: &LeaseCommand) -> Result<(), CommandFailure> {
    match command {
        LeaseCommand::Grant { ttl, target } => {
            let response = query(target, op::KvGrant { ttl_ms: millis(*ttl) })?;
            // The id alone, for `--lease $(macula kv lease grant 60)` in scripts.
            response.print(target, |granted| granted.lease.to_string())
        }
        LeaseCommand::KeepAlive { lease, once, target } => keep_alive(*lease, *once, target),
        LeaseCommand::Revoke { lease, target } => query(target, op::KvRevoke { lease: *lease })?
            .print(target, |done| {
                let keys = count(done.deleted, "key", "keys");
                format!("revoked lease {}, and deleted {keys}", done.lease)
            }),
        LeaseCommand::List { target } => {
            let found = all_leases(target)?;
            print_response(target, &found, |found| {
                let columns = ["lease", "ttl_ms", "remaining_ms", "node", "keys"];
                let verdict = count(list(found, "leases").len(), "lease", "leases");
                report(&verdict, "", &table(&columns, list(found, "leases")))
            })?;
            if found.get("complete") != Some(&Value::Bool(true)) {
                print_stderr(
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
fn all_leases(target: &TargetArgs) -> Result<Value, CommandFailure> {
    let mut leases = Vec::new();
    let mut after = None;
    loop {
        let request = AdminRequest::from(op::KvLeases { after, max: Some(PAGE_MAX) });
        let mut page = send_optional(target, request, &["after", "max"])?;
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
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Renews a lease after each third of its TTL. If the node does not respond or has no majority,
/// retries until the lease must have expired.
fn keep_alive(lease: u64, once: bool, target: &TargetArgs) -> Result<(), CommandFailure> {
    let socket = socket(target)?;
    let mut ends_at = None;
    loop {
        let sent_at = TokioClock.now();
        let response = match AdminRequest::from(op::KvKeepAlive { lease }).send(&socket) {
            Ok(response) => Response::<GrantedLease>::new(response)?,
            Err(admin::Error::Wrong(reason)) => {
                return Err(CommandFailure::Runtime(anyhow::anyhow!(reason)));
            }
            Err(error) if once || ends_at.is_none_or(|at| TokioClock.now() >= at) => {
                return Err(request_failure(target, error));
            }
            Err(_transient) => {
                std::thread::sleep(RETRY_DELAY);
                continue;
            }
        };

        let ttl = Duration::from_millis(response.ttl_ms);
        response
            .print(target, |alive| format!("lease {} is alive for {}", alive.lease, span(ttl)))?;
        if once {
            return Ok(());
        }

        ends_at = Some(sent_at + ttl);
        std::thread::sleep(ttl / 3);
    }
}
