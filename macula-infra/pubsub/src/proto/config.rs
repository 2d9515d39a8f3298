//! The settings of pub/sub.

use macula_core::settings::{GIB, InvalidValue, KIB, MIB, Settings as _, check_range};

macula_core::settings! {
    /// Settings of pub/sub.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Config {
        /// Capacity of the send queue to one other node, in messages of each priority and QoS.
        pub queue_messages_max: usize = 2_048, 1..=65_536;
        /// Capacity of the send queue to one other node, in bytes. The last message may exceed it.
        pub queue_len_max: usize = 4 * MIB, 64 * KIB..=GIB;
        /// Credit of a publisher's node, in messages of each priority and QoS. They are in flight
        /// to this node, or wait for its subscribers.
        pub credit_messages: u32 = 2_048, 1..=8_192;
        /// Credit of a publisher's node, in bytes of each priority and QoS. The last message may
        /// exceed it.
        pub credit_len: u32 = 1_048_576, 65_536..=1_073_741_824;
        /// Maximum number of messages in a frame.
        pub batch_messages_max: usize = 512, 1..=512;
        /// Maximum number of nodes to which a publisher sends a topic's messages directly. If more
        /// nodes subscribe, they form a broadcast tree and forward the messages.
        pub direct_max: usize = 32, 1..=1_024;
        /// Limits of the messages that this node has published and stores for later subscribers.
        pub kept: ArchiveLimits = ArchiveLimits::default();
        /// Bug to plant in the state machine.
        #[cfg(any(test, feature = "turmoil"))]
        pub bug: Option<super::bug::PubSubDefect> = None;
    }
}

macula_core::settings! {
    /// Limits of stored messages.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct ArchiveLimits {
        /// Maximum length of all messages that this node has published and stores for later
        /// subscribers, in bytes. 0 disables the storage.
        pub len_max: usize = 64 * MIB, 0..=GIB, key "kept_len_max";
        /// Maximum length of the stored messages of one topic in bytes, without its retained
        /// message. At most `kept_len_max`.
        pub topic_len_max: usize = MIB, 0..=GIB, key "kept_topic_len_max";
        /// Maximum number of topics with stored messages.
        pub topics_max: usize = 65_536, 0..=1_000_000, key "kept_topics_max";
    }
}

impl Config {
    /// Checks the values, alone and together.
    ///
    /// # Errors
    ///
    /// [`InvalidValue`] for the first invalid value.
    pub fn check(&self) -> Result<(), InvalidValue> {
        self.check_ranges()?;
        self.kept.check_ranges()?;
        check_range("kept_topic_len_max", self.kept.topic_len_max, 0, self.kept.len_max)
    }
}

#[cfg(test)]
mod tests {
    use super::{ArchiveLimits, Config};

    #[test]
    fn config_check_reports_invalid_values() {
        let usual = Config::default();
        usual.check().unwrap();
        let kept = |topic_len_max, len_max| ArchiveLimits { topic_len_max, len_max, ..usual.kept };
        let bad = [
            (Config { batch_messages_max: 0, ..usual }, "batch_messages_max is 0"),
            (Config { credit_messages: 0, ..usual }, "credit_messages is 0"),
            (Config { credit_messages: 8_193, ..usual }, "credit_messages is 8193"),
            (Config { credit_len: 1, ..usual }, "credit_len is 1"),
            (Config { queue_messages_max: 65_537, ..usual }, "queue_messages_max is 65537"),
            (Config { queue_len_max: 65_535, ..usual }, "queue_len_max is 65535"),
            (Config { direct_max: 1_025, ..usual }, "direct_max is 1025"),
            (Config { kept: kept(9, 8), ..usual }, "kept_topic_len_max is 9"),
        ];
        for (config, begins) in bad {
            let message = config.check().unwrap_err().to_string();
            assert!(message.starts_with(begins), "{message}");
        }
    }
}
