//! Endpoints on the loopback interface.

mod baseline;
mod bodies;
mod close;
mod program;
mod sockets;
