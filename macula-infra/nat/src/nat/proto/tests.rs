//! Tests of a single state machine, and of two nodes and a relay on a simulated network with NATs.

mod attempts;
mod directed;
mod links;
mod network;
mod node;
mod port_probing;
mod punching;
mod reachability;
mod scenarios;
mod world;
