//! Configuration errors, with their source locations and the expected values.

use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use macula_core::escape;
use macula_core::identity::{InvalidNodeId, NodeId};
use macula_core::path::{InvalidId, Path};
use macula_core::supervision::policy::IllegalPolicy;
use macula_core::topic::InvalidTopic;
use macula_infra::bootstrap::InvalidSeed;
use macula_infra::validate::InvalidValue;
use macula_platform::{consensus, crdt};

/// Maximum number of problems that one error lists. Further ones are counted.
pub const FAULTS_MAX: usize = 64;

/// Maximum number of legal words in one message.
const LEGAL_SHOWN_MAX: usize = 24;

/// Maximum length of an invalid word in a message, in characters.
const SHOWN_LEN_MAX: usize = 64;

/// Replacement in a message for text that may be a secret.
pub(super) const HIDDEN: &str = "<hidden>";

/// Parts of the name of a key whose value may be a secret.
const SECRET_KEY_PARTS: [&str; 5] = ["token", "password", "passphrase", "secret", "url"];

/// Minimum length of a text that counts as a password, in bytes.
const PASSWORD_LEN_MIN: usize = 12;

/// Minimum number of consecutive letters and digits that count as a token.
const TOKEN_LEN_MIN: usize = 16;

/// All problems of a configuration, none of which was applied.
///
/// `Display` writes a line for each problem, in the order of the layers and of the text. Text that may be a
/// secret is hidden.
pub struct Error {
    faults: Vec<Diagnostic>,
    omitted: usize,
}

impl Error {
    /// Returns the problems, at most [`FAULTS_MAX`].
    #[must_use]
    pub fn faults(&self) -> &[Diagnostic] {
        &self.faults
    }

    pub(super) const fn none() -> Self {
        Self { faults: Vec::new(), omitted: 0 }
    }

    pub(super) fn push(&mut self, fault: Diagnostic) {
        if self.faults.len() < FAULTS_MAX {
            self.faults.push(fault);
        } else {
            self.omitted += 1;
        }
    }

    pub(super) fn push_all(&mut self, faults: Vec<Diagnostic>) {
        for fault in faults {
            self.push(fault);
        }
    }

    /// Collects the problems of a result, or returns its value.
    pub(super) fn absorb<T>(&mut self, result: Result<T, Self>) -> Option<T> {
        match result {
            Ok(value) => Some(value),
            Err(error) => {
                self.omitted += error.omitted;
                self.push_all(error.faults);
                None
            }
        }
    }

    /// Sorts the problems of one text by their position.
    pub(super) fn sort(&mut self) {
        self.faults.sort_by_key(|fault| match fault.place {
            SourceLocation::File { line, column, .. } => (line, column),
            SourceLocation::WholeFile(_)
            | SourceLocation::Environment(_)
            | SourceLocation::Set(_)
            | SourceLocation::Flag(_) => (0, 0),
        });
    }

    /// Returns the value, unless a problem has been collected.
    pub(super) fn or<T>(self, value: T) -> Result<T, Self> {
        if self.faults.is_empty() { Ok(value) } else { Err(self) }
    }
}

impl From<Diagnostic> for Error {
    fn from(fault: Diagnostic) -> Self {
        Self { faults: vec![fault], omitted: 0 }
    }
}

impl Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for (index, fault) in self.faults.iter().enumerate() {
            let end = if index == 0 { "" } else { "\n" };
            write!(f, "{end}{fault}")?;
        }
        if self.omitted > 0 {
            write!(f, "\nand {} more errors", self.omitted)?;
        }
        Ok(())
    }
}

// The fields of a problem hold the input as it is, and `main` and `unwrap` print errors in this form.
impl std::fmt::Debug for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        Display::fmt(self, f)
    }
}

impl std::error::Error for Error {}

/// Problem in a configuration, with its source location.
#[derive(Debug, thiserror::Error)]
#[error("{place}: {problem}")]
pub struct Diagnostic {
    /// Source location of the problem.
    pub place: SourceLocation,
    /// Description of the problem, with the expected value.
    pub problem: Problem,
}

/// Source location of a setting.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceLocation {
    /// A character of a file.
    File {
        /// Name of the file, as the user wrote it.
        name: Arc<str>,
        /// The line, from 1.
        line: usize,
        /// The character in the line, from 1.
        column: usize,
    },
    /// A file as a whole.
    WholeFile(Arc<str>),
    /// A variable of the environment.
    Environment(Arc<str>),
    /// Assignment in the variable `MACULA_SET`, by its key.
    Set(Arc<str>),
    /// Assignment of a `--set` on the command line, by its key.
    Flag(Arc<str>),
}

impl Display for SourceLocation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::File { name, line, column } => {
                write!(f, "{}:{line}:{column}", escape::line(name))
            }
            Self::WholeFile(name) => f.write_str(&escape::line(name)),
            Self::Environment(name) => write!(f, "environment {}", escape::line(name)),
            Self::Set(key) => write!(f, "environment MACULA_SET {}", shown(key)),
            Self::Flag(key) => write!(f, "--set {}", shown(key)),
        }
    }
}

/// Kind of problem in a configuration.
#[derive(Debug, thiserror::Error)]
pub enum Problem {
    /// The file cannot be read.
    #[error("cannot read the file: {error}")]
    Unreadable {
        /// Error of the operating system.
        error: io::Error,
    },
    /// The file is too large for a configuration.
    #[error("the file exceeds the limit of {max} bytes")]
    TooLarge {
        /// The bound.
        max: u64,
    },
    /// The file is not valid UTF-8.
    #[error("the file is not UTF-8 text: save the file as UTF-8")]
    NotUtf8,
    /// The text is not TOML.
    #[error("invalid TOML: {}", escape::line(.0))]
    Syntax(String),
    /// A string without quotes in TOML.
    #[error("invalid TOML: `{}` is not a value; put strings in quotes: \"{}\"", shown(.0), shown(.0))]
    Unquoted(String),
    /// Duplicate key.
    #[error("duplicate key `{}`: remove one of them", shown(.0))]
    Duplicate(String),
    /// A `--set` or `MACULA_SET` that is not an assignment.
    #[error("not an assignment: write key=value, such as node.shutdown=10s")]
    NotAssignment,
    /// Unknown key.
    #[error(
        "unknown key `{}`; valid keys here: {}{}",
        shown(.key), list(.legal), hint(.near.as_deref())
    )]
    UnknownKey {
        /// The key.
        key: String,
        /// Valid keys of the table.
        legal: Vec<String>,
        /// Nearest valid key.
        near: Option<String>,
    },
    /// A path written as TOML tables in tables.
    #[error(
        "unknown key `{}`; write a path as one key in quotes: supervision.\"{}\"",
        shown(.key), shown(.path)
    )]
    PathInParts {
        /// The key.
        key: String,
        /// The path that was meant.
        path: String,
    },
    /// Unknown variable with the prefix `MACULA_`.
    #[error(
        "unknown variable{}; the variable of a key such as node.name is MACULA_NODE__NAME",
        hint(.near.as_deref())
    )]
    UnknownVariable {
        /// Valid variables.
        legal: Vec<String>,
        /// Nearest valid variable.
        near: Option<String>,
    },
    /// A value of another type.
    #[error("`{key}` must be {expected}, found {found}")]
    WrongType {
        /// Key of the value.
        key: String,
        /// Description of a valid value.
        expected: &'static str,
        /// Value that was found.
        found: String,
    },
    /// A string that is not a valid duration.
    #[error("`{key}` must be {expected}, found \"{}\"", shown(.found))]
    NotDuration {
        /// Key of the value.
        key: String,
        /// Description of a valid value.
        expected: &'static str,
        /// Value that was found.
        found: String,
    },
    /// Duration above the limit of timers.
    #[error(
        "`{key}` must be at most {}, found {}",
        humantime::format_duration(*.max), humantime::format_duration(*.found)
    )]
    TooLong {
        /// Key of the value.
        key: String,
        /// The bound.
        max: Duration,
        /// Value that was found.
        found: Duration,
    },
    /// A number outside its range.
    #[error("`{key}` must be from {min} to {max}, found {}", shown(.found))]
    OutOfRange {
        /// Key of the value.
        key: String,
        /// Minimum.
        min: u64,
        /// Maximum.
        max: u64,
        /// Value that was found.
        found: String,
    },
    /// A span of time outside its range.
    #[error(
        "`{key}` must be from {} to {}, found {}",
        humantime::format_duration(*.min), humantime::format_duration(*.max),
        humantime::format_duration(*.found)
    )]
    SpanOutOfRange {
        /// Key of the value.
        key: String,
        /// Minimum.
        min: Duration,
        /// Maximum.
        max: Duration,
        /// Value that was found.
        found: Duration,
    },
    /// A fraction outside its range.
    #[error("`{key}` must be from {min:?} to {max:?}, found {found:?}")]
    NumberOutOfRange {
        /// Key of the value.
        key: String,
        /// Minimum.
        min: f64,
        /// Maximum.
        max: f64,
        /// Value that was found.
        found: f64,
    },
    /// A string that is not a valid address.
    #[error(
        "`{}` must hold addresses such as \"127.0.0.1:7000\" or \"[::1]:7000\", found \"{}\"{}",
        shown(.key), shown(.found), super::address::hint(.key, .found)
    )]
    NotAddress {
        /// Key of the value.
        key: String,
        /// The text.
        found: String,
    },
    /// An address that cannot be dialled.
    #[error(
        "`{}`: cannot connect to \"{}\": use the address of a host and a port other than 0",
        shown(.key), shown(.found)
    )]
    NotDiallable {
        /// Key of the value.
        key: String,
        /// The text.
        found: String,
    },
    /// A file name that is too long for a socket.
    #[error(
        "`{}`: the file name has {found} bytes, a socket allows at most {max}", shown(.key)
    )]
    LongPath {
        /// Key of the value.
        key: String,
        /// Length of the file name, in bytes.
        found: usize,
        /// Maximum length, in bytes.
        max: usize,
    },
    /// A string that is not a valid node id.
    #[error("invalid node id \"{}\": {source}", shown(.found))]
    NotNodeId {
        /// The text.
        found: String,
        /// Error of the parser.
        source: InvalidNodeId,
    },
    /// A string that is not a valid pin.
    #[error(
        "invalid pin \"{}\": use sha256/ and 32 bytes in base64, as shown by `macula identity show`",
        shown(.found)
    )]
    NotPin {
        /// The text.
        found: String,
    },
    /// A string that is not a valid seed.
    #[error(transparent)]
    NotSeed {
        /// Error of the parser.
        source: InvalidSeed,
    },
    /// A string that is not a valid realm name.
    #[error("invalid realm name \"{}\": use 1 to 64 letters, digits or `- _ .`", shown(.found))]
    NotRealm {
        /// The text.
        found: String,
    },
    /// Transport settings that are inconsistent.
    #[error("transport: {0}")]
    Transport(InvalidValue),
    /// Pool settings that are inconsistent.
    #[error("pool: {0}")]
    Pool(InvalidValue),
    /// Mesh settings that are inconsistent.
    #[error("mesh: {0}")]
    Mesh(InvalidValue),
    /// Membership settings that are inconsistent.
    #[error("membership: {0}")]
    Membership(InvalidValue),
    /// DHT settings that are inconsistent.
    #[error("dht: {0}")]
    Dht(InvalidValue),
    /// Admin settings that are inconsistent.
    #[error("admin: {0}")]
    Admin(InvalidValue),
    /// Access rules that are inconsistent.
    #[error("access: {0}")]
    Access(InvalidValue),
    /// A required key is missing.
    #[error("`{key}` is missing")]
    Missing {
        /// The key.
        key: &'static str,
    },
    /// Array with too many entries.
    #[error("`{}` has {found} entries, at most {max} are allowed", shown(.key))]
    TooMany {
        /// Key of the value.
        key: String,
        /// The bound.
        max: usize,
        /// Number of entries.
        found: usize,
    },
    /// A string that is not a valid role.
    #[error("invalid role \"{}\": use 1 to 64 letters, digits or `- _ .`", shown(.found))]
    NotRole {
        /// The text.
        found: String,
    },
    /// A string that is not a valid name pattern.
    #[error("invalid name pattern \"{}\"{}", shown(.found), cause(.found, .source))]
    NotPattern {
        /// The text.
        found: String,
        /// Error of the parser.
        source: InvalidTopic,
    },
    /// A text is a pattern of another system.
    #[error("\"{}\" has the pattern syntax of another system: write \"{here}\"", shown(.found))]
    ForeignPattern {
        /// The text.
        found: String,
        /// The pattern to write.
        here: String,
    },
    /// Relay settings that are inconsistent.
    #[error("relay: {0}")]
    Relay(InvalidValue),
    /// Pub/sub settings that are inconsistent.
    #[error("pub/sub: {0}")]
    Pubsub(InvalidValue),
    /// Consensus settings that are inconsistent.
    #[error("consensus: {0}")]
    Consensus(consensus::InvalidClusterConfig),
    /// CRDT settings that are inconsistent.
    #[error("crdt: {0}")]
    Crdt(crdt::settings::CrdtConfigError),
    /// A word that is not one of the legal ones.
    #[error(
        "`{key}` must be one of {}, found \"{}\"{}",
        list(.legal), shown(.found), hint(.near.as_deref())
    )]
    NotOneOf {
        /// Key of the value.
        key: String,
        /// The words.
        legal: Vec<String>,
        /// Value that was found.
        found: String,
        /// Nearest valid word.
        near: Option<String>,
    },
    /// A name that no node can have.
    #[error("{}", name(.0))]
    Name(InvalidId),
    /// A string that is not a valid path.
    #[error(
        "invalid path \"{}\"{}{}", shown(.path), cause(.path, .source),
        if .path.is_empty() { "; the root is called \"root\"" } else { "" }
    )]
    NotPath {
        /// The text.
        path: String,
        /// Error of the parser.
        source: InvalidId,
    },
    /// A path that does not exist in the tree.
    #[error(
        "no actor has the path `{path}`; children of `{above}`: {}{}",
        list(.legal), hint(.near.as_deref())
    )]
    NoSuchPath {
        /// The path.
        path: Path,
        /// Longest prefix of the path that exists.
        above: Path,
        /// Names of the children below that part.
        legal: Vec<String>,
        /// Nearest valid path.
        near: Option<String>,
    },
    /// Path below an actor without declared children.
    #[error(
        "no actor has the path `{path}`: {}{}", childless(.above, *.why),
        hint(.near.as_deref())
    )]
    NoChildren {
        /// The path.
        path: Path,
        /// Longest prefix of the path that exists.
        above: Path,
        /// Reason why there are no declared children.
        why: NoChildrenReason,
        /// Nearest valid path.
        near: Option<String>,
    },
    /// A key that only supervisors have.
    #[error("`{key}` applies to supervisors, and `{path}` is a worker; valid keys here: {}", list(.legal))]
    WorkerFlag {
        /// The key.
        key: &'static str,
        /// The worker.
        path: Path,
        /// The keys that workers have.
        legal: Vec<String>,
    },
    /// A key that only children have.
    #[error(
        "`{key}` does not apply to the root; valid keys here: {}{}", list(.legal),
        if *.key == "shutdown" { " (node.shutdown limits the whole shutdown)" } else { "" }
    )]
    RootPolicy {
        /// The key.
        key: &'static str,
        /// The keys that the root has.
        legal: Vec<String>,
    },
    /// Policies that conflict, including those from the code.
    #[error("`{path}`: {source}")]
    Illegal {
        /// Path of the policies.
        path: Path,
        /// Description of the conflict.
        source: IllegalPolicy,
    },
}

/// Reason why a path has no declared children.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NoChildrenReason {
    /// The path is a worker.
    Worker,
    /// The path is a supervisor with an empty list.
    Empty,
    /// The path is a dynamic supervisor, whose children start at run time.
    Dynamic,
}

/// Returns true if user input may be a secret, by its form or by the key in front of it. No message quotes such input.
pub(super) fn may_be_secret(key: &str, text: &str) -> bool {
    let is_random = |word: &str, len_min: usize| {
        word.len() >= len_min
            && word.contains(char::is_alphabetic)
            && word.parse::<NodeId>().is_err()
            && humantime::parse_duration(word).is_err()
    };

    let key = key.to_ascii_lowercase();
    let has_secret_key = !text.is_empty() && SECRET_KEY_PARTS.iter().any(|part| key.contains(part));
    let has_credentials = text.contains("-----BEGIN")
        || text.contains("password=")
        || text.split_once('@').is_some_and(|(user, _host)| user.contains(':'))
        || (text.contains("://") && text.contains(['@', '?']));
    // Addresses and paths of keys have separators, and the words of the configuration are in lower case.
    let is_password = !text.contains(['.', ':', ' '])
        && text.contains(|c: char| c.is_uppercase() || c.is_numeric())
        && is_random(text, PASSWORD_LEN_MIN);
    let mut words = text.split(|c: char| !c.is_ascii_alphanumeric());
    let has_token = words.any(|word| is_random(word, TOKEN_LEN_MIN));

    has_secret_key || has_credentials || is_password || has_token
}

/// Returns user input for a message, as [`shown_value`] does for a value without a key.
fn shown(text: &str) -> String {
    shown_value("", text)
}

/// Shortens the value of a key for a message, escapes invisible characters, and hides a possible secret.
pub(super) fn shown_value(key: &str, text: &str) -> String {
    if may_be_secret(key, text) {
        return HIDDEN.to_owned();
    }
    let short: String = text.chars().take(SHOWN_LEN_MAX).collect();
    let mut shown = escape::line(&short).into_owned();
    if text.chars().nth(SHOWN_LEN_MAX).is_some() {
        shown.push_str("...");
    }
    shown
}

/// Returns the error of a parser as the end of a message, unless the input that it quotes may be a secret.
fn cause(text: &str, error: &dyn Display) -> String {
    if may_be_secret("", text) { String::new() } else { format!(": {error}") }
}

fn list(words: &[String]) -> String {
    let shown: Vec<&str> = words.iter().take(LEGAL_SHOWN_MAX).map(String::as_str).collect();
    let rest = words.len().saturating_sub(LEGAL_SHOWN_MAX);
    let more = if rest > 0 { format!(", and {rest} more") } else { String::new() };
    format!("{}{more}", shown.join(", "))
}

fn hint(near: Option<&str>) -> String {
    near.map(|near| format!(" (did you mean `{near}`?)")).unwrap_or_default()
}

fn name(invalid: &InvalidId) -> String {
    match invalid {
        InvalidId::Empty => "a node's name must not be empty".to_owned(),
        InvalidId::TooLong(len) => format!(
            "a node's name has at most {} bytes, found {len}",
            macula_core::path::ID_LEN_MAX
        ),
        InvalidId::Character(text, c) => format!(
            "invalid character {c:?} in the node's name \"{}\": use letters, digits and `_ - . : # @`",
            shown(text)
        ),
    }
}

fn childless(above: &Path, reason: NoChildrenReason) -> String {
    match reason {
        NoChildrenReason::Worker => format!("`{above}` is a worker and has no children"),
        NoChildrenReason::Empty => format!("`{above}` has no children"),
        NoChildrenReason::Dynamic => format!(
            "the children of `{above}` start at run time, so their policy is set only in code"
        ),
    }
}
