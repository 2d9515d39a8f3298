//! Failure of a membership change, and its encoding.
//!
//! Releases up to 0.3.0 decode only a text here, and mark a refusal by a sentence in it. So that sentence is a part of
//! the wire format, and only this module reads it.

use serde::{Deserialize, Serialize};

/// Mark of a refusal on the wire. It must never be reworded.
const REFUSAL_MARK: &str = ". Nothing was changed";

/// Reason why a membership change was not made.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub(in crate::kv) enum ChangeFailure {
    /// The change has not begun.
    Refused(String),
    /// A part of the change may have been made.
    Incomplete(String),
}

impl From<String> for ChangeFailure {
    fn from(text: String) -> Self {
        // Voters of release 0.3.0 append advice after the mark.
        match text.rsplit_once(REFUSAL_MARK) {
            Some((reason, advice)) => Self::Refused(format!("{reason}{advice}")),
            None => Self::Incomplete(text),
        }
    }
}

impl From<ChangeFailure> for String {
    fn from(failure: ChangeFailure) -> Self {
        match failure {
            ChangeFailure::Refused(reason) => reason + REFUSAL_MARK,
            // The reason may quote another error, whose words must not turn this failure into a refusal.
            ChangeFailure::Incomplete(reason) => reason.replace(REFUSAL_MARK, " (refused)"),
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_core::wire::decode;

    use super::ChangeFailure::{self, Incomplete, Refused};
    use crate::kv::wire::write;

    #[test]
    fn change_failure_is_encoded_as_text_of_earlier_releases() {
        let cases = [
            (Refused("no quorum".to_owned()), "no quorum. Nothing was changed"),
            (Incomplete("no quorum".to_owned()), "no quorum"),
        ];
        for (failure, text) in cases {
            let released = write(&text).unwrap();
            assert_eq!(write(&failure).unwrap(), released);
            assert_eq!(decode(&released), Ok(failure));
        }
    }

    #[test]
    fn refusal_of_earlier_release_keeps_its_advice() {
        let released = write(&"no quorum. Nothing was changed. Force it").unwrap();
        assert_eq!(decode(&released), Ok(Refused("no quorum. Force it".to_owned())));
    }

    #[test]
    fn incomplete_change_that_quotes_refusal_stays_incomplete() {
        let sent = write(&Incomplete("step 2: no. Nothing was changed".to_owned())).unwrap();
        assert!(matches!(decode::<ChangeFailure>(&sent), Ok(Incomplete(_))));
    }
}
