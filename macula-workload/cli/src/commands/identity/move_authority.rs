//! `macula identity move-authority`: takes the realm's key out of the folder of a node.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use macula_core::escape;
use macula_core::identity::file::{
    create_private_folder, read_public, read_secret, write_private, write_public, write_secret,
};
use macula_core::identity::{Keypair, is_encrypted};
use macula_workload::identity::{ISSUER_CERTIFICATE, REALM_CERTIFICATES, REALM_KEY, REVOKED};
use zeroize::Zeroizing;

use super::realm::{self, issued};
use crate::commands::passphrase::PassphraseArgs;
use crate::commands::report::listing;
use crate::commands::{print, print_json, print_stderr};

#[derive(Debug, clap::Args)]
pub(in crate::commands) struct MoveArgs {
    /// Folder of the node, which has the realm's key.
    #[arg(long, value_name = "DIR", default_value = ".")]
    dir: PathBuf,
    /// New folder of the realm's key, for example on a removable disk.
    #[arg(long, value_name = "DIR")]
    authority: PathBuf,
    /// Encrypt the key with a passphrase. --passphrase-file and its variable do so too.
    #[arg(long)]
    passphrase: bool,
    #[command(flatten)]
    secret: PassphraseArgs,
    /// Print one JSON object.
    #[arg(long)]
    json: bool,
}

pub(super) fn run(args: &MoveArgs) -> anyhow::Result<()> {
    let from = &args.dir;
    let to = &args.authority;
    let lock = issued::lock(from);
    let key = read_secret(&from.join(REALM_KEY)).context("nothing changed")?;
    realm::ensure_none(&realm::present(to, &realm::AUTHORITY_FILES))?;
    let key = if is_encrypted(&key) { key } else { encrypt(key, args)? };

    let is_new = create_private_folder(to)?;
    let mut files = Vec::new();
    if let Err(error) = copy(from, to, &key, &mut files) {
        files.iter().for_each(|file| drop(std::fs::remove_file(file)));
        if is_new {
            drop(std::fs::remove_dir(to));
        }
        return Err(error.context("nothing changed"));
    }

    // The node still needs the certificate and the revocation list of the realm.
    for name in [REALM_KEY, issued::ISSUED, issued::REVOKED] {
        let old = from.join(name);
        if old.symlink_metadata().is_ok() {
            std::fs::remove_file(&old).with_context(|| {
                let old = old.display();
                let to = to.display();
                format!("{to} has all files of the realm, but {old} remains: delete it")
            })?;
        }
    }
    drop(lock);
    print_result(args, &files)
}

/// Returns the text of the new file of a key, which is encrypted if there is a passphrase.
fn encrypt(text: Zeroizing<String>, args: &MoveArgs) -> anyhow::Result<Zeroizing<String>> {
    let key = Keypair::from_pem(&text).context("nothing changed")?;
    let Some(passphrase) = args.secret.for_new_key(args.passphrase)? else { return Ok(text) };
    let encrypted = key.to_encrypted_pem(&passphrase).context("nothing changed")?;
    // The old file is going to be deleted, so check first that the new text can be decrypted.
    Keypair::from_encrypted_pem(&encrypted, &passphrase)?;
    Ok(encrypted)
}

/// Copies the files of a realm, the key last, and adds them to `files`.
fn copy(from: &Path, to: &Path, key: &str, files: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    for path in realm::present(from, &realm::AUTHORITY_FILES) {
        let name = path.file_name().unwrap_or_default();
        let copy = to.join(name);
        if name == REALM_KEY {
            continue;
        }
        let text = read_public(&path)?;
        match [REALM_CERTIFICATES, REVOKED].iter().any(|public| name == *public) {
            true => write_public(&copy, text.as_bytes())?,
            false => write_private(&copy, text.as_bytes())?,
        }
        files.push(copy);
    }

    let copy = to.join(REALM_KEY);
    write_secret(&copy, key)?;
    files.push(copy.clone());
    ensure!(*read_secret(&copy)? == key, "{}: the copy of the key differs", copy.display());
    Ok(())
}

fn print_result(args: &MoveArgs, files: &[PathBuf]) -> anyhow::Result<()> {
    let files: Vec<_> = files.iter().map(|file| file.to_string_lossy()).collect();
    let to = args.authority.to_string_lossy();
    if args.json {
        print_json(&serde_json::json!({ "directory": to, "files": files }))?;
    } else {
        let lines: Vec<_> = files.into_iter().map(|file| ("file", file)).collect();
        print(&listing(&format!("moved the realm's key to {to}"), &lines))?;
    }

    let from = args.dir.display();
    let to = args.authority.display();
    print_stderr(&escape::line(&format!(
        "keep {to} off-line, and name it with --authority in `macula init --join` and `macula identity`. Earlier backups of {from} still have the key"
    )));
    if !realm::present(&args.dir, &[ISSUER_CERTIFICATE]).is_empty() {
        print_stderr(&escape::line(&format!(
            "the node in {from} stays an issuer, and so can still create nodes. Unlike the realm's key, an issuer can be revoked"
        )));
    }
    Ok(())
}
