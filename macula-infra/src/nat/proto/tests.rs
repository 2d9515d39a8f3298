//! The state machines of two nodes and a relay, on a simulated network with NATs.

mod directed;
mod network;
mod scenarios;
mod world;
