//! Failures of admin requests, and their forms at the socket and over HTTP.

use std::fmt::Display;

use macula_core::error_code::ErrorCode;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Maximum length of an invalid text that an error repeats, in characters.
const SHOWN_MAX: usize = 64;

/// Reason why a request has failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, JsonSchema)]
#[schemars(rename = "Failure")]
pub(crate) struct RequestFailure {
    /// Reason of the failure, with the next step.
    #[serde(rename = "error")]
    pub(super) message: String,
    #[schemars(schema_with = "code_schema")]
    pub(super) code: ErrorCode,
    /// True if the request may have had an effect, so that a retry may have it twice.
    may_have_run: bool,
}

fn code_schema(_generator: &mut SchemaGenerator) -> Schema {
    let codes: Vec<_> = ErrorCode::ALL.iter().map(ToString::to_string).collect();
    // An enumeration would break generated clients with the next code.
    let description =
        format!("Kind of the failure: {}. Later releases may add codes.", codes.join(", "));
    json_schema!({ "type": "string", "description": description })
}

impl RequestFailure {
    pub(super) fn new(code: ErrorCode, message: impl Display) -> Self {
        Self { message: message.to_string(), code, may_have_run: code.may_have_run() }
    }

    /// Returns the refusal of a request that can never succeed.
    pub(super) fn invalid(message: impl Display) -> Self {
        Self::new(ErrorCode::Invalid, message)
    }

    /// Returns the refusal of a request that may succeed later.
    pub(super) fn unavailable(message: impl Display) -> Self {
        Self::new(ErrorCode::Unavailable, message)
    }

    /// Names the field of the request that is the reason.
    pub(super) fn of_field(self, name: &str) -> Self {
        Self { message: format!("{name}: {}", self.message), ..self }
    }

    /// Returns the lines for a client of the socket. Clients of release 0.1.0 read only the first one.
    pub(super) fn lines(self) -> Vec<SocketResponse> {
        match self.code {
            ErrorCode::Invalid => vec![SocketResponse::Wrong(self.message)],
            code => vec![SocketResponse::Error(self.message), SocketResponse::Code(code)],
        }
    }
}

macro_rules! from_errors {
    ($($error:ty),* $(,)?) => {$(
        impl From<$error> for RequestFailure {
            fn from(error: $error) -> Self {
                Self::new(error.code(), error)
            }
        }
    )*};
}

from_errors! {
    macula_platform::consensus::RebuildError,
    macula_platform::consensus::RecoverError,
    macula_platform::crdt::Error,
    macula_infra::dht::Error,
    macula_platform::election::Error,
    macula_infra::enrolment::Error,
    macula_platform::entity::Error,
    macula_platform::kv::Error,
    macula_platform::kv::InvalidBackup,
    macula_platform::kv::WatchError,
    crate::drain::CancelDrainError,
    macula_infra::pubsub::PublishError,
    macula_infra::pubsub::SubscribeError,
    macula_infra::remote::CallError,
    macula_core::supervision::AdminError,
    macula_core::topic::InvalidTopic,
    super::nodes::NodeResolveError,
}

/// Line of JSON that a node sends to a client of the socket.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SocketResponse {
    Ok(Value),
    Error(String),
    /// Code of the error in the previous line.
    Code(ErrorCode),
    /// The request is invalid.
    Wrong(String),
}

/// Returns the beginning of an invalid text, for an error.
pub(super) fn shortened(text: &str) -> String {
    text.chars().take(SHOWN_MAX).collect()
}
