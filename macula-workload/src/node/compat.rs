//! Names of release 546fc10.

use macula_core::supervision::ChildSpec;

use super::{Error, tree_spec};

#[doc(hidden)]
#[deprecated(note = "renamed to `tree_spec`")]
pub fn declared_tree() -> Result<ChildSpec, Error> {
    tree_spec()
}
