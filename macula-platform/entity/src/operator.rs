//! Operations for operators. They work on any node, because they read the placement and the store themselves.

pub(crate) mod adoption;
pub(crate) mod copy;
mod damaged_rows;
pub(crate) mod deletion;
pub(crate) mod entries;
mod export;
pub(crate) mod inspect;
pub(crate) mod projections;
mod repair;
pub(crate) mod stored;
mod unhosted;
pub(crate) mod unhosted_call;
mod unhosted_erasure;
pub(crate) mod unknown_kinds;
