//! Codes of the public errors of this crate.

use macula_core::error_code::ErrorCode::{
    Conflict, Failed, Forbidden, Full, Gap, Invalid, NotFound, Overloaded, Unavailable,
    Undecodable, Unknown, Unsupported,
};

use crate::crdt::limits;
use crate::election::fence;
use crate::kv::command;
use crate::{consensus, crdt, election, entity, kv, registers, singleton};

macula_core::error_codes! {
    command::KvRejection {
        Self::NoKey | Self::TooLong { .. } | Self::TooMany { .. } | Self::Claim { .. } | Self::NoTtl { .. }
        | Self::Unreadable(_) => Invalid,
        Self::Full { .. } => Full,
        Self::NoLease(_) | Self::NoRevision { .. } => NotFound,
        Self::Forgotten => Conflict,
    }
    consensus::Error { _ => Invalid }
    consensus::InvalidClusterConfig { _ => Invalid }
    consensus::RebuildError + may_have_run {
        Self::Client { .. } | Self::Sound { .. } | Self::Unnamed { .. } => Conflict,
        Self::Alone(_) => Unavailable,
        Self::Away { .. } | Self::Behind { .. } | Self::Outside(_) => Failed,
    }
    consensus::RecoverError + may_have_run {
        Self::NoVoter { .. } | Self::Majority { .. } => Conflict,
        Self::Away { .. } => Unavailable,
        Self::Failed { .. } => Failed,
    }
    crdt::Error + may_have_run {
        Self::Failed(failure) => failure.code(),
        Self::NoBucket { .. } | Self::BucketTooLong { .. } | Self::Encode { .. } => Invalid,
        Self::Forbidden { .. } => Forbidden,
        Self::BucketsMax { .. } => Full,
        Self::Closed { .. } => Unavailable,
        Self::DiskFull { .. } | Self::NoAnswer { .. } => Unknown,
        Self::Decode { .. } => Undecodable,
    }
    crdt::UpdateFailure + may_have_run {
        Self::Refused(refusal) => refusal.code(),
        // A write is stored on this node.
        Self::NotReached { .. } | Self::MembersUnknown { .. } | Self::Busy { .. } => Failed,
        Self::NotCovered | Self::Leaving | Self::NotLoaded => Unavailable,
        Self::Used => Conflict,
    }
    entity::Error + may_have_run {
        Self::Invalid(_) => Invalid,
        Self::Forbidden(_) => Forbidden,
        Self::Unsupported(_) => Unsupported,
        Self::Undecodable(_) => Undecodable,
        Self::Failed(_) => Failed,
        Self::Cycle(_) | Self::Conflict(_) => Conflict,
        Self::Full(_) => Full,
        Self::Overloaded(_) => Overloaded,
        Self::Unavailable(_) => Unavailable,
        Self::Unknown(_) => Unknown,
    }
    entity::EntityStoreError + may_have_run {
        Self::Fenced => Conflict,
        Self::Full(_) => Full,
        Self::Failed(_) => Unknown,
    }
    election::Error + may_have_run {
        Self::Name { .. } | Self::Ttl(_) | Self::Shutdown { .. } => Invalid,
        Self::TooMany(_) => Full,
        Self::Kv(error) => error.code(),
    }
    election::LeaderDeposed { _ => Conflict }
    fence::GuardError + may_have_run {
        Self::Stale(_) => Conflict,
        Self::Otherwise => Invalid,
        Self::Kv(error) => error.code(),
    }
    fence::Stale { _ => Conflict }
    kv::Error + may_have_run {
        Self::Unknown(_) | Self::NoChange(_) | Self::ClusterReplaced { may_be_done: true, .. }
        | Self::OtherCluster { may_be_done: true, .. } => Unknown,
        Self::Refused(rejection) => rejection.code(),
        Self::NotDone(_) | Self::OtherCluster { .. } => Unavailable,
        Self::Forbidden(_) => Forbidden,
        Self::Overloaded(_) => Overloaded,
        Self::Changing | Self::ClusterReplaced { .. } | Self::Deposed { .. } | Self::NotEmpty { .. }
        | Self::Restoring => Conflict,
        Self::Unsupported(_) => Unsupported,
        Self::Encode(_) => Invalid,
        Self::Decode { .. } => Undecodable,
    }
    kv::InvalidBackup { _ => Invalid }
    kv::WatchError {
        Self::Gap { .. } | Self::ClusterReplaced { .. } | Self::Ahead { .. } => Gap,
        Self::NoAnswer(_) => Unavailable,
        Self::Refused(rejection) => rejection.code(),
    }
    limits::InvalidLimit { _ => Invalid }
    limits::UpdateRefused {
        Self::KeyEmpty | Self::KeyTooLong { .. } | Self::ElementTooLong { .. } | Self::ValueTooLong { .. } => Invalid,
        Self::OtherKind { .. } => Conflict,
        Self::UnknownKind(_) => Unsupported,
        _ => Full,
    }
    registers::Error + may_have_run {
        Self::Refused(refusal) => refusal.code(),
        Self::Call(error) => error.code(),
        Self::Encode { .. } => Invalid,
        Self::Decode { .. } => Undecodable,
        Self::Types(error) => error.code(),
    }
    singleton::ElectedChildError {
        Self::Id(_) => Invalid,
        Self::Election(error) => error.code(),
    }
}
