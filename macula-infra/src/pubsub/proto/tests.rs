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
mod publisher_session;
mod retained;
mod scripted;
mod subscriber;
mod subscriber_session;
mod tree_lifecycle;
mod world;
