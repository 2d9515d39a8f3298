//! Kinds and rates of injected faults.

use std::time::Duration;

/// The faults of a run. Probabilities are from 0.0 to 1.0 and hold for each message; times are
/// virtual.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Faults {
    /// The probability that a message is lost.
    pub loss: f64,
    /// The probability that a message arrives twice.
    pub duplication: f64,
    /// The probability that a message is reordered, and takes up to `reordering_max` longer. All
    /// other messages of a link arrive in order.
    pub reordering: f64,
    /// Maximum additional delay of a message out of order.
    pub reordering_max: Duration,
    /// Minimum delay of a message.
    pub delay_min: Duration,
    /// Maximum delay of a message that is not reordered.
    pub delay_max: Duration,
    /// Maximum difference between the wall clocks of nodes. Each incarnation of a node draws its
    /// own skew.
    pub skew_max: Duration,
    /// The mean time between crashes; none for no crashes.
    pub crash_every: Option<Duration>,
    /// Maximum downtime after a crash.
    pub down_max: Duration,
    /// The mean time between partitions into two random halves; none for no partitions.
    pub partition_every: Option<Duration>,
    /// Maximum duration of a partition.
    pub partition_max: Duration,
    /// The probability that a machine is woken before it is due, together with a message. The run
    /// ends if the machine acts then.
    pub early_wake: f64,
}

impl Faults {
    /// Network without faults, in which each message takes a millisecond.
    pub const NONE: Self = Self {
        loss: 0.0,
        duplication: 0.0,
        reordering: 0.0,
        reordering_max: Duration::ZERO,
        delay_min: Duration::from_millis(1),
        delay_max: Duration::from_millis(1),
        skew_max: Duration::ZERO,
        crash_every: None,
        down_max: Duration::ZERO,
        partition_every: None,
        partition_max: Duration::ZERO,
        early_wake: 0.0,
    };

    /// Heavy faults: 10% of all messages are lost, 20% reordered and 5% duplicated. A node crashes
    /// every two seconds, and a partition begins every three.
    pub const STORM: Self = Self {
        loss: 0.1,
        duplication: 0.05,
        reordering: 0.2,
        reordering_max: Duration::from_millis(200),
        delay_min: Duration::from_millis(1),
        delay_max: Duration::from_millis(50),
        skew_max: Duration::from_millis(3),
        crash_every: Some(Duration::from_secs(2)),
        down_max: Duration::from_secs(1),
        partition_every: Some(Duration::from_secs(3)),
        partition_max: Duration::from_secs(2),
        early_wake: 0.1,
    };
}
