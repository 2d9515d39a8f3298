//! Standard input of the process, its runtime, and failures by exit code.

use std::io::Read as _;
use std::num::NonZero;

use anyhow::Context as _;
use macula_workload::health::check_thread_limit;

/// Failure of a command, by its exit code.
#[derive(Debug)]
pub(crate) enum CommandFailure {
    /// The command failed while running: exit code 1.
    Runtime(anyhow::Error),
    /// Wrong usage or configuration: exit code 2.
    Usage(anyhow::Error),
}

impl From<anyhow::Error> for CommandFailure {
    fn from(error: anyhow::Error) -> Self {
        Self::Runtime(error)
    }
}

/// Reads all of standard input, at most `max` bytes.
pub(crate) fn input_bytes(max: usize) -> Result<Vec<u8>, CommandFailure> {
    #[cfg(test)]
    if let Some(bytes) = crate::output::capture::input() {
        return Ok(bytes);
    }
    let mut bytes = Vec::new();
    let enough = u64::try_from(max).unwrap_or(u64::MAX).saturating_add(1);
    std::io::stdin().take(enough).read_to_end(&mut bytes).map_err(|error| {
        CommandFailure::Runtime(anyhow::Error::new(error).context("cannot read standard input"))
    })?;
    if bytes.len() > max {
        let text = format!("standard input is longer than {max} bytes");
        return Err(CommandFailure::Usage(anyhow::anyhow!(text)));
    }
    Ok(bytes)
}

/// Reads all of standard input as text, at most `max` bytes.
pub(crate) fn input(max: usize) -> Result<String, CommandFailure> {
    String::from_utf8(input_bytes(max)?).map_err(|error| {
        let at = error.utf8_error().valid_up_to();
        CommandFailure::Usage(anyhow::anyhow!(
            "standard input is not valid UTF-8 from byte {at} on"
        ))
    })
}

/// Starts the runtime for the nodes of a command.
pub(crate) fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let configured =
        std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|count| count.parse().ok());
    let workers = configured.or_else(|| std::thread::available_parallelism().ok());
    check_thread_limit(workers.map_or(1, NonZero::get)).context("cannot start the runtime")?;
    Ok(tokio::runtime::Builder::new_multi_thread().enable_all().build()?)
}
