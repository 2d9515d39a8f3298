//! `macula identity`: certificates of nodes, and the key of their realm.

mod delegate;
mod invite;
mod list;
mod move_authority;
mod realm_list;
mod revoke;
mod voter_checks;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use macula_core::escape;
use macula_core::identity::file::{read_key, replace_key, write_key, write_public};
use macula_core::identity::{Keypair, NodeSubject, X509Fields};
use macula_workload::admin::nodes;
use macula_workload::admin::op::fields::NodeReference;
use macula_workload::identity::{NODE_CERTIFICATE, NODE_KEY, REALM_CERTIFICATES};
use serde::Serialize;
use serde_json::Value;

use super::client::TargetArgs;
use super::init::name;
use super::passphrase::PassphraseArgs;
use super::realm::{self, issued, names};
use super::report::{details, field, node_name, report};
use super::{CommandFailure, escaped, print, print_json, print_stderr};

/// Fields of a [`CertificateReport`], in the order in which they are printed.
const REPORT_FIELDS: [&str; 9] =
    ["node", "node_name", "realm", "roles", "not_before", "not_after", "serial", "issuer", "pin"];

/// Maximum number of old keys in a folder.
const OLD_KEYS_MAX: u32 = 1_000;

#[derive(Debug, clap::Subcommand)]
pub(super) enum IdentityCommand {
    /// Show the id of a node, its roles, and the validity of its certificate.
    #[command(after_help = "Example:\n  macula identity show --dir mesh/one")]
    Show(ShowArgs),
    /// Print a token with which a new node enrols.
    ///
    /// The token fixes the name and the roles of the node, and has the addresses and the key of the realm. Run the command on an
    /// issuer, or on a node with the role `operator`.
    #[command(
        after_help = "Examples:\n  macula identity invite site7 --role device\n  macula identity invite worker --count 100 --valid-for 30d --address mesh.example.org:7400"
    )]
    Invite(invite::InviteArgs),
    /// List the nodes that have a certificate, and the open invitations.
    #[command(
        after_help = "Examples:\n  macula identity list --config mesh/one\n  macula identity list site7 --authority /media/usb/realm"
    )]
    List(list::ListArgs),
    /// Make a node an issuer, which enrols other nodes, and renews and revokes their certificates.
    ///
    /// The command writes issuer.pem, the certificate of an intermediate authority for the node's own key. The realm's key can
    /// then stay off-line. Repeat the command to extend the certificate, or to allow further roles.
    #[command(
        after_help = "Examples:\n  macula identity delegate --dir mesh/two --authority mesh/one\n  macula identity delegate --dir mesh/two --authority mesh/one --role device"
    )]
    Delegate(delegate::DelegateArgs),
    /// Issue a new certificate for the node of a folder, with the realm's key.
    ///
    /// The folder needs only node.pem and realm.pem, so the key of the node can stay on its machine.
    ///
    /// A running node loads a new certificate within three seconds. A new key means a new node id, and a node loads it
    /// only at a restart.
    #[command(
        after_help = "Examples:\n  macula identity rotate --dir mesh/one\n  macula identity rotate --dir mesh/two --authority mesh/one --role operator"
    )]
    Rotate(RotateArgs),
    /// Revoke all certificates of a node, also while it is off.
    ///
    /// The revocation reaches all other nodes by itself. Run the command on an issuer, on a node with the role `operator`, or
    /// with the realm's key. Only that key revokes an issuer, and with it all nodes that have their certificates from it.
    #[command(
        after_help = "Examples:\n  macula identity revoke site7\n  macula identity revoke two --dir mesh/one --authority /media/usb/realm"
    )]
    Revoke(revoke::RevokeArgs),
    /// Print the revocation lists of a running node in PEM, for other tools and for nodes of earlier releases.
    #[command(after_help = "Example:\n  macula identity crl --config mesh/one > revoked.pem")]
    Crl(TargetArgs),
    /// Move the realm's key out of the folder of a node, and encrypt it on request.
    ///
    /// The owner of the key can create nodes with any role, so it does not belong on a machine that others can
    /// reach. The node itself does not need it.
    #[command(
        after_help = "Example:\n  macula identity move-authority --dir mesh/one --authority /media/usb/realm --passphrase"
    )]
    MoveAuthority(move_authority::MoveArgs),
}

#[derive(Debug, clap::Args)]
pub(super) struct ShowArgs {
    /// Folder of the node.
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
pub(super) struct RotateArgs {
    /// Folder of the node.
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Folder of the realm's key [default: the folder of the node].
    #[arg(long, value_name = "DIR", visible_alias = "realm-dir")]
    authority: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    /// Validity of the new certificate, in days.
    #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    /// Further role of the node. Repeat the option for several roles. The node keeps the roles that it has.
    #[arg(long = "role", value_name = "ROLE", value_parser = name)]
    roles: Vec<String>,
    /// Name of the node in its certificate, for access rules [default: the name that the certificate has].
    #[arg(long, value_name = "NAME", value_parser = invite::certified_name)]
    name: Option<String>,
    /// Create a new key too. The old one is renamed to node.key.old-1, and so on.
    #[arg(long)]
    new_key: bool,
    /// Create the new key even if the node has the files of a voter, which it cannot use afterwards.
    #[arg(long, requires = "new_key")]
    force: bool,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// Advice after a change of a node's key.
const VOTER_ADVICE: &str = "the files of a voter belong to its old key: if the node has any, `macula status` shows the next \
    step after its restart";

/// Report on a node's certificate.
#[derive(Debug, Serialize)]
struct CertificateReport {
    node: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    node_name: Option<String>,
    pin: String,
    serial: String,
    not_before: String,
    not_after: String,
    issuer: String,
    roles: Vec<String>,
    realm: Option<String>,
}

pub(super) fn run(command: &IdentityCommand) -> Result<(), CommandFailure> {
    match command {
        IdentityCommand::Show(args) => print_identity(&args.dir, args.json)?,
        IdentityCommand::Invite(args) => invite::run(args)?,
        IdentityCommand::List(args) => list::run(args)?,
        IdentityCommand::Crl(target) => list::print_lists(target)?,
        IdentityCommand::Delegate(args) => delegate::run(args)?,
        IdentityCommand::Rotate(args) => rotate(args)?,
        IdentityCommand::MoveAuthority(args) => move_authority::run(args)?,
        IdentityCommand::Revoke(args) => {
            revoke::run(args).map_err(|error| match error.is::<nodes::NodeResolveError>() {
                true => CommandFailure::Usage(error),
                false => CommandFailure::Runtime(error),
            })?;
        }
    }
    Ok(())
}

/// Returns the names of the members that run an earlier release, or `None` if there are none.
fn outdated_names(outdated: &[NodeReference]) -> Option<String> {
    let names: Vec<String> =
        outdated.iter().map(|node| node_name(&node.node, node.node_name.as_deref())).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

/// Prints the identity of the node in a folder.
fn print_identity(folder: &Path, json: bool) -> anyhow::Result<()> {
    let (certificate, fields) = realm::certificate(folder)?;
    let realm = folder.join(REALM_CERTIFICATES);
    let has_realm = realm.symlink_metadata().is_ok();
    let realm = has_realm.then(|| realm::certificate_in(&realm)).transpose()?;
    let summary = CertificateReport {
        node: fields.node_id.to_string(),
        node_name: certificate.node_name(),
        pin: certificate.spki_sha256()?.to_string(),
        serial: issued::hex(&fields.serial),
        not_before: realm::date(fields.validity.not_before),
        not_after: realm::date(fields.validity.not_after),
        issuer: fields.issuer,
        roles: fields.roles,
        realm: realm.map(|(_, fields)| fields.common_name),
    };

    if json {
        return print_json(&summary);
    }

    // The name of a realm may come from another machine.
    let summary = escaped(&serde_json::to_value(&summary)?);
    let validity = match fields.validity.not_after < realm::now() {
        true => "EXPIRED at",
        false => "valid until",
    };
    let of_realm = match summary.get("realm") {
        Some(Value::String(realm)) => format!(" of the realm {realm}"),
        _ => String::new(),
    };
    let short = fields.node_id.short();
    let verdict = format!("node {short}{of_realm}, {validity} {}", field(&summary, "not_after"));
    print(&report(&verdict, &details(&summary, &REPORT_FIELDS), ""))
}

fn rotate(args: &RotateArgs) -> anyhow::Result<()> {
    let folder = &args.dir;
    let realm_folder = args.authority.as_deref().unwrap_or(folder);
    let authority = realm::authority(realm_folder, &args.passphrase).context(
        "cannot issue a certificate without the realm's key: name its folder with --authority",
    )?;

    // The operator may have only the certificate of a node in the field.
    let key_path = folder.join(NODE_KEY);
    let has_key = args.new_key || key_path.symlink_metadata().is_ok();
    ensure!(
        !has_key
            || realm::certificates_in(&folder.join(REALM_CERTIFICATES))?
                .contains(authority.certificate()),
        "nothing changed: the node in {} does not trust the realm `{}`",
        folder.display(),
        authority.realm()
    );

    let old_key = has_key.then(|| read_key(&key_path)).transpose()?;
    let (old_certificate, X509Fields { validity, serial, .. }) = realm::certificate(folder)?;
    let old_subject = match &old_key {
        Some(key) => NodeSubject { node: key.node_id(), ..NodeSubject::of(&old_certificate)? },
        None => realm::verified_subject(folder, &authority, realm_folder)?,
    };
    let old_id = old_subject.node;
    if args.new_key && !args.force {
        voter_checks::check_new_key(folder, old_id)?;
    }

    let new_key = args.new_key.then(Keypair::generate).transpose()?;
    let node = new_key.as_ref().map_or(old_id, Keypair::node_id);
    let subject = rotated_subject(args, NodeSubject { node, ..old_subject });
    let certificate = authority.issue_for(&subject, realm::days(args.days))?;
    issued::issue(realm_folder, &certificate.parse()?)?;
    let named = names::NamedNode { name: subject.name, roles: subject.roles };
    names::record(realm_folder, node, named, Some(old_id))?;

    let certificate = certificate.to_pem();
    let until = realm::date(validity.not_after);
    let old =
        format!("the old certificate, serial {}, is valid until {until}", issued::hex(&serial));
    let advice = match (&new_key, &old_key) {
        (_, None) => format!(
            "copy {NODE_CERTIFICATE} back to the node, which loads it within seconds; {old}"
        ),
        (None, Some(_)) => format!("a running node loads the certificate within seconds; {old}"),
        (Some(key), Some(old_key)) => {
            let backup = back_up_key(folder, old_key)?;
            replace_key(&key_path, key)?;
            let backup = escape::line(&backup.to_string_lossy()).into_owned();
            let realm = escape::shell_path(realm_folder);
            format!(
                "the old key is saved as {backup}; restart a running node to load the new key\n{VOTER_ADVICE}\n{old}; once the node runs with its new key, revoke the old certificate with `macula identity revoke --dir {realm} --node {old_id}`\nin the [peers] of other nodes, replace {old_id} by {node}"
            )
        }
    };

    let written = write_public(&folder.join(NODE_CERTIFICATE), certificate.as_bytes());
    if let Err(error) = written {
        // The new key is useless without its certificate, so the old key is restored.
        if let (Some(_), Some(old_key)) = (&new_key, &old_key) {
            replace_key(&key_path, old_key)?;
        }
        return Err(error.into());
    }

    print_identity(folder, args.json)?;
    print_stderr(&advice);
    if !args.new_key
        && old_certificate
            .node_name()
            .is_some_and(|old| args.name.as_ref().is_some_and(|new| *new != old))
    {
        print_stderr(
            "an issuer would renew the old certificate with its name: to take that name away, add --new-key and revoke the old id",
        );
    }
    Ok(())
}

/// Applies the name and the further roles of the arguments.
fn rotated_subject(args: &RotateArgs, mut subject: NodeSubject) -> NodeSubject {
    for role in &args.roles {
        if !subject.roles.contains(role) {
            subject.roles.push(role.clone());
        }
    }
    NodeSubject { name: args.name.clone().or(subject.name), ..subject }
}

/// Saves an old key under the first free name.
fn back_up_key(folder: &Path, key: &Keypair) -> anyhow::Result<PathBuf> {
    let names = (1..=OLD_KEYS_MAX).map(|number| folder.join(format!("{NODE_KEY}.old-{number}")));
    let free = names.into_iter().find(|path| path.symlink_metadata().is_err());
    let Some(path) = free else {
        bail!(
            "nothing changed: too many old keys ({OLD_KEYS_MAX}) in {}: delete some of them",
            folder.display()
        );
    };
    write_key(&path, key).context("nothing changed: cannot save the old key")?;
    Ok(path)
}
