//! `macula doctor`: checks of a node, with advice for each problem.

mod disk;
mod entities;
mod exposure;
mod failures;
mod mesh;
mod system;

use std::path::{Path, PathBuf};
use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::escape;
use macula_core::identity::Certificate;
use macula_workload::Config;
use macula_workload::admin::op::node::NodeStatus;
use macula_workload::admin::{AdminRequest, op};
use macula_workload::identity::{NODE_CERTIFICATE, REALM_CERTIFICATES};
use serde_json::{Value, json};

use super::client::{list, read};
use super::report::count;
use super::voters::is_voter_loss;
use super::{
    AnsiStyle, Color, CommandFailure, home, load, positive_duration, print, print_json,
    print_styled,
};

#[derive(Debug, clap::Args)]
pub(super) struct DoctorArgs {
    /// Configuration of the node, or its folder [default: the default node, which `macula run` starts].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Set one key, over file and environment.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    sets: Vec<String>,
    /// Time limit for the seeds, if the node is not running.
    #[arg(long = "timeout", alias = "within", value_name = "DURATION", default_value = "5s", value_parser = positive_duration)]
    within: Duration,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// Problem that a check has found.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Finding {
    /// True if the problem keeps the node from working.
    is_error: bool,
    /// Description of the problem.
    found: String,
    /// Advice for the user.
    advice: String,
}

impl Finding {
    fn error(found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { is_error: true, found: found.into(), advice: advice.into() }
    }

    fn warning(found: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { is_error: false, ..Self::error(found, advice) }
    }
}

/// Input of the checks.
struct CheckContext {
    config: Config,
    /// The folder of the node's identity.
    folder: Option<PathBuf>,
    /// Status that the node reports, if it is running.
    status: Option<NodeStatus>,
    /// Latest events of the node, if it is running.
    events: Vec<Value>,
    within: Duration,
}

impl CheckContext {
    fn file(&self, name: &str) -> Option<PathBuf> {
        self.folder.as_ref().map(|folder| folder.join(name))
    }
}

/// Check for one kind of problem.
type Check = fn(&CheckContext) -> Vec<Finding>;

/// Name of the check of the node's NAT.
const NAT: &str = "NAT";

/// The checks, in the order in which they are printed.
const CHECKS: &[(&str, Check)] = &[
    ("certificates", certificates),
    ("key", exposure::secret_files),
    ("admin endpoint", exposure::anonymous_access),
    ("disk", disk::space),
    ("disk sync", disk::sync),
    ("open files", system::open_files),
    ("UDP buffers", system::udp_buffers),
    ("addresses", mesh::addresses),
    ("seeds", mesh::seeds),
    ("mesh", mesh::mesh),
    (NAT, mesh::nat),
    ("clock", mesh::clock),
    ("voters", mesh::voters),
    ("database", entities::database),
    ("entities", entities::hosts),
    ("jobs", entities::queues),
    ("readiness", mesh::readiness),
    ("workload", workload_warnings),
    ("limits", other_warnings),
    ("failures", failures::failures),
];

/// Checks that only read the reports of a running node. For a stopped one, they find nothing, which is no success.
const NEED_NODE: &[&str] =
    &[NAT, "clock", "voters", "entities", "jobs", "readiness", "workload", "limits", "failures"];

pub(super) fn run(args: &DoctorArgs) -> Result<(), CommandFailure> {
    let path = home::configuration(args.config.as_deref())?;
    // A wrong configuration is reported with all its errors, as in other commands.
    let config = load(Some(&path), &args.sets)?;

    let socket = config.admin_socket();
    let send = |request: AdminRequest| request.send(socket.as_ref()?).ok();
    let status = send(op::Status {}.into()).as_ref().map(read).transpose()?;
    let events = if status.is_some() { send(op::RecentEvents {}.into()) } else { None };
    let events = events.map(|events| list(&events, "events").to_vec()).unwrap_or_default();
    let folder = config.tls.directory.clone();
    let context = CheckContext { config, folder, status, events, within: args.within };

    let style = AnsiStyle::new(Color::Auto);
    let checked = CHECKS.iter().map(|(name, check)| (*name, check(&context)));
    let checked: Vec<(&str, Vec<Finding>)> = checked.collect();
    let findings =
        checked.iter().flat_map(|(name, found)| found.iter().map(move |finding| (name, finding)));
    let errors = findings.clone().filter(|(_, finding)| finding.is_error).count();

    if args.json {
        let findings: Value = findings.map(|(check, Finding { is_error, found, advice })| {
            json!({ "check": check, "is_error": is_error, "found": found, "advice": advice })
        }).collect();
        let nat = context.status.as_ref().map(|status| &status.nat).filter(|nat| !nat.is_empty());
        print_json(&json!({ "runs": context.status.is_some(), "nat": nat, "findings": findings }))?;
    } else {
        let problems = count(errors, "problem", "problems");
        let warnings = count(findings.count() - errors, "warning", "warnings");
        let state = if context.status.is_some() { "" } else { ". The node is not running" };
        print(&format!("{problems}, {warnings}{state}"))?;
        for (name, found) in &checked {
            match mesh::kind_of_nat(&context) {
                Some(kind) if *name == NAT => {
                    print_findings(style, &format!("{name} ({kind})"), found)?;
                }
                _ if context.status.is_none() && NEED_NODE.contains(name) => {
                    print_styled(&format!("{} {name}", style.dim("skipped")))?;
                }
                _ => print_findings(style, name, found)?,
            }
        }
    }

    match errors {
        0 => Ok(()),
        1 => Err(anyhow::anyhow!("found one problem").into()),
        _ => Err(anyhow::anyhow!("found {errors} problems").into()),
    }
}

fn print_findings(style: AnsiStyle, name: &str, found: &[Finding]) -> anyhow::Result<()> {
    if found.is_empty() {
        return print_styled(&format!("{} {name}", style.green("ok     ")));
    }
    found.iter().try_for_each(|finding| {
        let level = if finding.is_error { style.red("wrong  ") } else { style.yellow("warning") };
        let found = escape::line(&finding.found);
        let advice = escape::line(&finding.advice);
        print_styled(&format!("{level} {name}: {found}\n        {}", style.dim(&advice)))
    })
}

/// Returns the warnings about the actors of the program.
fn workload_warnings(context: &CheckContext) -> Vec<Finding> {
    let warnings = context.status.iter().flat_map(|status| &status.warnings);
    let own = warnings.filter(|warning| warning.subsystem == "workload");
    own.map(|warning| Finding { is_error: false, ..mesh::reported(warning) }).collect()
}

/// Returns the warnings of a running node, unless another check reports them. The node may have other settings and
/// another clock than this command, so that check may find nothing.
fn other_warnings(context: &CheckContext) -> Vec<Finding> {
    let warnings = context.status.iter().flat_map(|status| &status.warnings).filter(|warning| {
        let check: Check = match warning.kind.as_str() {
            "certificate_expiring" => certificates,
            "disk_low" => disk::space,
            "clock_skew" => mesh::clock,
            "members_unreachable" => mesh::nat,
            _ if matches!(warning.subsystem.as_str(), "jobs" | "workload") => return false,
            _ if mesh::explains_isolation(warning) => mesh::mesh,
            _ if is_voter_loss(warning) => mesh::voters,
            _ => return true,
        };
        check(context).is_empty()
    });
    warnings.map(|warning| Finding { is_error: false, ..mesh::reported(warning) }).collect()
}

/// Minimum remaining validity of a certificate without a warning.
const VALID_MIN: Duration = Duration::from_secs(30 * 24 * 3_600);

/// Checks that the certificates of the node and its realm exist, and do not expire soon.
fn certificates(context: &CheckContext) -> Vec<Finding> {
    let now = TokioClock.since_epoch();
    let mut findings = Vec::new();
    for name in [NODE_CERTIFICATE, REALM_CERTIFICATES] {
        let Some(path) = context.file(name) else { continue };
        let text = macula_core::text::read_pem(&path).map_err(anyhow::Error::from);
        let certificates = match text.and_then(|text| Ok(Certificate::read_pem_bundle(&text)?)) {
            Ok(certificates) => certificates,
            Err(error) => {
                let advice = "restore the file from a backup, or enrol the node again: `macula init DIR --enrol TOKEN`";
                findings.push(Finding::error(format!("{}: {error}", path.display()), advice));
                continue;
            }
        };

        // A certificate that renews itself may have a lifetime of less than that minimum.
        let awaits_renewal = |one: &&Certificate| one.renewal_time().is_some_and(|time| time > now);
        let unattended = certificates.iter().filter(|one| !awaits_renewal(one));
        for fields in unattended.filter_map(|certificate| certificate.parse().ok()) {
            let until = fields.validity.not_after;
            if until > now.saturating_add(VALID_MIN) {
                continue;
            }

            let advice = match name {
                NODE_CERTIFICATE => {
                    "renew the certificate: `macula identity rotate --dir DIR --authority REALM_DIR`"
                }
                _ => {
                    "nodes still trust an expired authority; for other tools, renew it, and replace it in realm.pem on all nodes"
                }
            };
            let days = until.saturating_sub(now).as_secs() / 86_400;
            let file = path.display();
            findings.push(match until < now {
                true => Finding::error(format!("{file} has expired"), advice),
                false => Finding::warning(format!("{file} expires in {days} days"), advice),
            });
        }
    }
    findings
}

/// Returns the nearest ancestor of a path that exists.
fn existing(path: &Path) -> Option<&Path> {
    path.ancestors().find(|folder| folder.exists())
}
