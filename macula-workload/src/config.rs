//! Configuration of a node: a TOML file, then the environment, then `--set`.
//!
//! Later layers override single keys of earlier ones. All keys are optional; [`Config::reference`]
//! has each of them with its default. An unknown key, path or variable is an error, which names its
//! position and the legal ones. [`Config::load`] reports the errors of all layers at once, so that
//! a user can fix them in one pass.
//!
//! | layer | written as | position of an error |
//! |---|---|---|
//! | file | TOML | `macula.toml:12:3` |
//! | environment | `MACULA_NODE__NAME=red` | `environment MACULA_NODE__NAME` |
//! | | `MACULA_SET='node.name=red;node.shutdown=9s'` | `environment MACULA_SET node.name` |
//! | flags | `--set node.name=red` | `--set node.name` |
//!
//! Outside of files a string needs no quotes, because shells remove them.
//!
//! Settings of supervision paths are checked twice. Parsing needs no tree. [`Config::overrides`]
//! then checks the settings against the declared tree. It validates each policy with its override,
//! by the rules that supervisors apply to policies from code.
//!
//! All keys form one tree of tables. The parser, the variables of the environment, the reference and
//! the JSON schema follow from it. Most keys are fields of structs that
//! [`settings!`](macula_core::settings!) declares.
//!
//! The parser uses neither serde nor figment, because an error needs its line. Derived
//! deserializers of serde stop at the first error. They also lose the position of a value, which
//! the later check of the tree needs. figment knows the file but not the line. `toml` keeps a span
//! for each key and value of its [`DeTable`](toml::de::DeTable).

mod access;
mod address;
mod checks;
mod compat;
mod entry;
mod error;
mod initial;
mod keys;
mod layers;
mod metered;
mod postgres;
mod reference;
mod secret_files;
mod sections;
mod sources;
mod suggest;
mod supervision;
mod table;
mod text;
mod tree;

#[cfg(test)]
mod tests;

pub use crate::identity::Tls;
#[doc(hidden)]
pub use address::{dialled, listened};
#[doc(hidden)]
pub use error::FAULTS_MAX;
pub use error::{Diagnostic, Error, NoChildrenReason, Problem, SourceLocation};
#[doc(hidden)]
pub use layers::FILE_LEN_MAX;
pub(crate) use layers::FILE_NAME;
pub use macula_core::features::{Feature, Rollout};
#[doc(hidden)]
pub use macula_workload_operations::setting::Setting;
pub(crate) use sections::CONSENSUS;
pub use sections::{
    AdminEndpointSection, AdminSection, AnonymousSection, Config, ConsensusSection, CrdtSection,
    DataPath, DhtSection, EntitiesSection, Listen, MeshSection, NodeSection, RuntimeSection,
};

// For the `macula` command.
#[doc(hidden)]
pub use self::{
    initial::InitialConfig, postgres::diagnose_postgres, reference::main_reference,
    secret_files::secret_files, sections::data_folder,
};

#[doc(hidden)]
pub use self::compat::{Admin, Childless, Consensus, Crdt, Dht, Fault, Mesh, Node, Place, Spot};
