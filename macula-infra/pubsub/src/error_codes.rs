//! Codes of the public errors of this crate.

use macula_core::error_code::ErrorCode::{
    Forbidden, Full, Invalid, Overloaded, Unavailable, Undecodable,
};

use crate::{InvalidPayload, PublishError, SubscribeError, SubscriberUncertainty};

macula_core::error_codes! {
    SubscriberUncertainty { _ => Unavailable }
    InvalidPayload { _ => Undecodable }
    PublishError + may_have_run {
        Self::InvalidTopic(_) | Self::Encode { .. } | Self::TooLarge { .. } => Invalid,
        Self::Forbidden { .. } => Forbidden,
        Self::Expired { .. } | Self::TimedOut { .. } => Overloaded,
        Self::TooManyTopics { .. } => Full,
        Self::SubscribersUnknown(_) => Unavailable,
    }
    SubscribeError + may_have_run {
        Self::InvalidPattern(_) | Self::Group { .. } | Self::Queue { .. } => Invalid,
        Self::Forbidden { .. } => Forbidden,
        Self::Full { .. } => Full,
    }
}
