//! The realm's key apart from the nodes, with and without a passphrase.

#![cfg(unix)]

use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Parser as _;
use macula_core::identity::{Keypair, is_encrypted};

use crate::commands::{Cli, run_command};
use crate::output::capture::output_of;

const PASSPHRASE: &str = "correct horse battery";

/// Folder that is removed with its test. `DIR` in the words of a command stands for its path.
struct Folder(PathBuf);

impl Folder {
    fn new(name: &str) -> Self {
        let path = std::env::temp_dir().join(format!("macula-{name}-{}", std::process::id()));
        std::fs::create_dir(&path).unwrap();
        let passphrase = path.join("passphrase");
        std::fs::write(&passphrase, format!("{PASSPHRASE}\n")).unwrap();
        std::fs::set_permissions(passphrase, std::fs::Permissions::from_mode(0o600)).unwrap();
        Self(path)
    }

    fn run(&self, words: &str) -> (ExitCode, String) {
        let words = words.split(' ').map(|word| word.replace("DIR", self.0.to_str().unwrap()));
        let cli = Cli::try_parse_from(["macula".to_owned()].into_iter().chain(words)).unwrap();
        let mut code = ExitCode::FAILURE;
        let printed = output_of(false, || code = run_command(cli.command));
        (code, printed)
    }

    fn succeeds(&self, words: &str) -> String {
        let (code, printed) = self.run(words);
        assert_eq!(code, ExitCode::SUCCESS, "{words}: {printed}");
        printed
    }

    fn fails(&self, words: &str, reason: &str) {
        let (code, printed) = self.run(words);
        assert_eq!(code, ExitCode::FAILURE, "{words}: {printed}");
        assert!(printed.contains(reason), "{words}: {printed}");
    }

    fn names(&self, folder: &str) -> Vec<String> {
        let entries = std::fs::read_dir(self.0.join(folder)).unwrap();
        let name = |entry: std::io::Result<std::fs::DirEntry>| entry.unwrap().file_name();
        let mut names: Vec<String> =
            entries.map(|entry| name(entry).into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn text(&self, file: &str) -> String {
        std::fs::read_to_string(self.0.join(file)).unwrap()
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        drop(std::fs::remove_dir_all(&self.0));
    }
}

fn mode(path: &Path) -> u32 {
    std::fs::metadata(path).unwrap().permissions().mode() & 0o777
}

#[test]
fn init_creates_folder_and_files_that_only_their_owner_may_read() {
    let folder = Folder::new("modes");
    folder.succeeds("init DIR/one");
    let node = folder.0.join("one");
    assert_eq!(mode(&node), 0o700);
    for (name, expected) in [
        ("macula.toml", 0o600),
        ("issued.txt", 0o600),
        ("node.key", 0o600),
        ("realm.key", 0o600),
        ("node.pem", 0o644),
    ] {
        assert_eq!(mode(&node.join(name)), expected, "{name}");
    }
}

#[test]
fn init_keeps_realm_key_in_folder_of_authority() {
    let folder = Folder::new("apart");
    let printed = folder.succeeds("init DIR/one --authority DIR/realm --listen 127.0.0.1:7000");
    assert!(printed.contains("keep it off-line"), "{printed}");
    assert_eq!(folder.names("one"), ["macula.toml", "node.key", "node.pem", "realm.pem"]);
    let realm = ["issued.txt", "names.txt", "realm.key", "realm.lock", "realm.pem"];
    assert_eq!(folder.names("realm"), realm);
    assert_eq!(mode(&folder.0.join("realm")), 0o700);
    // A second realm does not replace the first one.
    folder.fails("init DIR/other --authority DIR/realm", "realm.key");
    assert!(!folder.0.join("other").exists());

    folder.fails("init DIR/two --join DIR/one", "realm.key");
    folder.succeeds("init DIR/two --join DIR/one --authority DIR/realm");
    assert_eq!(folder.text("two/realm.pem"), folder.text("one/realm.pem"));
    assert!(folder.text("two/macula.toml").contains("seeds = [\"127.0.0.1:7000\"]"));
    folder.succeeds("identity rotate --dir DIR/two --authority DIR/realm");
    folder.succeeds("identity rotate --dir DIR/two --realm-dir DIR/realm");
    folder.succeeds(
        "identity revoke --dir DIR/one --authority DIR/realm --certificate DIR/two/node.pem",
    );
    assert_eq!(folder.text("realm/issued.txt").lines().count(), 4);
    // New nodes get the list of the authority.
    folder.succeeds("init DIR/three --join DIR/one --authority DIR/realm");
    assert_eq!(folder.text("three/revoked.pem"), folder.text("realm/revoked.pem"));
}

#[test]
fn rotate_adds_roles_and_keeps_earlier_ones() {
    let folder = Folder::new("roles");
    folder.succeeds("init DIR/one --role bank");
    folder.succeeds("identity rotate --dir DIR/one --role voter --role bank");
    let (_, certificate) = super::certificate(&folder.0.join("one")).unwrap();
    assert_eq!(certificate.roles, ["operator", "bank", "voter"]);
}

#[test]
fn encrypted_realm_key_needs_passphrase() {
    let folder = Folder::new("encrypted");
    std::fs::write(folder.0.join("short"), "password").unwrap();
    let private = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(folder.0.join("short"), private).unwrap();
    folder.fails("init DIR/one --passphrase-file DIR/short", "at least 12");
    assert!(!folder.0.join("one").exists());

    folder.succeeds("init DIR/one --passphrase-file DIR/passphrase");
    assert!(is_encrypted(&folder.text("one/realm.key")));
    assert!(!is_encrypted(&folder.text("one/node.key")), "a node starts without a passphrase");
    folder.fails("init DIR/two --join DIR/one --passphrase-file DIR/short", "wrong passphrase");
    folder.succeeds("init DIR/two --join DIR/one --passphrase-file DIR/passphrase");
    folder.succeeds("identity rotate --dir DIR/one --passphrase-file DIR/passphrase");
}

#[test]
fn move_authority_encrypts_key_and_removes_it_from_node() {
    let folder = Folder::new("move");
    folder.succeeds("init DIR/one --listen 127.0.0.1:7000");
    folder.succeeds("init DIR/two --join DIR/one");
    folder.succeeds("identity revoke --dir DIR/one --certificate DIR/two/node.pem");
    let key = Keypair::from_pem(&folder.text("one/realm.key")).unwrap();
    let (issued, revoked) = (folder.text("one/issued.txt"), folder.text("one/revoked.txt"));
    folder.fails("identity move-authority --dir DIR/one --authority DIR/one", "realm.key");
    folder.fails("identity move-authority --dir DIR/two --authority DIR/realm", "realm.key");
    assert!(!folder.0.join("realm").exists());

    let moves = "identity move-authority --dir DIR/one --authority DIR/realm";
    folder.succeeds(&format!("{moves} --passphrase-file DIR/passphrase"));
    let moved = Keypair::from_encrypted_pem(&folder.text("realm/realm.key"), PASSPHRASE).unwrap();
    assert_eq!(moved.node_id(), key.node_id());
    assert_eq!(folder.text("realm/issued.txt"), issued);
    assert_eq!(folder.text("realm/revoked.txt"), revoked);
    for gone in ["realm.key", "issued.txt", "revoked.txt"] {
        assert!(!folder.0.join("one").join(gone).exists(), "{gone}");
    }
    assert!(folder.0.join("one/realm.pem").exists() && folder.0.join("one/revoked.pem").exists());
    folder.succeeds("run --check DIR/one");
    let join = "init DIR/three --join DIR/one --authority DIR/realm";
    folder.succeeds(&format!("{join} --passphrase-file DIR/passphrase"));
}
