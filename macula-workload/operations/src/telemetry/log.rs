//! The log on standard error, and its filter, which operators change while the process runs.

mod format;

use std::io::{IsTerminal as _, Write as _};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{RecvTimeoutError, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use tracing::{Level, Subscriber};
use tracing_subscriber::filter::{FilterExt as _, LevelFilter, Targets, dynamic_filter_fn};
use tracing_subscriber::layer::{Layer, SubscriberExt as _};
use tracing_subscriber::registry::{LookupSpan, Registry};
use tracing_subscriber::reload;
use tracing_subscriber::util::SubscriberInitExt as _;

use super::log_level::on_log_level;
use format::{Format, JsonFields};

/// Maximum number of queued lines. Further ones are dropped.
const LINES_MAX: usize = 16_384;

/// Maximum number of lines after the drop of the guard that wait until they are written. The limit is for programs that
/// drop the guard at their start.
const LATE_LINES_MAX: usize = 1_024;

/// Level of the Raft library's own lines, several for each heartbeat, unless a filter names the library.
const LIBRARY_DEFAULT: &str = "openraft=off";

/// Libraries whose debug lines have secrets: parameters of statements, and the URL of the trace collector with its
/// password. Their level is at most `info`, unless a filter names them.
const LIBRARIES_WITH_SECRETS: [&str; 3] = ["hyper_util", "opentelemetry", "tokio_postgres"];

/// Filter of `macula log-level` that restores the one of the start.
const RESET_FILTER: &str = "default";

/// Time limit for the reader of the log at the end of the process.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(300);

/// Error of the start of a log.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LogSetupError {
    /// A variable of the environment, or the default filter, is not valid.
    #[error("{0}")]
    Invalid(String),
    /// The system starts no thread for the log.
    #[error("cannot start the thread of the log")]
    Thread(#[source] std::io::Error),
    /// The process has another subscriber of `tracing`, which stays installed.
    #[error("this process already has another subscriber of `tracing`")]
    Installed,
}

/// Entry of the queue between the process and the thread that writes the log.
enum LogEntry {
    Line(Vec<u8>),
    /// The end of the process. The thread drops the sender once all lines before are written.
    End(SyncSender<()>),
}

/// Writer of one event: queues the line, or drops it if the queue is full.
#[derive(Debug, Clone)]
struct LineWriter {
    lines: SyncSender<LogEntry>,
    /// Number of further lines that wait until they are written. A guard in an async `main` is dropped before the
    /// runtime, and the end of the runtime logs the work that is lost.
    late_lines: Arc<AtomicUsize>,
}

impl LineWriter {
    fn new(lines: SyncSender<LogEntry>) -> Self {
        Self { lines, late_lines: Arc::default() }
    }

    /// Waits until the queued lines are written. Returns false after [`FLUSH_TIMEOUT`].
    fn wait_written(&self) -> bool {
        let lines = self.lines.clone();
        let (done, is_done) = sync_channel(1);
        if let Err(TrySendError::Full(end)) = lines.try_send(LogEntry::End(done)) {
            // A full queue holds up the sender until the log is read. Without a thread, the last lines are lost.
            drop(std::thread::Builder::new().spawn(move || drop(lines.send(end))));
        }
        is_done.recv_timeout(FLUSH_TIMEOUT) != Err(RecvTimeoutError::Timeout)
    }
}

impl std::io::Write for LineWriter {
    fn write(&mut self, line: &[u8]) -> std::io::Result<usize> {
        drop(self.lines.try_send(LogEntry::Line(line.to_vec())));

        if let Some(left) = self.late_lines.load(Ordering::Relaxed).checked_sub(1) {
            // A log without a reader delays only one line.
            let left = if self.wait_written() { left } else { 0 };
            self.late_lines.fetch_min(left, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Starts the thread that writes the log, and returns its queue.
fn start_writer() -> std::io::Result<SyncSender<LogEntry>> {
    let (lines, queue) = sync_channel(LINES_MAX);
    let write = move || {
        for entry in queue {
            match entry {
                // Without a reader the lines are lost, and the process goes on.
                LogEntry::Line(line) => drop(std::io::stderr().write_all(&line)),
                LogEntry::End(done) => drop(done),
            }
        }
    };
    drop(std::thread::Builder::new().name("log".to_owned()).spawn(write)?);
    Ok(lines)
}

/// Guard of the log. Drop writes the buffered lines if standard error has a reader. Later lines, such as those at the end
/// of the runtime, are written at once.
#[must_use = "keep the guard until the end of the program, so that the last lines are written"]
#[derive(Debug)]
pub struct LogGuard(LineWriter);

impl Drop for LogGuard {
    fn drop(&mut self) {
        self.0.late_lines.store(LATE_LINES_MAX, Ordering::Relaxed);
        self.0.wait_written();
    }
}

/// Writes the log of this process to standard error, as `macula run` does.
///
/// ```
/// # fn main() -> macula_workload::Result<()> {
/// use macula_workload::telemetry;
///
/// let _log = telemetry::start_log("info")?;
/// tracing::info!("the program starts");
/// # Ok(())
/// # }
/// ```
///
/// `filter` has levels and modules. The variable `MACULA_LOG` replaces it, or else `RUST_LOG`. `macula log-level`
/// changes it while the program runs, and `macula log-level default` restores it. With `MACULA_LOG_FORMAT=json` each line is a JSON object. Only a terminal gets
/// colours.
///
/// A thread of its own writes the lines, so a reader that is slow, or a disk that is full, never holds up a node.
///
/// A program can install any other subscriber of `tracing` instead, and connect `macula log-level` with
/// [`on_log_level`].
///
/// # Errors
///
/// [`LogSetupError`].
pub fn start_log(filter: &str) -> Result<LogGuard, LogSetupError> {
    let (layer, log) = log_layer::<Registry>(filter)?;
    let subscriber = tracing_subscriber::registry().with(layer);
    subscriber.try_init().map_err(|_other| LogSetupError::Installed)?;
    Ok(log)
}

/// Returns the log of [`start_log`] as a layer, for a program with further layers of `tracing-subscriber`.
///
/// # Errors
///
/// [`LogSetupError`].
pub fn log_layer<S>(
    filter: &str,
) -> Result<(Box<dyn Layer<S> + Send + Sync>, LogGuard), LogSetupError>
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let filter = select(variable("MACULA_LOG"), variable("RUST_LOG"), filter)?;

    let format = match variable("MACULA_LOG_FORMAT").as_deref() {
        None | Some("text") => Format::Text { is_colored: std::io::stderr().is_terminal() },
        Some("json") => Format::Json,
        Some(other) => {
            return Err(LogSetupError::Invalid(format!(
                "environment MACULA_LOG_FORMAT: {other:?} is neither text nor json"
            )));
        }
    };

    let lines = LineWriter::new(start_writer().map_err(LogSetupError::Thread)?);
    let (layer, change) = filtered_layer(filter.clone(), format, lines.clone());

    on_log_level(move |text| {
        let is_reset = text.trim() == RESET_FILTER;
        let filter = if is_reset { filter.clone() } else { parse(text)? };
        change.reload(filter).map_err(|error| error.to_string())
    });
    Ok((layer, LogGuard(lines)))
}

/// Returns the layer that queues the lines of the log, and the handle that changes its filter.
fn filtered_layer<S>(
    filter: Targets,
    format: Format,
    lines: LineWriter,
) -> (Box<dyn Layer<S> + Send + Sync>, reload::Handle<Targets, S>)
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    let layer = tracing_subscriber::fmt::layer::<S>()
        .with_writer(move || lines.clone())
        // Internal errors would be printed, and a print to a closed standard error panics.
        .log_internal_errors(false)
        // The format adds the colours, after all fields are escaped.
        .with_ansi(false)
        .event_format(format);
    let layer = match format {
        Format::Text { .. } => layer.boxed(),
        Format::Json => layer.fmt_fields(JsonFields).boxed(),
    };

    let (filter, change) = reload::Layer::new(filter);
    // If a library asks whether a level is enabled, `tracing-subscriber` keeps a refusal for the thread's next event.
    // Only a new check clears it, and a dynamic filter causes one for each event that is logged.
    let check_each_event = dynamic_filter_fn(|_, _| true).with_max_level_hint(LevelFilter::TRACE);
    (layer.with_filter(filter.and(check_each_event)).boxed(), change)
}

/// Returns an environment variable. An empty one counts as unset.
fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|text| !text.trim().is_empty())
}

/// Returns the filter of `MACULA_LOG`, else that of `RUST_LOG`, else the default. An invalid `RUST_LOG` has no effect,
/// because the variable may be set for other programs.
fn select(
    own: Option<String>,
    shared: Option<String>,
    default: &str,
) -> Result<Targets, LogSetupError> {
    let (origin, text) = match own {
        Some(text) => ("environment MACULA_LOG", text),
        None => match shared.and_then(|text| targets(&directives(&text)).ok()) {
            Some(filter) => return Ok(filter),
            None => ("log", default.to_owned()),
        },
    };
    parse(&text).map_err(|reason| {
        LogSetupError::Invalid(format!("{origin}: {text:?} is not a filter: {reason}"))
    })
}

/// Parses a filter: levels and modules, such as `info,macula_infra=debug`. A span after a module is accepted, as in
/// `macula_infra[call]=debug`, and the level applies to the whole module.
fn parse(text: &str) -> Result<Targets, String> {
    let directives = directives(text);
    match directives.iter().find(|directive| is_mistyped(directive)) {
        Some(word) => Err(format!(
            "{word} is not a level (off, error, warn, info, debug or trace); for a module, write {word}=debug"
        )),
        None if directives.is_empty() && !text.trim().is_empty() => {
            Err("a level or a module is missing, as in info,macula_infra=debug".to_owned())
        }
        None => targets(&directives),
    }
}

/// Returns true for a single word that is neither a level nor looks like a module. It is probably a mistyped level.
fn is_mistyped(directive: &str) -> bool {
    let is_module = directive.contains(['=', ':', '_']) || directive.starts_with("macula");
    !is_module && directive.parse::<LevelFilter>().is_err()
}

/// Splits a filter into its directives, without their spans.
fn directives(text: &str) -> Vec<String> {
    let parts = text.split('[').enumerate();
    let outside = parts.map(|(n, part)| if n == 0 { part } else { after_span(part) });
    let text = outside.collect::<String>();
    let directives = text.split(',').map(|directive| directive.trim().trim_start_matches('='));
    directives.filter(|directive| !directive.is_empty()).map(str::to_owned).collect()
}

fn targets(directives: &[String]) -> Result<Targets, String> {
    let names_library = directives.iter().any(|directive| directive.starts_with("openraft"));
    let default = (!names_library).then_some(LIBRARY_DEFAULT);

    // Of two directives with the same target, the later one counts.
    let mut general_first: Vec<_> = directives.iter().collect();
    general_first.sort_by_key(|directive| directive.contains("::"));
    let moved = general_first.into_iter().flat_map(|directive| in_subject_crates(directive));
    let directives: Vec<String> =
        default.map(str::to_owned).into_iter().chain(moved).chain(directives.to_vec()).collect();

    let mut filter = directives.join(",").parse::<Targets>().map_err(|error| error.to_string())?;
    for library in LIBRARIES_WITH_SECRETS {
        // A directive for a part of the library is more specific than the limit, and takes precedence.
        let is_named = filter.iter().any(|(target, _level)| target == library);
        if !is_named && filter.would_enable(library, &Level::DEBUG) {
            filter = filter.with_target(library, Level::INFO);
        }
    }
    Ok(filter)
}

/// Returns the directives for the crates that have the modules of a directive.
///
/// A filter may name a module by its public path, such as `macula_infra::dht`. The target of its events is the path in
/// the crate of its subject: `macula_infra_discovery::dht`.
fn in_subject_crates(directive: &str) -> Vec<String> {
    if directive.split('=').next() == Some("macula_core") {
        return vec![directive.replacen("core", "supervision", 1)];
    }

    if let Some(rest) = directive.strip_prefix("macula_workload::node::systemd") {
        return vec![format!("macula_workload_operations::systemd{rest}")];
    }

    let Some((tier, module)) = directive.split_once("::") else { return Vec::new() };
    let (prefix, subjects): (_, &[_]) = match tier {
        "macula_core" => ("macula", &["supervision"]),
        "macula_infra" => (tier, &["calls", "discovery", "nat", "peers", "transport"]),
        "macula_platform" => (tier, &["crdt", "store"]),
        "macula_workload" => (tier, &["operations"]),
        _ => return Vec::new(),
    };

    let as_module = subjects.iter().map(|subject| format!("{prefix}_{subject}::{module}"));
    // The root of the crate `nat` has the module `nat`, and is not that module.
    let as_root = (!module.starts_with("nat")).then(|| format!("{prefix}_{module}"));
    let storage = directive
        .strip_prefix("macula_platform::raft")
        .map(|rest| format!("macula_platform_storage{rest}"));
    as_module.chain(as_root).chain(storage).collect()
}

/// Returns the text after the end of a span.
fn after_span(text: &str) -> &str {
    text.split_once(']').map_or("", |(_span, after)| after)
}

#[cfg(test)]
mod tests {
    use tracing::Level;
    use tracing_subscriber::filter::LevelFilter;
    use tracing_subscriber::layer::{Identity, SubscriberExt as _};
    use tracing_subscriber::registry::Registry;

    use super::super::log_level::set_log_level;
    use super::format::{Format, SUBSCRIBER};
    use super::{filtered_layer, log_layer, parse, select};

    #[test]
    fn public_path_of_module_selects_its_target_in_subject_crate() {
        for (module, target, other) in [
            ("macula_core", "macula_supervision::context", "macula_infra_peers::pool"),
            ("macula_core::supervision", "macula_supervision::context", "macula_core::os"),
            ("macula_platform::raft", "macula_platform_storage::media", "macula_platform_crdt"),
            ("macula_core=info,macula_core::supervision", "macula_supervision", "macula_core::os"),
            (
                "macula_core::supervision=debug,macula_core=info,x",
                "macula_supervision",
                "macula_core",
            ),
            (
                "macula_workload::node::systemd",
                "macula_workload_operations::systemd",
                "macula_core",
            ),
            ("macula_workload", "macula_workload_operations::admin", "macula_core"),
            (
                "macula_workload::admin",
                "macula_workload_operations::admin::http",
                "macula_workload_operations::health",
            ),
            ("macula_infra", "macula_infra_pubsub::actor", "macula_platform_raft::log"),
            (
                "macula_infra::dht",
                "macula_infra_discovery::dht",
                "macula_infra_discovery::membership",
            ),
            ("macula_infra::nat", "macula_infra_nat::nat::actor", "macula_infra_nat::relay"),
            (
                "macula_infra::pubsub::actor",
                "macula_infra_pubsub::actor",
                "macula_infra_pubsub::handler",
            ),
            (
                "macula_platform::kv",
                "macula_platform_store::kv::client",
                "macula_platform_raft::log",
            ),
        ] {
            let parsed = parse(&format!("warn,{module}=debug")).unwrap();
            assert!(parsed.would_enable(target, &Level::DEBUG), "{module} omits {target}");
            assert!(!parsed.would_enable(other, &Level::DEBUG), "{module} includes {other}");
        }
    }

    #[test]
    fn log_filter_has_levels_and_modules() {
        let parsed = parse("info, macula_infra::remote=DEBUG,").unwrap();
        let is_logged = |target, level| parsed.would_enable(target, &level);
        assert!(is_logged("macula_infra::remote::client", Level::DEBUG));
        assert!(is_logged("macula_core", Level::INFO) && !is_logged("macula_core", Level::DEBUG));
        for wrong in ["info=debug=", "macula_core=loud", "=,=", "[call]"] {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn log_filter_excludes_raft_library_unless_named() {
        let is_logged =
            |filter, level| parse(filter).unwrap().would_enable("openraft::core", &level);
        assert!(!is_logged("debug", Level::ERROR) && !is_logged("info,words=debug", Level::INFO));
        assert!(is_logged("warn,openraft=debug", Level::DEBUG));
    }

    #[test]
    fn log_filter_limits_libraries_with_secrets_unless_named() {
        for (library, target) in [
            ("hyper_util", "hyper_util::client::legacy::pool"),
            ("opentelemetry", "opentelemetry-otlp"),
            ("tokio_postgres", "tokio_postgres::query"),
        ] {
            let is_logged =
                |filter: &str, level| parse(filter).unwrap().would_enable(target, &level);
            assert!(is_logged("trace", Level::INFO) && !is_logged("warn", Level::INFO));
            assert!(!is_logged("trace", Level::DEBUG) && !is_logged("tokio=debug", Level::DEBUG));
            for named in [library, target] {
                assert!(is_logged(&format!("debug,{named}=trace"), Level::TRACE), "{named}");
            }
        }
    }

    #[test]
    fn log_filter_refuses_mistyped_level_and_accepts_module() {
        for (filter, word) in [("inof", "inof"), ("info,debgu", "debgu"), ("words", "words")] {
            let reason = parse(filter).unwrap_err();
            let expected =
                format!("{word} is not a level (off, error, warn, info, debug or trace)");
            assert!(reason.starts_with(&expected), "{reason}");
        }
        for module in ["words=debug", "macula_infra", "words::jobs", "macula", "WARN"] {
            assert!(parse(module).is_ok(), "{module}");
        }
    }

    #[test]
    fn rust_log_is_the_filter_without_macula_log() {
        let is_debug = |own: Option<&str>, shared: Option<&str>| {
            let filter = select(own.map(str::to_owned), shared.map(str::to_owned), "info").unwrap();
            filter.would_enable("words", &Level::DEBUG)
        };
        assert!(is_debug(None, Some("debug")) && is_debug(None, Some("hyper=warn,words")));
        assert!(!is_debug(Some("info"), Some("debug")), "MACULA_LOG comes first");
        assert!(!is_debug(None, Some("words=loud")) && !is_debug(None, None));
        assert!(select(Some("inof".to_owned()), Some("info".to_owned()), "info").is_err());
    }

    #[test]
    fn log_filter_applies_level_of_span_to_its_module() {
        let parsed = parse("warn,macula_infra[call{to=1,by=2}]=debug").unwrap();
        assert!(parsed.would_enable("macula_infra::rpc", &Level::DEBUG));
        assert!(!parsed.would_enable("macula_core", &Level::INFO));
        assert!(parse("[call]=debug").unwrap().would_enable("macula_core", &Level::DEBUG));
    }

    #[test]
    fn log_level_of_program_changes_while_it_runs() {
        let _only = SUBSCRIBER.lock();
        let (layer, _log) = log_layer::<Registry>("off").unwrap();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), || {
            set_log_level("program=info").unwrap().unwrap();
            assert!(tracing::enabled!(target: "program", Level::INFO));
            assert!(!tracing::enabled!(target: "program", Level::DEBUG));
            set_log_level("program=debug").unwrap().unwrap();
            assert!(tracing::enabled!(target: "program", Level::DEBUG));
            assert!(set_log_level("info=debug=").unwrap().is_err());
            set_log_level("default").unwrap().unwrap();
            assert!(!tracing::enabled!(target: "program", Level::ERROR));
        });
    }

    #[test]
    fn log_keeps_line_after_library_asks_for_refused_level() {
        crate::tests::in_own_process(&[], async || {
            let (lines, queue) = super::sync_channel(2);
            let filter = parse("info,program=debug").unwrap();
            let (layer, _change) =
                filtered_layer::<Registry>(filter, Format::Json, super::LineWriter::new(lines));
            // The command has such a layer if it exports no traces.
            let subscriber = tracing_subscriber::registry().with(layer).with(None::<Identity>);
            tracing::subscriber::with_default(subscriber, || {
                assert_eq!(LevelFilter::current(), LevelFilter::DEBUG);
                let _is_enabled = tracing::enabled!(target: "openraft", Level::DEBUG);
                tracing::warn!("logged");
                tracing::debug!("refused");
            });
            let queued: Vec<_> = queue.try_iter().collect();
            let [super::LogEntry::Line(line)] = &queued[..] else {
                panic!("{} lines", queued.len())
            };
            assert!(String::from_utf8_lossy(line).contains("logged"));
        });
    }

    #[test]
    fn log_refuses_unknown_format() {
        crate::tests::in_own_process(&[("MACULA_LOG_FORMAT", "xml")], async || {
            let error = super::start_log("info").unwrap_err().to_string();
            assert_eq!(error, "environment MACULA_LOG_FORMAT: \"xml\" is neither text nor json");
        });
    }

    #[test]
    fn log_writer_waits_for_line_after_drop_of_guard_until_reader_is_late() {
        use std::io::Write as _;

        use super::LogEntry::{End, Line};

        let (lines, queue) = super::sync_channel(8);
        let mut writer = super::LineWriter::new(lines);
        drop(super::LogGuard(writer.clone()));
        writer.write_all(b"first").unwrap();
        writer.write_all(b"second").unwrap();
        let queued: Vec<_> = queue.try_iter().collect();
        assert!(matches!(&queued[..], [End(_), Line(_), End(_), Line(_)]));
    }

    #[test]
    fn log_writer_drops_lines_and_never_waits_at_a_full_queue() {
        use std::io::Write as _;

        let (lines, queue) = super::sync_channel(1);
        let mut writer = super::LineWriter::new(lines);
        writer.write_all(b"first").unwrap();
        writer.write_all(b"second").unwrap();
        writer.flush().unwrap();
        let queued: Vec<_> = queue.try_iter().collect();
        assert!(matches!(&queued[..], [super::LogEntry::Line(line)] if line == b"first"));
    }

    #[test]
    fn log_flush_gives_up_at_a_full_queue_and_stays_behind_its_lines() {
        use std::io::Write as _;

        let (lines, queue) = super::sync_channel(1);
        let mut writer = super::LineWriter::new(lines);
        writer.write_all(b"first").unwrap();
        assert!(!writer.wait_written());

        drop(writer);
        let queued: Vec<_> = queue.iter().collect();
        assert!(matches!(&queued[..], [super::LogEntry::Line(_), super::LogEntry::End(_)]));
    }
}
