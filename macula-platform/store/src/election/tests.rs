//! Elections, from one machine to worlds of nodes.

pub(crate) mod campaigns;
mod clients;
mod machine;
pub(crate) mod pause;
pub(crate) mod world;
mod worlds;
