//! Store of entities in PostgreSQL. Programs use it through the feature `postgres` of `macula-workload`.
//!
//! | part | files |
//! |---|---|
//! | the choice of the tables, and their checks | `store`, `layout`, `checks` |
//! | the tables on one server | `plain` |
//! | the tables that Citus distributes | `citus` |
//! | dead rows: reads that skip them, and their removal | `ranges`, `vacuum` |
//! | the limit on connections, and time limits | `pool` |
//! | one session, and the end of its statements | `connection`, `cancel` |
//! | the search for the primary | `dialer` |
//! | the URL and its options | `url`, `settings` |
//! | the verification of the server | `tls` |

// Design decisions: `macula-platform/entity/DESIGN.md`.

mod cancel;
mod checks;
mod citus;
mod connection;
mod dialer;
mod error;
#[cfg(any(test, feature = "harness"))]
#[doc(hidden)]
pub mod harness;
mod layout;
mod os;
mod plain;
mod pool;
mod ranges;
mod rules;
mod settings;
mod store;
#[cfg(test)]
mod tests;
mod tls;
mod url;
mod vacuum;

pub use error::InvalidDatabaseUrl;
pub use store::PostgresStore;
