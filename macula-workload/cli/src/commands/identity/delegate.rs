//! `macula identity delegate`: makes a node an issuer.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use macula_core::escape;
use macula_core::identity::file::{read_public, write_public};
use macula_core::identity::{Authority, IssuerScope};
use macula_workload::identity::{ISSUER_CERTIFICATE, REALM_CERTIFICATES};

use crate::commands::init::name;
use crate::commands::passphrase::PassphraseArgs;
use crate::commands::realm::{self, ISSUER_DAYS, issued};
use crate::commands::report::listing;
use crate::commands::{print, print_json, print_stderr};

#[derive(Debug, clap::Args)]
pub(in crate::commands) struct DelegateArgs {
    /// Folder of the node, or one with a copy of its node.pem. The command needs no key of the node.
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// Folder of the realm's key [default: the folder of the node].
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
    #[command(flatten)]
    passphrase: PassphraseArgs,
    /// Role that the issuer may give to other nodes. Repeat the option for several roles [default: all roles].
    #[arg(long = "role", value_name = "ROLE", value_parser = name)]
    roles: Vec<String>,
    /// Validity of the issuer's certificate, in days.
    #[arg(long, default_value_t = ISSUER_DAYS, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &DelegateArgs) -> anyhow::Result<()> {
    let realm_folder = args.authority.as_deref().unwrap_or(&args.dir);
    let authority = realm::authority(realm_folder, &args.passphrase).context(
        "cannot make an issuer without the realm's key: name its folder with --authority",
    )?;

    let subject = realm::verified_subject(&args.dir, &authority, realm_folder)?;
    let scope = IssuerScope {
        node: subject.node,
        own_roles: subject.roles.into_iter().collect(),
        roles: (!args.roles.is_empty()).then(|| args.roles.iter().cloned().collect()),
    };
    let path = args.dir.join(ISSUER_CERTIFICATE);
    check_not_narrower(&path, &scope)?;

    let certificate = authority.delegate(&scope, realm::days(args.days))?;
    let fields = certificate.parse()?;
    issued::issue(realm_folder, &fields)?;
    let has_new_realm_file = allow_issuers(&authority, realm_folder)?;
    write_public(&path, certificate.to_pem().as_bytes())?;

    let not_after = realm::date(fields.validity.not_after);
    if args.json {
        let node = scope.node.to_string();
        print_json(
            &serde_json::json!({ "node": node, "roles": scope.roles, "not_after": not_after, "file": path }),
        )?;
    } else {
        let roles = if args.roles.is_empty() { "all".to_owned() } else { args.roles.join(", ") };
        let details =
            [("roles", roles), ("not after", not_after), ("file", path.display().to_string())];
        print(&listing(&format!("node {} is an issuer", scope.node.short()), &details))?;
    }

    print_stderr(&format!(
        "a running node loads {ISSUER_CERTIFICATE} from its folder within seconds"
    ));
    if has_new_realm_file {
        let file = realm_folder.join(REALM_CERTIFICATES);
        print_stderr(&escape::line(&format!(
            "copy {} to each node that runs a release before 0.5.0, or that node will refuse the nodes of issuers",
            file.display()
        )));
    }
    Ok(())
}

/// Fails if the node is an issuer of further roles. Its revocations of nodes with these roles would end.
fn check_not_narrower(path: &Path, scope: &IssuerScope) -> anyhow::Result<()> {
    let present =
        realm::certificate_in(path).ok().and_then(|(present, _fields)| present.issuer_scope());
    ensure!(
        present.is_none_or(|present| present.node != scope.node || scope.covers(&present)),
        "nothing changed: this issuer may give further roles already, and a new certificate cannot take them away. Make another node the issuer, and delete {}",
        path.display()
    );
    Ok(())
}

/// Adds a certificate of the realm that allows issuers, if the present ones allow none. Returns true if it did.
fn allow_issuers(authority: &Authority, realm_folder: &Path) -> anyhow::Result<bool> {
    let path = realm_folder.join(REALM_CERTIFICATES);
    let key = authority.key().node_id();
    let present = realm::certificates_in(&path)?;
    if present.iter().any(|one| one.allows_issuers() && one.is_signed_by(key)) {
        return Ok(false);
    }

    // The present certificate stays first, since commands of earlier releases compare that one.
    let text = read_public(&path)?;
    let further = authority.certificate_allowing_issuers()?.to_pem();
    write_public(&path, format!("{}\n{further}", text.trim_end()).as_bytes())?;
    Ok(true)
}
