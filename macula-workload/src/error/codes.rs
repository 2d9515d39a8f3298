//! Codes of the public errors of this crate, and conversions of the errors that have no variant of their own.

use macula_core::error_code::ErrorCode::{Conflict, Failed, Invalid};

use super::Error;
use crate::admin::nodes;
use crate::crdt::limits;
use crate::transport::tls;
use crate::{
    admin, bootstrap, config, consensus, crdt, dht, identity, kv, node, pubsub, remote,
    supervision, telemetry, transport,
};

macula_core::error_codes! {
    config::Error { _ => Invalid }
    identity::Error {
        Self::InUse { .. } => Conflict,
        Self::Enrolment(error) => error.code(),
        Self::File(_) | Self::NoEntropy(_) => Failed,
        _ => Invalid,
    }
    node::Error {
        Self::Identity(error) => error.code(),
        Self::Policies(error) => error.code(),
        Self::Config(_) | Self::InvalidId(_) | Self::Workloads(_) | Self::VoterFiles(_) | Self::EntityStore(_) => Invalid,
        _ => Failed,
    }
    node::RunError { _ => Failed }
    node::SingletonError + may_have_run {
        Self::Invalid(error) => error.code(),
        Self::Admin(error) => error.code(),
    }
    node::StopError { _ => Failed }
    node::UnusedVoterFiles { _ => Invalid }
    Error + may_have_run {
        Self::Config(error) => error.code(),
        Self::Identity(error) => error.code(),
        Self::Node(error) => error.code(),
        Self::Run(error) => error.code(),
        Self::Stopping(error) => error.code(),
        Self::Supervisor(error) => error.code(),
        Self::Tree(error) => error.code(),
        Self::Partition(error) => error.code(),
        Self::Singleton(error) => error.code(),
        Self::Actor(error) => error.code(),
        Self::Pool(error) => error.code(),
        Self::InvalidId(error) => error.code(),
        Self::InvalidTopic(error) => error.code(),
        Self::Kv(error) => error.code(),
        Self::Watch(error) => error.code(),
        Self::Backup(error) => error.code(),
        Self::Election(error) => error.code(),
        Self::Deposed(error) => error.code(),
        Self::Guard(error) => error.code(),
        Self::Stale(error) => error.code(),
        Self::Crdt(error) => error.code(),
        Self::Register(error) => error.code(),
        Self::Entity(error) => error.code(),
        Self::Publish(error) => error.code(),
        Self::Subscribe(error) => error.code(),
        Self::Payload(error) => error.code(),
        Self::Serve(error) => error.code(),
        Self::Call(error) => error.code(),
        Self::Locate(error) => error.code(),
        Self::Connect(error) => error.code(),
        Self::InvalidNodeId(error) => error.code(),
        #[cfg(feature = "log")]
        Self::Log(error) => error.code(),
        Self::Dht(error) => error.code(),
        Self::Subsystem(code, _) => *code,
        Self::Io(_) | Self::Other(_) => Failed,
    }
}

macro_rules! subsystem_errors {
    ($($error:ty),* $(,)?) => {$(
        impl From<$error> for Error {
            fn from(error: $error) -> Self {
                Self::Subsystem(error.code(), Box::new(error))
            }
        }
    )*};
}

subsystem_errors! {
    admin::Error, bootstrap::InvalidSeed, consensus::Error, consensus::InvalidClusterConfig, consensus::RebuildError,
    consensus::RecoverError, crdt::UpdateFailure, dht::MembersUnknown, kv::InvalidStoreConfig,
    kv::command::KvRejection, limits::InvalidLimit, limits::UpdateRefused, node::UnusedVoterFiles,
    nodes::NodeResolveError, pubsub::SubscriberUncertainty, remote::CallRefusal, remote::Interruption, remote::TooManyHeaders,
    remote::Unavailability, supervision::ExitReason, telemetry::AlreadyInstalled, tls::IncompleteCredentials,
    tls::InvalidJoinToken, tls::PeerVerifyError, transport::DialError,
}
