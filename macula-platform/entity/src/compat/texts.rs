//! Released texts that name the items of keepers, and arise where the system kind cannot be asked for them.

use crate::error::Error;
use crate::limits::REQUEST_LEN_MAX;

/// Returns the error of a request that sends more than its commit can take.
pub(crate) fn too_many_messages(count_max: usize) -> Error {
    Error::Invalid(format!(
        "a request may send {count_max} messages and jobs with {REQUEST_LEN_MAX} bytes in total: send the rest from a reminder"
    ))
}
