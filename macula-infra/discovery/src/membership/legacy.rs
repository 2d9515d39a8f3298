//! Support for members of release 0.1.0.

/// Version of the releases whose node records have none.
pub(super) const FIRST_RELEASE: &str = "0.1.0";
