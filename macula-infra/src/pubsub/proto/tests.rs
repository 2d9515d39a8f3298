//! Brokers on a faulty network, against what their subscribers see.

mod broadcast;
mod churn;
mod directed;
mod faults;
mod found;
mod groups;
mod large;
mod lost_interests;
mod retained;
mod world;
