//! The passphrase of a realm's key: from a file, from the environment, or from a prompt.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use macula_core::identity::file::read_secret;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcsetattr};
use zeroize::Zeroizing;

/// Variable with the passphrase.
const VARIABLE: &str = "MACULA_REALM_PASSPHRASE";

/// Maximum length of a line at the prompt, in bytes. Terminals accept up to 4,096.
const LINE_LEN_MAX: usize = 4_096;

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
        stored.map_or_else(|| ask(&format!("passphrase of {}: ", key.display())), Ok)
    }

    /// Returns the passphrase for a new key, or `None` if the key is not to be encrypted. Asks for it if
    /// `is_wanted`, and neither a file nor the environment has it.
    pub(super) fn new_one(&self, is_wanted: bool) -> anyhow::Result<Option<Zeroizing<String>>> {
        let stored = self.stored(std::env::var(VARIABLE).ok())?;
        if stored.is_some() || !is_wanted {
            return Ok(stored);
        }
        let first = ask("new passphrase of the realm's key: ")?;
        ensure!(
            ask("the same passphrase again: ")? == first,
            "nothing changed: the two passphrases differ"
        );
        Ok(Some(first))
    }

    /// Returns the passphrase in the file, or else the value of the variable. An empty variable is not
    /// set.
    fn stored(&self, variable: Option<String>) -> anyhow::Result<Option<Zeroizing<String>>> {
        let variable = variable.map(Zeroizing::new).filter(|value| !value.is_empty());
        let Some(path) = &self.passphrase_file else { return Ok(variable) };
        let text = read_secret(path)?;
        let line = text.strip_suffix('\n').unwrap_or(&text);
        let line = line.strip_suffix('\r').unwrap_or(line);
        ensure!(!line.is_empty(), "{}: the file has no passphrase", path.display());
        ensure!(!line.contains('\n'), "{}: the file has several lines", path.display());
        Ok(Some(Zeroizing::new(line.to_owned())))
    }
}

/// Asks at the terminal of the process, whatever standard input and output are.
fn ask(prompt: &str) -> anyhow::Result<Zeroizing<String>> {
    let terminal = File::options().read(true).write(true).open("/dev/tty").with_context(|| {
        format!("there is no terminal to ask for a passphrase: use --passphrase-file or {VARIABLE}")
    })?;
    ask_at(&terminal, prompt)
}

/// Terminal that does not show what is typed, until this is dropped.
struct HiddenInput<'a> {
    terminal: &'a File,
    before: Termios,
}

impl<'a> HiddenInput<'a> {
    fn new(terminal: &'a File) -> std::io::Result<Self> {
        let before = tcgetattr(terminal)?;
        let mut hidden = before.clone();
        hidden.local_modes.remove(LocalModes::ECHO);
        hidden.local_modes.insert(LocalModes::ECHONL | LocalModes::ICANON);
        tcsetattr(terminal, OptionalActions::Flush, &hidden)?;
        Ok(Self { terminal, before })
    }
}

impl Drop for HiddenInput<'_> {
    fn drop(&mut self) {
        // A terminal that is gone needs no echo.
        tcsetattr(self.terminal, OptionalActions::Now, &self.before).ok();
    }
}

fn ask_at(mut terminal: &File, prompt: &str) -> anyhow::Result<Zeroizing<String>> {
    let _hidden = HiddenInput::new(terminal).context("cannot hide the passphrase")?;
    terminal.write_all(prompt.as_bytes())?;
    // A terminal returns one line for each read.
    let mut line = Zeroizing::new(vec![0; LINE_LEN_MAX]);
    let len = terminal.read(&mut line)?;
    let Some((b'\n', line)) = line.get(..len).and_then(<[u8]>::split_last) else {
        bail!("no passphrase was entered");
    };
    let line = std::str::from_utf8(line).context("the passphrase is not valid UTF-8")?;
    ensure!(!line.is_empty(), "no passphrase was entered");
    Ok(Zeroizing::new(line.to_owned()))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::io::{BufRead as _, BufReader, Read as _, Write as _};
    use std::os::unix::fs::OpenOptionsExt as _;

    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
    use rustix::termios::{LocalModes, tcgetattr};

    use super::{PassphraseArgs, ask_at};

    #[test]
    fn passphrase_file_precedes_environment() {
        let path = std::env::temp_dir().join(format!("macula-passphrase-{}", std::process::id()));
        let write = |text: &str| {
            let mut file = File::options();
            let file = file.write(true).create(true).truncate(true).mode(0o600).open(&path);
            file.unwrap().write_all(text.as_bytes()).unwrap();
        };
        let variable = || Some("from the variable".to_owned());
        let args = PassphraseArgs::default();
        assert_eq!(args.stored(variable()).unwrap().unwrap().as_str(), "from the variable");
        assert!(args.stored(Some(String::new())).unwrap().is_none());
        let args = PassphraseArgs { passphrase_file: Some(path.clone()) };
        write(" from the file \r\n");
        assert_eq!(args.stored(variable()).unwrap().unwrap().as_str(), " from the file ");
        for (text, why) in [("\n", "no passphrase"), ("one\ntwo\n", "several lines")] {
            write(text);
            let told = args.stored(variable()).unwrap_err().to_string();
            assert!(told.contains(why), "{told}");
        }
        std::fs::remove_file(path).unwrap();
    }

    #[test]
    fn prompt_hides_passphrase_and_restores_terminal() {
        let controller = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
        grantpt(&controller).unwrap();
        unlockpt(&controller).unwrap();
        let name = ptsname(&controller, Vec::new()).unwrap().into_string().unwrap();
        let terminal = File::options().read(true).write(true).open(name).unwrap();
        let shows = || tcgetattr(&terminal).unwrap().local_modes.contains(LocalModes::ECHO);
        assert!(shows());
        let mut screen = BufReader::new(File::from(controller));
        let typed = std::thread::scope(|scope| {
            let asked = scope.spawn(|| ask_at(&terminal, "passphrase: ").unwrap());
            let mut prompt = [0; 12];
            screen.read_exact(&mut prompt).unwrap();
            assert!(!shows());
            screen.get_mut().write_all(b"correct horse battery\n").unwrap();
            asked.join().unwrap()
        });
        assert_eq!(typed.as_str(), "correct horse battery");
        assert!(shows());
        let mut shown = String::new();
        screen.read_line(&mut shown).unwrap();
        assert_eq!(shown, "\r\n");
    }
}
