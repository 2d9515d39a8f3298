//! Terminals on Unix: raw input, and prompts without an echo.

use std::fs::File;
use std::io::{self, Read as _, Stdout, Write as _};
use std::time::Duration;

use anyhow::{Context as _, bail, ensure};
use macula_core::clock::{Clock as _, TokioClock};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::termios::{LocalModes, OptionalActions, Termios, tcgetattr, tcgetwinsize, tcsetattr};
use zeroize::Zeroizing;

/// Longest input that one key makes, in bytes.
const KEY_LEN_MAX: usize = 16;
/// Bytes that these keys make in raw mode.
const CTRL_C: u8 = 3;
const ESCAPE: u8 = 27;

/// Maximum length of a line at the prompt, in bytes. Terminals accept up to 4,096.
const LINE_LEN_MAX: usize = 4_096;

/// Returns the columns and rows of a terminal.
pub(crate) fn size(output: &Stdout) -> io::Result<(u16, u16)> {
    let size = tcgetwinsize(output)?;
    Ok((size.ws_col, size.ws_row))
}

/// Standard input without echo and line editing, until this is dropped.
pub(crate) struct RawMode(Termios);

impl RawMode {
    pub(crate) fn enter() -> io::Result<Self> {
        let before = tcgetattr(io::stdin())?;
        let mut raw = before.clone();
        raw.make_raw();
        tcsetattr(io::stdin(), OptionalActions::Now, &raw)?;
        Ok(Self(before))
    }

    /// Waits for `q`, Escape or Ctrl-C, and returns true if one was pressed in time.
    pub(crate) fn wait_for_quit(&self, timeout: Duration) -> io::Result<bool> {
        let until = TokioClock.now() + timeout;
        loop {
            let left = until.saturating_duration_since(TokioClock.now());
            let timeout = Timespec::try_from(left).map_err(io::Error::other)?;
            let stdin = io::stdin();
            match poll(&mut [PollFd::new(&stdin, PollFlags::IN)], Some(&timeout)) {
                Ok(0) => return Ok(false),
                Err(Errno::INTR) => continue,
                ready => ready?,
            };

            let mut key = [0; KEY_LEN_MAX];
            let len = stdin.lock().read(&mut key)?;
            // Other keys begin with Escape, too, so only a single byte counts. An empty read is the
            // end of the input.
            if matches!(key.get(..len), Some([] | [b'q' | CTRL_C | ESCAPE])) {
                return Ok(true);
            }
        }
    }
}

impl Drop for RawMode {
    fn drop(&mut self) {
        // A terminal that is gone needs nothing.
        tcsetattr(io::stdin(), OptionalActions::Now, &self.0).ok();
    }
}

/// Opens the terminal of the process, whatever standard input and output are.
pub(crate) fn open() -> io::Result<File> {
    File::options().read(true).write(true).open("/dev/tty")
}

/// Terminal that does not show what is typed, until this is dropped.
struct HiddenInput<'a> {
    terminal: &'a File,
    before: Termios,
}

impl<'a> HiddenInput<'a> {
    fn new(terminal: &'a File) -> io::Result<Self> {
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

/// Asks for a passphrase, which the terminal does not show.
pub(crate) fn prompt_at(mut terminal: &File, prompt: &str) -> anyhow::Result<Zeroizing<String>> {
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

    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
    use rustix::termios::{LocalModes, tcgetattr};

    use super::prompt_at;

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
            let asked = scope.spawn(|| prompt_at(&terminal, "passphrase: ").unwrap());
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
