//! Endpoints on the loopback interface.

mod applicants;
mod baseline;
mod bodies;
mod close;
mod log;
mod peers;
mod program;
mod sockets;

pub(crate) use self::log::TestLog;
