//! Like `test-features`, for the packages that import a whole node: it adds the features of Macula's own crates.
//!
//! The crates of the lower tiers do not use it, because their tests would then compile the whole node after each change.
