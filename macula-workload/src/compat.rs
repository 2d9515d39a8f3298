//! Items that exist only for the programs of earlier releases.
//!
//! The former names of this crate's own items are in `config::compat`, `identity::compat` and `node::compat`, because
//! they would form import cycles here.

mod methods;
pub(crate) mod paths;
