//! Gives the tests of each package the features that its dependencies have in the whole workspace.
//!
//! Cargo unifies features only among the packages that a command selects. So `cargo test -p NAME` would compile tokio and all
//! crates above it again, with fewer features than `cargo test --workspace` has. Each package has this one as a
//! dev-dependency, whose manifest asks for those features. `.ci/features` checks the result.
