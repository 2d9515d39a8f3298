//! The passphrase of a realm's key: from a file, from the environment, or from a prompt.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use macula_core::identity::file::read_secret;
use macula_core::identity::{InvalidKey, Keypair};
use macula_core::text::{BYTE_ORDER_MARK, unmarked};
use zeroize::Zeroizing;

use crate::os::terminal;

/// Variable with the passphrase.
const VARIABLE: &str = "MACULA_REALM_PASSPHRASE";

/// Source of the passphrase, for each command that needs the key of a realm.
#[derive(Debug, Clone, Default, clap::Args)]
pub(super) struct PassphraseArgs {
    /// File with the passphrase of the realm's key [default: the variable `MACULA_REALM_PASSPHRASE`, or else
    /// a prompt]. No other user may have access to the file.
    #[arg(long, value_name = "FILE")]
    pub(super) passphrase_file: Option<PathBuf>,
}

impl PassphraseArgs {
    /// Returns the passphrase of an existing key. Asks for it if neither a file nor the environment has
    /// it.
    pub(super) fn existing(&self, key: &Path) -> anyhow::Result<Zeroizing<String>> {
        let stored = self.stored(std::env::var(VARIABLE).ok())?;
        stored.map_or_else(|| prompt_for(&format!("passphrase of {}: ", key.display())), Ok)
    }

    /// Returns the passphrase for a new key, or `None` if the key is not to be encrypted. Asks for it if
    /// `is_wanted`, and neither a file nor the environment has it.
    pub(super) fn for_new_key(&self, is_wanted: bool) -> anyhow::Result<Option<Zeroizing<String>>> {
        let stored = self.stored(std::env::var(VARIABLE).ok())?;
        if stored.is_some() || !is_wanted {
            return Ok(stored);
        }

        let first = prompt_for("new passphrase of the realm's key: ")?;
        ensure!(
            prompt_for("the same passphrase again: ")? == first,
            "nothing changed: the two passphrases differ"
        );
        Ok(Some(first))
    }

    /// Returns the passphrase in the file, or else the value of the variable. An empty variable is not
    /// set.
    fn stored(&self, variable: Option<String>) -> anyhow::Result<Option<Zeroizing<String>>> {
        let variable = variable.map(Zeroizing::new);
        // A script may have set the variable from a file.
        let variable = variable
            .map(|value| Zeroizing::new(unmarked(&value).to_owned()))
            .filter(|value| !value.is_empty());
        let Some(path) = &self.passphrase_file else { return Ok(variable) };

        // The error omits the path, which may be the passphrase itself.
        path.metadata().context("cannot find the file of --passphrase-file")?;
        let text = read_secret(path)?;
        let line = text.strip_suffix('\n').unwrap_or(&text);
        let line = line.strip_suffix('\r').unwrap_or(line);
        ensure!(!line.is_empty(), "{}: the file has no passphrase", path.display());
        ensure!(!line.contains('\n'), "{}: the file has several lines", path.display());
        Ok(Some(Zeroizing::new(line.to_owned())))
    }
}

/// Decrypts a key. Release 0.1.0 took the byte order mark of a file as a part of the passphrase.
pub(super) fn decrypt(pem: &str, passphrase: &str) -> Result<Keypair, InvalidKey> {
    Keypair::from_encrypted_pem(pem, passphrase).or_else(|error| {
        let marked = Zeroizing::new([BYTE_ORDER_MARK, passphrase].concat());
        Keypair::from_encrypted_pem(pem, &marked).map_err(|_same| error)
    })
}

/// Asks at the terminal of the process, whatever standard input and output are.
fn prompt_for(prompt: &str) -> anyhow::Result<Zeroizing<String>> {
    let terminal = terminal::open().with_context(|| {
        format!("there is no terminal to ask for a passphrase: use --passphrase-file or {VARIABLE}")
    })?;
    terminal::prompt_at(&terminal, prompt)
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::Write as _;

    use macula_core::os::{PRIVATE_MODE, create_file};

    use super::{Keypair, PassphraseArgs, decrypt};

    #[test]
    fn key_opens_whose_passphrase_began_with_byte_order_mark() {
        let key = Keypair::from_seed([1; 32]);
        let pem = key.to_encrypted_pem("\u{feff}correct horse battery").unwrap();
        assert_eq!(decrypt(&pem, "correct horse battery").unwrap().node_id(), key.node_id());
    }

    #[test]
    fn passphrase_file_precedes_environment() {
        let path = std::env::temp_dir().join(format!("macula-passphrase-{}", std::process::id()));
        let write = |text: &str| {
            let mut file = File::options();
            let file =
                create_file(file.write(true).create(true).truncate(true), &path, PRIVATE_MODE);
            file.unwrap().write_all(text.as_bytes()).unwrap();
        };
        let variable = || Some("\u{feff}from the variable".to_owned());
        let args = PassphraseArgs::default();
        assert_eq!(args.stored(variable()).unwrap().unwrap().as_str(), "from the variable");
        assert!(args.stored(Some(String::new())).unwrap().is_none());
        let args = PassphraseArgs { passphrase_file: Some(path.clone()) };
        write("\u{feff} from the file \r\n");
        assert_eq!(args.stored(variable()).unwrap().unwrap().as_str(), " from the file ");
        for (text, reason) in [("\n", "no passphrase"), ("one\ntwo\n", "several lines")] {
            write(text);
            let error = args.stored(variable()).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        std::fs::remove_file(path).unwrap();
    }
}
