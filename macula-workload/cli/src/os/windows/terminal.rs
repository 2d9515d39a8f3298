//! The console of Windows: raw input, and prompts without an echo.

use std::fs::File;
use std::io::{self, Stdout};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use crossterm::event::{self, KeyCode, KeyEvent, KeyModifiers};
use crossterm::terminal;
use macula_core::clock::{Clock as _, TokioClock};
use zeroize::Zeroizing;

pub(crate) use self::RawConsole as RawMode;

/// Returns the columns and rows of the console. A process has only one.
pub(crate) fn size(_output: &Stdout) -> io::Result<(u16, u16)> {
    terminal::size()
}

/// Console without echo and line editing, until this is dropped.
pub(crate) struct RawConsole(());

impl RawConsole {
    pub(crate) fn enter() -> io::Result<Self> {
        terminal::enable_raw_mode().map(Self)
    }

    /// Waits for `q`, Escape or Ctrl-C, and returns true if one was pressed in time.
    pub(crate) fn wait_for_quit(&self, timeout: Duration) -> io::Result<bool> {
        let quits = |key: KeyEvent| match key.code {
            KeyCode::Char('c') => key.modifiers.contains(KeyModifiers::CONTROL),
            code => matches!(code, KeyCode::Char('q') | KeyCode::Esc),
        };
        let until = TokioClock.now() + timeout;
        while event::poll(until.saturating_duration_since(TokioClock.now()))? {
            if event::read()?.as_key_press_event().is_some_and(quits) {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

impl Drop for RawConsole {
    fn drop(&mut self) {
        // A console that is gone needs nothing.
        terminal::disable_raw_mode().ok();
    }
}

/// Opens the console of the process, whatever standard input and output are.
pub(crate) fn open() -> io::Result<File> {
    File::options().read(true).write(true).open("CONIN$")
}

/// Asks for a passphrase, which the console does not show.
pub(crate) fn prompt_at(_console: &File, prompt: &str) -> anyhow::Result<Zeroizing<String>> {
    let line = rpassword::prompt_password(prompt).context("cannot read the passphrase")?;
    ensure!(!line.is_empty(), "no passphrase was entered");
    Ok(Zeroizing::new(line))
}
