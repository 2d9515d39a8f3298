//! `macula init`: the folder of a node, in a new realm or in an existing one.

mod enrol;
mod serve_only;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use anyhow::bail;
use macula_core::escape;
use macula_core::identity::file::{
    FileError, create_private_folder, read_public, write_private, write_public, write_secret,
};
use macula_core::identity::{
    Authority, Certificate, InvalidRealm, IssuerScope, Keypair, NodeSubject, check_name,
    check_node_name, is_encrypted,
};
use macula_core::network::{OPERATOR, VOTER};
use macula_core::path::{ChildId, InvalidId};
use macula_workload::bootstrap::Seed;
use macula_workload::config::{InitialConfig, listened};
use macula_workload::identity::{
    ISSUER_CERTIFICATE, NODE_CERTIFICATE, NODE_KEY, REALM_CERTIFICATES, REALM_KEY, REVOKED,
};
use macula_workload::{Config, NodeId};
use zeroize::Zeroizing;

use self::serve_only::ServeOnly;
use super::passphrase::PassphraseArgs;
use super::realm::{self, CONFIGURATION, ISSUER_DAYS, issued, names};
use super::report::listing;
use super::{CommandFailure, print, print_json, print_stderr};

/// Minimum validity of a realm's own certificate, in days.
const REALM_DAYS: u32 = 3_650;

/// Range of the default port of a node. Operating systems assign none of these ports to outgoing
/// sockets.
const PORTS: std::ops::Range<u16> = 10_000..30_000;

/// Folder names that are too common for the name of a node.
const GENERIC_NAMES: [&str; 2] = ["macula", "node"];

/// Default validity of a node's certificate, in days.
const DAYS: u32 = 365;

/// Table of the configuration of a realm's first node.
const FOUNDER: &str = "\n[consensus]\n# The node is a voter. It founds the Raft cluster, unless a node of its mesh knows of one.\nrole = \"founder\"\n";

/// Table of the configuration of a further voter.
const JOINING_VOTER: &str = "\n[consensus]\n# The node is a voter, and joins the Raft cluster at its first start.\nrole = \"voter\"\njoin = true\n";

#[derive(Debug, clap::Args)]
pub(super) struct InitArgs {
    /// Folder to create. Existing files are not overwritten.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    /// Name of the new realm [default: macula-xxxxxxxx, by its key].
    #[arg(long, value_name = "NAME", conflicts_with = "join", value_parser = name)]
    realm: Option<String>,
    /// Name of the node in commands and logs [default: the name of the folder].
    #[arg(long, value_name = "NAME", value_parser = node_name)]
    name: Option<String>,
    /// Join a running realm with a token of `macula identity invite`, or with - for a token on standard input.
    ///
    /// The node's key is made here and stays here. If the command fails, repeat it: the same key does not use the token twice.
    /// In the folder of a node whose certificate has expired, the command gets a new one for the same key.
    #[arg(
        long, value_name = "TOKEN", alias = "enroll",
        conflicts_with_all = ["realm", "name", "join", "authority", "passphrase", "days", "roles", "serve_only"]
    )]
    enrol: Option<String>,
    /// Join the realm of the node in this folder, instead of creating a new one.
    ///
    /// The folder, or that of --authority, has the realm's key. The new node joins the mesh through the node of this
    /// folder, whose address becomes a seed.
    #[arg(long, value_name = "DIR")]
    join: Option<PathBuf>,
    /// Folder of the realm's key, if no node is to have it. The key of a new realm is created there.
    ///
    /// The owner of the key can create nodes with any role. Keep the folder off-line, for example on a
    /// removable disk. Without this option and without a passphrase, the first node is also an issuer: it enrols other
    /// nodes, and renews their certificates.
    #[arg(long, value_name = "DIR")]
    authority: Option<PathBuf>,
    /// Encrypt the key of the new realm with a passphrase. --passphrase-file and its variable do so too.
    #[arg(long, conflicts_with = "join")]
    passphrase: bool,
    #[command(flatten)]
    secret: PassphraseArgs,
    /// Make the node a voter of the key-value store and of elections.
    ///
    /// The node joins the other voters when it first starts. An odd number of voters is best: three tolerate the loss of
    /// one, and two of none. The first node of a realm is always a voter.
    #[arg(long)]
    voter: bool,
    /// Address to listen on [default: a free port of the loopback address, which stays the same; with --enrol, of all
    /// addresses if the token leads to another machine]. With port 0
    /// the node uses another free port at each start, and cannot be a seed.
    #[arg(long, value_name = "ADDR", value_parser = listened)]
    listen: Option<SocketAddr>,
    /// Validity of the node's certificate, in days.
    #[arg(long, default_value_t = DAYS, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
    /// Role of the node in its certificate. Repeat the option for several roles.
    ///
    /// The first node of a realm also has the role `operator`, and a node with --voter the role `voter`. Only
    /// voters and nodes with the role `operator` may change the voters, and the elections of other nodes.
    #[arg(long = "role", value_name = "ROLE", value_parser = name)]
    roles: Vec<String>,
    /// Let the node serve the names below one prefix, such as `tool.acme.**`, and nothing else.
    ///
    /// The node gets roles and access rules for that. Add the printed rules to your other nodes, because each node
    /// enforces only its own.
    #[arg(long, value_name = "PATTERN", requires = "join", conflicts_with_all = ["voter", "roles"])]
    serve_only: Option<ServeOnly>,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

/// Content of a new node's folder, before anything is written.
struct NodeFolderPlan {
    authority: Authority,
    /// Text of the realm's key, if the realm is new.
    realm_key: Option<Zeroizing<String>>,
    revoked: Option<String>,
    key: Keypair,
    certificate: Certificate,
    /// Certificate that makes the node an issuer.
    issuer: Option<Certificate>,
    /// Name of the node.
    name: String,
    configuration: String,
    listen: SocketAddr,
    /// Seeds of the mesh.
    seeds: Vec<SocketAddr>,
}

/// Existing node, with the addresses at which it can be dialled.
struct ExistingNode {
    node: NodeId,
    name: String,
    addresses: Vec<SocketAddr>,
}

/// Result of the command.
struct CreatedNode<'a> {
    node: NodeId,
    name: &'a str,
    realm: &'a str,
    files: Vec<PathBuf>,
}

impl CreatedNode<'_> {
    fn print(&self, args: &InitArgs) -> anyhow::Result<()> {
        let Self { node, name, realm, files } = self;
        if args.json {
            return print_json(&serde_json::json!({
                "node": node.to_string(),
                "realm": realm,
                "directory": args.directory,
                "files": files,
            }));
        }

        let mut details = vec![("node", node.to_string()), ("realm", (*realm).to_owned())];
        details.extend(files.iter().map(|file| ("file", file.display().to_string())));
        let verdict = format!("created the node {name} in {}", args.directory.display());
        print(&listing(&verdict, &details))
    }
}

pub(super) fn run(args: &InitArgs) -> Result<(), CommandFailure> {
    if let Some(token) = &args.enrol {
        return enrol::run(args, token);
    }

    let plan = plan(args)?;
    let authority = args.authority.as_ref().or(args.join.as_ref()).unwrap_or(&args.directory);
    let files = write(&args.directory, &plan, authority)?;
    let realm = plan.authority.realm();
    CreatedNode { node: plan.key.node_id(), name: &plan.name, realm, files }.print(args)?;

    if let Some(other) = &args.join {
        print_join_advice(&plan, &args.directory, other);
    }
    if let Some(folder) = &args.authority
        && plan.realm_key.is_some()
    {
        let folder = folder.display();
        let hint = format!(
            "the realm's key is in {folder}: keep it off-line, and name it with --authority in `macula init --join` and `macula identity`. For nodes that enrol and renew by themselves, make an issuer with `macula identity delegate`"
        );
        print_stderr(&escape::line(&hint));
    }
    if let Some(serve_only) = &args.serve_only {
        print_stderr(serve_only.advice().trim_end());
    }
    print_start_advice(&args.directory);
    Ok(())
}

fn print_start_advice(folder: &Path) {
    let folder = escape::shell_path(folder);
    let mut hint = format!("start the node with: macula run {folder}");
    if Path::new("Cargo.toml").exists() {
        hint.push_str(&format!(", or with a program of `macula new`: cargo run -- {folder}"));
    }
    print_stderr(&escape::line(&hint));
}

/// Tells the user how the new node in `folder` reaches the node in the folder `joined`.
fn print_join_advice(plan: &NodeFolderPlan, folder: &Path, joined: &Path) {
    let configuration = folder.join(CONFIGURATION).display().to_string();
    let other = joined.join(CONFIGURATION).display().to_string();

    let hint = match plan.seeds.first() {
        None => format!(
            "the node has no seeds and cannot join by itself: {other} has no address with a fixed port. Set transport.listen there, and mesh.seeds in {configuration}"
        ),
        Some(seed) if seed.ip().is_loopback() => format!(
            "the node joins through {seed}, which only this machine can reach. To run the node on another machine, set transport.listen and mesh.seeds in {configuration}"
        ),
        Some(seed) => format!(
            "the node joins through {seed}. Add more seeds to mesh.seeds in {configuration}, so that the node can join when that one is down"
        ),
    };
    print_stderr(&escape::line(&hint));

    let has_remote_seed = plan.seeds.iter().any(|seed| !seed.ip().is_loopback());
    if plan.listen.ip().is_loopback() && has_remote_seed {
        print_stderr(&escape::line(&format!(
            "the node listens on {}, which only this machine can reach: set transport.listen in {configuration}",
            plan.listen
        )));
    }
}

/// Creates the folder of the first node of a new realm. Without a name, the node is called after its folder.
///
/// # Errors
///
/// If the folder cannot be created, or has some of the files. Nothing was changed.
pub(super) fn create_founder(folder: &Path, name: Option<&str>) -> anyhow::Result<()> {
    let args = InitArgs {
        directory: folder.to_owned(),
        realm: None,
        name: name.map(str::to_owned),
        enrol: None,
        join: None,
        authority: None,
        passphrase: false,
        secret: PassphraseArgs::default(),
        voter: false,
        listen: None,
        days: DAYS,
        roles: Vec::new(),
        serve_only: None,
        json: false,
    };
    write(folder, &plan(&args)?, folder).map(drop)
}

fn plan(args: &InitArgs) -> anyhow::Result<NodeFolderPlan> {
    let mut folders = [&args.directory].into_iter().chain(&args.join).chain(&args.authority);
    if let Some(folder) = folders.find(|folder| folder.to_str().is_none()) {
        bail!(
            "nothing was created: the path {} is not valid UTF-8: choose another one",
            folder.display()
        );
    }

    let of_node = [NODE_KEY, NODE_CERTIFICATE, ISSUER_CERTIFICATE, CONFIGURATION];
    let mut existing =
        realm::present(&args.directory, &[&of_node[..], &realm::AUTHORITY_FILES].concat());
    if let (None, Some(folder)) = (&args.join, &args.authority) {
        existing.extend(realm::present(folder, &realm::AUTHORITY_FILES));
    }
    realm::ensure_none(&existing)?;

    let (authority, peer, revoked) = match &args.join {
        None => {
            let valid = realm::days(args.days.max(REALM_DAYS));
            let key = Keypair::generate()?;
            let default_name = || format!("macula-{}", short(&key.node_id().to_string()));
            let name = args.realm.clone().unwrap_or_else(default_name);
            (Authority::with_reserved_operations(&name, key, valid)?, None, None)
        }
        Some(other) => {
            let folder = args.authority.as_ref().unwrap_or(other);
            let lists = [folder, other].map(|folder| folder.join(REVOKED));
            let revoked = lists.into_iter().find(|list| list.symlink_metadata().is_ok());
            let revoked = revoked.map(|list| read_public(&list)).transpose()?;
            (realm::authority(folder, &args.secret)?, peer(other)?, revoked)
        }
    };

    let key = Keypair::generate()?;
    let node = key.node_id();
    let listen = args.listen.unwrap_or_else(|| free_address(node, None));

    let joins_voters = args.voter && args.join.is_some();
    if joins_voters && peer.is_none() {
        bail!(
            "--voter needs a seed, and {} has no address with a fixed port: set transport.listen there first",
            args.join.as_deref().unwrap_or(&args.directory).join(CONFIGURATION).display()
        );
    }

    let name = args.name.clone().or_else(|| name_from_folder(&args.directory, peer.as_ref()));
    let name = name.unwrap_or_else(|| format!("node-{}", short(&node.to_string())));
    // A name with a dot is for commands and logs only.
    let certified_name = check_node_name(&name).ok().map(str::to_owned);
    let subject = NodeSubject {
        node,
        name: certified_name,
        roles: roles(args).into_iter().map(str::to_owned).collect(),
    };
    let certificate = authority.issue_for(&subject, realm::days(args.days))?;

    let configuration = configuration(args, node, &name, listen, peer.as_ref());
    let seeds = peer.map(|peer| peer.addresses).unwrap_or_default();
    let realm_key = args.join.is_none().then(|| realm_key(&authority, args)).transpose()?;
    // On a node that has the realm's key in plain text, an issuer exposes nothing further.
    let has_plain_key =
        args.authority.is_none() && realm_key.as_ref().is_some_and(|key| !is_encrypted(key));
    let issuer =
        has_plain_key.then(|| founding_issuer(&authority, &subject, args.days)).transpose()?;
    Ok(NodeFolderPlan {
        authority,
        realm_key,
        revoked,
        key,
        certificate,
        issuer,
        name,
        configuration,
        listen,
        seeds,
    })
}

/// Returns the certificate that makes a realm's first node an issuer of all roles, for at least as long as its own is valid.
fn founding_issuer(
    authority: &Authority,
    subject: &NodeSubject,
    days: u32,
) -> anyhow::Result<Certificate> {
    let scope = IssuerScope {
        node: subject.node,
        own_roles: subject.roles.iter().cloned().collect(),
        roles: None,
    };
    Ok(authority.delegate(&scope, realm::days(days.max(ISSUER_DAYS)))?)
}

/// Returns the roles of the new node: one that its task needs, and those of the arguments.
fn roles(args: &InitArgs) -> Vec<&str> {
    if let Some(serve_only) = &args.serve_only {
        return serve_only.roles();
    }

    let needed = if args.join.is_none() { Some(OPERATOR) } else { args.voter.then_some(VOTER) };
    let others = args.roles.iter().map(String::as_str).filter(|role| Some(*role) != needed);
    needed.into_iter().chain(others).collect()
}

/// Returns the text of a new realm's key, which is encrypted if there is a passphrase.
fn realm_key(authority: &Authority, args: &InitArgs) -> anyhow::Result<Zeroizing<String>> {
    match args.secret.for_new_key(args.passphrase)? {
        None => Ok(authority.key_pem()),
        Some(passphrase) => Ok(authority.key().to_encrypted_pem(&passphrase)?),
    }
}

/// Returns an address with a port that is free now, or port 0 if none is free: by default a loopback address. The search
/// starts at a port derived from the node's id, so that two nodes rarely choose the same one.
fn free_address(node: NodeId, ip: Option<IpAddr>) -> SocketAddr {
    let [first, second, ..] = *node.as_bytes();
    let begin = usize::from(u16::from_be_bytes([first, second])) % PORTS.len();
    let mut ports = PORTS.cycle().skip(begin).take(PORTS.len());

    let loopbacks: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let ip = ip.or_else(|| loopbacks.into_iter().find(|ip| UdpSocket::bind((*ip, 0)).is_ok()));
    let at = |port| SocketAddr::new(ip.unwrap_or(IpAddr::V4(Ipv4Addr::LOCALHOST)), port);
    at(ports.find(|port| UdpSocket::bind(at(*port)).is_ok()).unwrap_or(0))
}

/// Returns the node of another folder, if it listens at a fixed port.
fn peer(folder: &Path) -> anyhow::Result<Option<ExistingNode>> {
    let file = folder.join(CONFIGURATION);
    if !file.exists() || !folder.join(NODE_CERTIFICATE).exists() {
        return Ok(None);
    }

    let config = Config::load(Some(&file), [], &[])?;
    let configured = match config.mesh.advertise.is_empty() {
        true => config.transport.listen,
        false => config.mesh.advertise,
    };
    let fixed = configured.into_iter().filter(|at| at.port() != 0);
    let addresses: Vec<SocketAddr> = fixed.map(dial_address).collect();
    let (_, fields) = realm::certificate(folder)?;
    if addresses.is_empty() {
        return Ok(None);
    }
    Ok(Some(ExistingNode { node: fields.node_id, name: config.node.name, addresses }))
}

/// Returns the address at which this machine can dial a node that listens on `listen`.
fn dial_address(mut listen: SocketAddr) -> SocketAddr {
    if listen.ip().is_unspecified() {
        listen.set_ip(match listen {
            SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
            SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
        });
    }
    listen
}

/// Parses the name of a realm or a role.
pub(super) fn name(text: &str) -> Result<String, InvalidRealm> {
    check_name(text).map(str::to_owned)
}

/// Parses the name of a node.
fn node_name(text: &str) -> Result<String, InvalidId> {
    ChildId::new(text).map(|_id| text.to_owned())
}

/// Returns the folder's name as the name of its node, unless another node may have the same one.
fn name_from_folder(folder: &Path, other: Option<&ExistingNode>) -> Option<String> {
    let name = folder.file_name()?.to_str()?;
    let is_taken = GENERIC_NAMES.contains(&name) || other.is_some_and(|other| other.name == name);
    if is_taken { None } else { node_name(name).ok() }
}

/// Returns the first characters of a node id.
fn short(id: &str) -> String {
    id.chars().take(8).collect()
}

fn configuration(
    args: &InitArgs,
    node: NodeId,
    name: &str,
    listen: SocketAddr,
    peer: Option<&ExistingNode>,
) -> String {
    let mut config = InitialConfig::new(node, name.to_owned(), listen);
    if let Some(ExistingNode { node, addresses, .. }) = peer {
        config.seeds = addresses.iter().copied().map(Seed::Address).collect();
        config.peer = Some((*node, addresses.clone()));
    }

    if args.join.is_none() {
        config.tables.push_str(FOUNDER);
    } else if args.voter {
        config.tables.push_str(JOINING_VOTER);
    }
    if let Some(serve_only) = &args.serve_only {
        config.tables.push_str(&serve_only.section());
    }
    config.to_toml()
}

/// A file that is going to be created.
struct NewFile {
    path: PathBuf,
    write: fn(&Path, &str) -> Result<(), FileError>,
    text: Zeroizing<String>,
}

/// Returns the files of a node, and those of a new realm. `authority` is the folder of the realm's key.
fn new_files(folder: &Path, plan: &NodeFolderPlan, authority: &Path) -> Vec<NewFile> {
    let file = |folder: &Path, name, write, text: &str| NewFile {
        path: folder.join(name),
        write,
        text: Zeroizing::new(text.to_owned()),
    };
    let public = |path: &Path, text: &str| write_public(path, text.as_bytes());
    let private = |path: &Path, text: &str| write_private(path, text.as_bytes());

    let realm = plan.authority.certificate().to_pem();
    let mut files = vec![file(folder, REALM_CERTIFICATES, public, &realm)];
    files.extend(plan.revoked.iter().map(|lists| file(folder, REVOKED, public, lists)));
    files.extend(
        plan.issuer.iter().map(|issuer| file(folder, ISSUER_CERTIFICATE, public, &issuer.to_pem())),
    );
    files.extend([
        file(folder, NODE_CERTIFICATE, public, &plan.certificate.to_pem()),
        file(folder, CONFIGURATION, private, &plan.configuration),
        file(folder, NODE_KEY, write_secret, &plan.key.to_pem()),
    ]);

    if let Some(key) = &plan.realm_key {
        if authority != folder {
            files.push(file(authority, REALM_CERTIFICATES, public, &realm));
        }
        files.push(file(authority, REALM_KEY, write_secret, key));
    }
    files
}

/// Writes all files or none, and returns their paths. `authority` is the folder of the realm's key.
fn write(folder: &Path, plan: &NodeFolderPlan, authority: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    let mut folders = Vec::new();
    let mut create = || -> anyhow::Result<()> {
        for file in new_files(folder, plan, authority) {
            let parent = file.path.parent().unwrap_or(folder);
            if create_private_folder(parent)? {
                folders.push(parent.to_owned());
            }
            (file.write)(&file.path, &file.text)?;
            files.push(file.path);
        }
        record(authority, plan)
    };

    let done = create();
    if done.is_err() {
        // Only the files and folders that this call has created are removed.
        files.iter().for_each(|file| drop(std::fs::remove_file(file)));
        folders.iter().for_each(|folder| drop(std::fs::remove_dir(folder)));
    }
    done?;

    // In a new realm, the first certificate has also created the ledger.
    if plan.realm_key.is_some() {
        files.extend([issued::ISSUED, names::NAMES].map(|name| authority.join(name)));
    }
    Ok(files)
}

/// Records the certificates of a new node in the folder of the realm's key.
fn record(authority: &Path, plan: &NodeFolderPlan) -> anyhow::Result<()> {
    // The last entry of a node is its own certificate.
    if let Some(issuer) = &plan.issuer {
        issued::issue(authority, &issuer.parse()?)?;
    }
    let fields = plan.certificate.parse()?;
    issued::issue(authority, &fields)?;

    let named = names::NamedNode { name: Some(plan.name.clone()), roles: fields.roles };
    names::record(authority, fields.node_id, named, None)
}
