//! Compile errors that name the features of ractor which Macula does not support.
//!
//! Cargo enables a feature for all users of a crate, and offers no test for the features of a dependency. These two change
//! ractor's traits. Each also adds an export, which makes an import below ambiguous. The compiler shows that line first.

#![expect(unused_imports, reason = "the imports only have to resolve")]

use ractor::*;

#[cfg_attr(
    not(test),
    expect(clippy::wildcard_imports, reason = "only globs can be ambiguous")
)]
use self::placeholders::*;

use self::BytesConvertable as _; // Macula does not support ractor's feature `cluster`: turn it off.
use self::async_trait as _; // Macula does not support ractor's feature `async-trait`: turn it off.

mod placeholders {
    pub(super) use std::marker::Sized as BytesConvertable;
    pub(super) use std::stringify as async_trait;
}
