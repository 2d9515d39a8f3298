//! Codes of the public errors of this crate.

use crate::error_code::ErrorCode::Invalid;
use crate::{identity, settings, topic};

crate::error_codes! {
    identity::InvalidNodeId { _ => Invalid }
    settings::InvalidValue { _ => Invalid }
    topic::InvalidTopic { _ => Invalid }
}

#[cfg(test)]
mod tests {
    use crate::error_code::ErrorCode;
    use crate::wire::{decode, encode};

    #[test]
    fn codes_keep_their_names_and_later_ones_count_as_unknown() {
        let names: Vec<_> = ErrorCode::ALL.iter().map(ToString::to_string).collect();
        let expected = "invalid not_found unauthenticated forbidden conflict full overloaded unavailable \
                        unsupported undecodable gap failed unknown";
        assert_eq!(names.join(" "), expected);
        assert_eq!(decode(&encode("later").unwrap()), Ok(ErrorCode::Unknown));
    }
}
