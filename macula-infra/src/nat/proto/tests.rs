//! The state machines of two nodes and a relay, on a simulated network with NATs.

mod network;
mod scenarios;
mod world;
