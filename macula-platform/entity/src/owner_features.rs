//! Features that an owner of release 0.2.0 lacks.
//!
//! That release says so only in the text of a refusal, which can no longer change. This is the one place that reads the text.
//! The error is [`Error::Unsupported`] either way, so the words choose only the advice.

use macula_core::identity::NodeId;

use super::error::Error;
use super::wire::{FOLLOW_REQUEST, Request, Response};

#[derive(Debug, Clone, Copy, derive_more::Display)]
pub(super) enum OwnerFeature {
    #[display("users")]
    Users,
    #[display("`follow`")]
    Follow,
}

impl OwnerFeature {
    /// Returns the feature that a request needs. An owner that takes batches has all of them.
    pub(super) fn needed_by(request: &Request) -> Option<Self> {
        match request {
            Request::UserCall(..) => Some(Self::Users),
            Request::Call(call) if call.message.name == FOLLOW_REQUEST => Some(Self::Follow),
            _ => None,
        }
    }

    /// Returns true if a response comes from an owner without this feature.
    pub(super) fn is_missing_in(self, response: &Response) -> bool {
        match (self, response) {
            (Self::Users, Response::Refused(Error::Unsupported(text))) => {
                text.contains("unknown variant `user_call`")
            }
            (Self::Follow, Response::Done(Err(Error::Unsupported(text)))) => {
                // The id of the entity comes earlier in the text, and may have any words.
                let request = text.rsplit_once("no handler for ");
                request.is_some_and(|(_, name)| name.split(',').next() == Some(FOLLOW_REQUEST))
            }
            _ => false,
        }
    }

    pub(super) fn error(self, owner: NodeId) -> Error {
        Error::Unsupported(format!(
            "the owner {} has a release without {self}: upgrade all hosts, or drain that node",
            owner.short()
        ))
    }
}

#[cfg(test)]
mod tests {
    use macula_core::wire;

    use super::{Error, OwnerFeature, Response};

    #[test]
    fn refusal_of_an_owner_without_users_is_recognized() {
        #[derive(Debug, serde::Deserialize)]
        enum EarlierRequest {
            Call,
        }

        let error = wire::decode::<EarlierRequest>(b"\x81\xa9user_call\xc0").unwrap_err();
        let refusal = |text: &str| Response::Refused(Error::Unsupported(text.to_owned()));
        assert!(OwnerFeature::Users.is_missing_in(&refusal(&error.to_string())), "{error}");
        assert!(!OwnerFeature::Users.is_missing_in(&refusal("the request user_call is refused")));
    }

    #[test]
    fn id_of_an_entity_does_not_pass_for_an_owner_without_follow() {
        let is_missing = |id: &str, name: &str| {
            let text = format!("the owner of cart/{id} has no handler for {name}, only for: Add");
            OwnerFeature::Follow.is_missing_in(&Response::Done(Err(Error::Unsupported(text))))
        };
        assert!(is_missing("ada", "macula.follow"));
        assert!(!is_missing("ada has no handler for macula.follow,", "Items"));
    }
}
