//! Errors, with the server's own message and the next step. None has the password.

use std::time::Duration;

use macula_platform_entity::EntityStoreError;
use tokio_postgres::error::{DbError, Severity, SqlState};

const TRUST: &str = "name the file of the server's authority, or of its self-signed certificate, in `sslrootcert` or \
    `entities.postgres_ca_file`";

/// Advice for errors with these texts. The driver has no types for them.
const ADVICE: [(&str, &str); 8] = [
    ("does not support TLS", "write `sslmode=disable` to connect without encryption"),
    ("UnknownIssuer", TRUST),
    ("CaUsedAsEndEntity", TRUST),
    (
        "not valid for name",
        "write a name of the certificate as `host` and the address as `hostaddr`, or `sslmode=verify-ca` with `sslrootcert`",
    ),
    (
        "UnsupportedCertVersion",
        "issue the certificate again with an extension such as `subjectAltName`, which makes it X.509 version 3",
    ),
    ("password missing", "write it into the URL, since `PGPASSWORD` and `.pgpass` are not read"),
    ("unsupported startup parameter", "remove `options` from the URL, and use `ALTER ROLE … SET`"),
    ("permission denied for schema", "run `GRANT USAGE, CREATE ON SCHEMA … TO` the role"),
];

/// Reason why the file with the URL, or a file that it names, cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct InvalidDatabaseUrl(pub(crate) String);

#[derive(Debug, thiserror::Error)]
pub(crate) enum Error {
    #[error("{}", describe(.0))]
    Driver(#[from] tokio_postgres::Error),
    #[error("the server is a standby, and so read-only")]
    Standby,
    #[error("the database is read-only: see `default_transaction_read_only`")]
    ReadOnly,
    #[error("no synchronous standby has confirmed the commit: {0}")]
    Unreplicated(String),
    #[error("a worker of Citus may not have the commit yet: {0}")]
    Unconfirmed(String),
    #[error("the server has not responded within {} s", .0.as_secs())]
    Silent(Duration),
    /// The server has rolled a statement back at its time limit.
    #[error("{0}")]
    Cancelled(String),
    #[error("{0}")]
    Unusable(String),
}

impl Error {
    /// Returns true if the error shows that the server runs.
    pub(crate) fn is_response(&self) -> bool {
        matches!(self, Self::Cancelled(_) | Self::Unreplicated(_)) || self.rollback_code().is_some()
    }

    /// Returns the code with which the server has rolled a statement back. The session continues then.
    pub(crate) fn rollback_code(&self) -> Option<&SqlState> {
        let Self::Driver(error) = self else { return None };
        let is_rollback = |error: &&DbError| error.parsed_severity() == Some(Severity::Error);
        error.as_db_error().filter(is_rollback).map(DbError::code)
    }
}

impl From<Error> for EntityStoreError {
    fn from(error: Error) -> Self {
        // A panic of the server has the same code, and can follow the commit.
        match error.rollback_code() {
            // Users of a gateway see this text, and the server's message names its files.
            Some(&SqlState::DISK_FULL) => {
                Self::Full("the disk of the database has no space (SQLSTATE 53100)".to_owned())
            }
            _ => Self::Failed(format!("PostgreSQL: {error}")),
        }
    }
}

/// Appends the next step to the text of an error, if one is known.
pub(crate) fn with_advice(text: String) -> String {
    match ADVICE.iter().find(|(known, _)| text.contains(known)) {
        Some((_, advice)) => format!("{text}: {advice}"),
        None => text,
    }
}

/// Returns the text of an error without the server's detail, which can quote rows.
fn describe(error: &tokio_postgres::Error) -> String {
    with_advice(match (error.as_db_error(), std::error::Error::source(error)) {
        (Some(error), _) => format!("{} (SQLSTATE {})", error.message(), error.code().code()),
        (None, Some(cause)) => format!("{error}: {cause}"),
        (None, None) => error.to_string(),
    })
}
