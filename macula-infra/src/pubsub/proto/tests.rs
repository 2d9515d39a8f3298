//! Brokers on a faulty network, against what their subscribers see.

mod broadcast;
mod churn;
mod deploys;
mod directed;
mod faults;
mod found;
mod gaps;
mod groups;
mod jobs;
mod large;
mod lost_interests;
mod retained;
mod subscriber;
mod world;
