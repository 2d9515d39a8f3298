//! Sharding of the subscribers of one prefix over several keys of the directory.
//!
//! A key of the directory returns a few hundred nodes at most, and stores no more than a thousand.
//! So a prefix gets more keys with more subscribers. The first is its own name. The next two each
//! take half of the nodes, by the first bit of their ids. Then follow four by the first two bits,
//! and so on. The keys form a prefix hash tree (Ramabhadran, Ratnasamy, Hellerstein and Shenker,
//! PODC 2004) without a coordinator. Each node now and then counts the nodes at the deepest of its
//! own keys. If that key is crowded, the node also announces itself at the next one. If that key
//! and the one above are nearly empty, it withdraws from the deepest. A publisher starts at the
//! prefix, and searches both halves of each key with many nodes. It finds all subscribers once they
//! have noticed their number.
//!
//! For n subscribers that takes about n/10 searches, and some minutes after n have subscribed at
//! once. A publisher remembers at most 8,192 nodes of one prefix.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use macula_core::backoff::exponential_delay;
use macula_core::deadlines::TimerQueue;
use macula_core::identity::NodeId;
use macula_core::random::SeededRng;

use super::api::Output;

/// Number of nodes from which a key is crowded. One search nearly always finds that many.
pub(crate) const CROWDED_AT: usize = 64;

/// Number of nodes at a key from which a publisher also searches both halves.
pub(crate) const SPLIT_AT: usize = CROWDED_AT / 2;

/// Maximum number of times that a prefix is halved.
const DEPTH_MAX: u8 = 10;

/// Initial interval at which a node counts the nodes at its own key.
const COUNT_INITIAL: Duration = Duration::from_secs(5);

/// Maximum interval at which a node counts the nodes at its own key.
const COUNT_MAX: Duration = Duration::from_secs(320);

/// Separates a prefix from the bits of a shard. No topic contains it.
const SEPARATOR: char = '~';

/// Returns the key of a prefix at which a node is announced, for a number of halvings.
pub(crate) fn key(prefix: &str, node: NodeId, depth: u8) -> Arc<str> {
    if depth == 0 {
        return prefix.into();
    }
    let bits = node.as_bytes().iter().flat_map(|byte| (0..8).rev().map(move |bit| byte >> bit & 1));
    let bits = bits.take(depth.into()).map(|bit| if bit == 0 { '0' } else { '1' });
    prefix.chars().chain([SEPARATOR]).chain(bits).collect::<String>().into()
}

/// Returns the prefix of a key, and the number of halvings.
pub(crate) fn prefix_of(key: &str) -> (&str, u8) {
    let (prefix, bits) = key.split_once(SEPARATOR).unwrap_or((key, ""));
    (prefix, u8::try_from(bits.len()).unwrap_or(u8::MAX))
}

/// Returns the keys of both halves of a key.
pub(crate) fn halves(key: &str) -> Vec<Arc<str>> {
    let (_, depth) = prefix_of(key);
    if depth >= DEPTH_MAX {
        return Vec::new();
    }
    let separator = if depth == 0 { SEPARATOR.to_string() } else { String::new() };
    ['0', '1'].map(|bit| format!("{key}{separator}{bit}").into()).into()
}

/// Shards of the prefixes under which this node is announced.
#[derive(Debug)]
pub(crate) struct PrefixShards {
    local: NodeId,
    entropy: SeededRng,
    prefixes: BTreeMap<Arc<str>, PrefixShard>,
    timers: TimerQueue<Arc<str>>,
}

#[derive(Debug)]
struct PrefixShard {
    /// Depth of the deepest key at which the node is announced.
    depth: u8,
    /// Depth of the key whose nodes are being counted.
    counting: Option<u8>,
    /// Number of counts since the depth has changed.
    counts: u32,
}

impl PrefixShards {
    pub(crate) fn new(local: NodeId, entropy: SeededRng) -> Self {
        Self { local, entropy, prefixes: BTreeMap::new(), timers: TimerQueue::default() }
    }

    /// Sets the depth at which this node is announced under a prefix; `None` if it no longer is.
    pub(crate) fn on_announced(&mut self, now: Instant, prefix: Arc<str>, depth: Option<u8>) {
        match depth {
            Some(depth) => {
                let shard = PrefixShard { depth, counting: None, counts: 0 };
                self.prefixes.insert(Arc::clone(&prefix), shard);
                self.count_later(now, prefix);
            }
            None => {
                self.prefixes.remove(&prefix);
                self.timers.clear(prefix);
            }
        }
    }

    /// Schedules the next count, at a different time on each node.
    fn count_later(&mut self, now: Instant, prefix: Arc<str>) {
        let Some(shard) = self.prefixes.get_mut(&prefix) else { return };
        shard.counts = shard.counts.saturating_add(1);

        let delay = exponential_delay(COUNT_INITIAL, COUNT_MAX, shard.counts);
        let micros = u64::try_from(delay.as_micros()).unwrap_or(u64::MAX);
        let wait = delay / 2 + Duration::from_micros(self.entropy.gen_range(micros));
        self.timers.set(prefix, now + wait);
    }

    /// Returns the time of the next count.
    pub(crate) fn next(&self) -> Option<Instant> {
        self.timers.next().map(|(at, _)| at)
    }

    /// Returns the next lookup that counts the nodes at a key.
    pub(crate) fn due(&mut self, now: Instant) -> Option<Output> {
        let prefix = self.timers.due(now)?;
        let shard = self.prefixes.get_mut(&prefix)?;
        let depth = shard.depth;
        shard.counting = Some(depth);
        Some(self.count(&prefix, depth))
    }

    fn count(&self, prefix: &str, depth: u8) -> Output {
        Output::Find { prefix: key(prefix, self.local, depth), max: CROWDED_AT }
    }

    /// Processes the number of nodes at a key; `None` if the lookup failed. Returns a lookup of
    /// another key, or a changed depth.
    pub(crate) fn on_found(
        &mut self,
        now: Instant,
        at: &str,
        nodes: Option<usize>,
    ) -> Option<Output> {
        let (prefix, depth) = prefix_of(at);
        let shard = self.prefixes.get_mut(prefix)?;
        if shard.counting != Some(depth) || *key(prefix, self.local, depth) != *at {
            return None;
        }
        shard.counting = None;

        let prefix: Arc<str> = prefix.into();
        let before = shard.depth;
        match nodes {
            // The deepest key is crowded.
            Some(CROWDED_AT..) if depth == before && depth < DEPTH_MAX => shard.depth += 1,
            Some(nodes) if depth == before && depth > 0 && nodes < CROWDED_AT / 4 => {
                // The deepest key is nearly empty, but others may not know yet that there are many.
                // So the key above decides.
                shard.counting = Some(depth - 1);
                return Some(self.count(&prefix, depth - 1));
            }
            // The key above has so few nodes that publishers do not search its halves.
            Some(nodes) if depth < before && nodes < SPLIT_AT => shard.depth = depth,
            _ => {}
        }

        let depth = shard.depth;
        if depth != before {
            shard.counts = 0;
        }
        self.count_later(now, Arc::clone(&prefix));
        (depth != before).then_some(Output::Announce { prefix, depth })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use macula_core::clock::{Clock as _, TokioClock};
    use macula_core::identity::Keypair;
    use macula_core::random::SeededRng;

    use super::{CROWDED_AT, DEPTH_MAX, Output, PrefixShards, SPLIT_AT, halves, key, prefix_of};

    #[test]
    fn each_node_belongs_to_one_half_of_each_shard() {
        for number in 0..50 {
            let node = Keypair::from_seed([number; 32]).node_id();
            for prefix in ["", "a.b"] {
                for depth in 0..DEPTH_MAX {
                    let (here, below) = (key(prefix, node, depth), key(prefix, node, depth + 1));
                    assert_eq!(prefix_of(&here), (prefix, depth));
                    assert_eq!(halves(&here).iter().filter(|half| **half == below).count(), 1);
                }
            }
        }
        let node = Keypair::from_seed([1; 32]).node_id();
        assert!(halves(&key("a", node, DEPTH_MAX)).is_empty());
        assert!(key("a", node, 1).parse::<macula_core::topic::Topic>().is_err());
    }

    #[test]
    fn prefix_shards_split_when_popular_and_merge_afterwards() {
        let now = TokioClock.now();
        let local = Keypair::from_seed([1; 32]).node_id();
        let mut shards = PrefixShards::new(local, SeededRng::from_seed(1));
        shards.on_announced(now, "a".into(), Some(0));
        let count = |key: &str| Some(Output::Find { prefix: key.into(), max: CROWDED_AT });
        let announce = |depth| Some(Output::Announce { prefix: "a".into(), depth });
        let next = |shards: &mut PrefixShards| {
            let at = shards.next().unwrap();
            let Some(Output::Find { prefix, .. }) = shards.due(at) else { panic!("no count") };
            (at, prefix)
        };
        let (then, at) = next(&mut shards);
        assert_eq!(shards.on_found(then, &at, Some(CROWDED_AT - 1)), None);
        let (then, at) = next(&mut shards);
        assert_eq!(shards.on_found(then, &at, Some(CROWDED_AT)), announce(1));
        let (then, at) = next(&mut shards);
        assert_eq!(at, key("a", local, 1));
        // No other node is at the deeper key yet, while the one above is still crowded.
        assert_eq!(shards.on_found(then, &at, Some(1)), count("a"));
        assert_eq!(shards.on_found(then, "a", Some(SPLIT_AT)), None);
        let (then, at) = next(&mut shards);
        assert_eq!(shards.on_found(then, &at, None), None, "a failed lookup changes the depth");
        let (then, at) = next(&mut shards);
        assert_eq!(shards.on_found(then, &at, Some(1)), count("a"));
        assert_eq!(shards.on_found(then, "a", Some(SPLIT_AT - 1)), announce(0));
        assert!(shards.next().unwrap() < then + Duration::from_secs(10));
        shards.on_announced(then, "a".into(), None);
        assert_eq!((shards.next(), shards.on_found(then, "a", Some(99))), (None, None));
    }

    #[test]
    fn shard_key_has_leading_bits_of_node_id() {
        for number in 0..4 {
            let node = Keypair::from_seed([number; 32]).node_id();
            let [first, second, ..] = *node.as_bytes();
            assert_eq!(&*key("a", node, 10), format!("a~{first:08b}{:02b}", second >> 6));
        }
    }

    /// Starts a count at a depth, and answers with the numbers of nodes at some depths. Returns the
    /// output for the last answer.
    fn after_counts(depth: u8, counts: &[(u8, usize)]) -> Option<Output> {
        let local = Keypair::from_seed([1; 32]).node_id();
        let mut shards = PrefixShards::new(local, SeededRng::from_seed(1));
        shards.on_announced(TokioClock.now(), "a".into(), Some(depth));
        let now = shards.next().unwrap();
        let mut output = shards.due(now);
        for (depth, nodes) in counts {
            output = shards.on_found(now, &key("a", local, *depth), Some(*nodes));
        }
        output
    }

    #[test]
    fn prefix_shards_split_only_deepest_key_up_to_maximum_depth() {
        let deepest = Output::Announce { prefix: "a".into(), depth: DEPTH_MAX };
        assert_eq!(after_counts(DEPTH_MAX - 1, &[(DEPTH_MAX - 1, CROWDED_AT)]), Some(deepest));
        assert_eq!(after_counts(DEPTH_MAX, &[(DEPTH_MAX, CROWDED_AT)]), None);
        assert_eq!(after_counts(1, &[(1, 1), (0, CROWDED_AT)]), None);
    }

    #[test]
    fn prefix_shards_consider_merge_only_when_deepest_key_is_nearly_empty() {
        let parent = Output::Find { prefix: "a".into(), max: CROWDED_AT };
        assert_eq!(after_counts(1, &[(1, 15)]), Some(parent));
        assert_eq!(after_counts(1, &[(1, 16)]), None);
        assert_eq!(after_counts(1, &[(0, 1)]), None, "used a count that was not requested");
    }
}
