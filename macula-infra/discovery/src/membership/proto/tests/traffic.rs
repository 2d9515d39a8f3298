//! Members behind slow links, and stalls of the node itself.

use std::time::{Duration, Instant};

use macula_core::machine::Machine as _;
use macula_core::sim::Address;

use super::super::super::event::{DepartureKind, Event};
use super::super::super::update::AccusedStatus;
use super::super::GossipBody;
use super::directed::{claim, events, message_from, sent, swim, tell, wake};
use super::{Config, Input, Output, Swim, ms, node, secs};

/// Member that responds to no ping. The others respond at once.
const SLOW: u32 = 1;

/// Number of other members.
const OTHERS: u32 = 3;

/// Node whose connection to the slow member has some traffic.
struct Observer {
    swim: Swim,
    now: Instant,
    round_trip: Duration,
    /// Incarnation of the slow member on its connection.
    life: u64,
    /// Time after which no packet of the slow member arrives.
    silent_at: Instant,
}

impl Observer {
    /// Creates a node that has measured the short round trips of the other members.
    fn new(round_trip: Duration) -> Self {
        let (mut swim, now) = swim(OTHERS, Config::default());
        (0..20).for_each(|_| swim.round_trip.sample(ms(1)));
        Self { swim, now, round_trip, life: 1, silent_at: now }
    }

    fn tell(&mut self, input: Input) -> Vec<Event> {
        let outputs = tell(&mut self.swim, self.now, input);
        self.respond(&outputs)
    }

    fn respond(&mut self, outputs: &[Output]) -> Vec<Event> {
        let (mut seen, slow) = (events(outputs), node(Address(SLOW)));
        for number in SLOW + 1..=OTHERS {
            for message in sent(outputs, number) {
                let response = match message.body {
                    GossipBody::Ping { nonce } => GossipBody::Ack { nonce },
                    GossipBody::PingReq { nonce, .. } => GossipBody::Nack { nonce },
                    _ => continue,
                };
                seen.extend(self.tell(message_from(number, Vec::new(), response)));
            }
        }
        for output in outputs {
            if matches!(output, Output::CheckTraffic { nodes, .. } if nodes.contains(&slow)) {
                let (received_at, round_trip) = (self.now.min(self.silent_at), self.round_trip);
                let traffic = Input::Traffic {
                    node: slow,
                    incarnation: self.life,
                    received_at,
                    round_trip,
                    is_relayed: false,
                };
                seen.extend(self.tell(traffic));
            }
        }
        seen
    }

    fn wake_at(&mut self, now: Instant) -> Vec<Event> {
        self.now = now;
        // As in a mesh with pending updates, heartbeats replace no probe.
        self.swim.heartbeats.clear();
        let outputs = wake(&mut self.swim, now);
        self.respond(&outputs)
    }

    /// Handles each deadline on time, and returns the first event.
    fn next_event(&mut self, within: Duration) -> Option<Event> {
        let end = self.now + within;
        while let Some((at, _)) = self.swim.poll_timeout().filter(|(at, _)| *at <= end) {
            if let Some(event) = self.wake_at(at).first() {
                return Some(*event);
            }
        }
        self.now = end;
        None
    }

    /// Handles each deadline 300 ms late, and returns the first event.
    fn next_event_while_starved(&mut self, within: Duration) -> Option<Event> {
        let end = self.now + within;
        while self.now < end {
            let (deadline, _) = self.swim.poll_timeout().unwrap();
            if let Some(event) = self.wake_at(deadline.max(self.now) + ms(300)).first() {
                return Some(*event);
            }
        }
        None
    }

    /// Handles deadlines until the slow member is probed. Returns the time of the ping.
    fn until_probed(&mut self) -> Instant {
        while !self.swim.probed.contains(&node(Address(SLOW))) {
            let (at, _) = self.swim.poll_timeout().unwrap();
            assert_eq!(self.wake_at(at), []);
        }
        self.now
    }

    fn report_slow_member_down(&mut self) {
        let report =
            message_from(2, vec![claim(SLOW, 0, AccusedStatus::Down, 2)], GossipBody::Gossip);
        assert_eq!(self.tell(report), [suspected()]);
    }
}

fn suspected() -> Event {
    Event::Suspected { node: node(Address(SLOW)), life: 1 }
}

fn crashed() -> Event {
    Event::Gone { node: node(Address(SLOW)), life: 1, how: DepartureKind::Crashed }
}

#[test]
fn member_is_not_suspected_while_its_packets_arrive() {
    let mut observer = Observer::new(ms(1));
    observer.silent_at += secs(60);
    assert_eq!(observer.next_event(secs(60)), None);
    assert!(observer.swim.stats().indirect > 10, "the member was not probed");
    assert_eq!(observer.next_event(secs(4)), Some(suspected()));
    assert_eq!(observer.next_event(secs(5)), Some(crashed()));
    assert_eq!(observer.next_event(secs(1)), None);
    assert!(observer.swim.watched.is_empty(), "a departed member is still watched");
}

#[test]
fn member_that_others_report_down_stays_while_its_packets_arrive() {
    let mut observer = Observer::new(ms(1));
    observer.silent_at += secs(60);
    observer.report_slow_member_down();
    assert_eq!(observer.next_event(secs(62)), Some(crashed()));
    assert_eq!(observer.now, observer.silent_at + Config::default().suspicion_min);
}

#[test]
fn timeouts_follow_round_trip_of_member() {
    // A probe takes three response timeouts, and a suspect has at least four.
    for (round_trip, probe, suspicion) in
        [(1, 300, 1_000), (400, 2_400, 3_200), (9_000, 3_000, 4_000)]
    {
        let mut observer = Observer::new(ms(round_trip));
        let pinged_at = observer.until_probed();
        assert_eq!(observer.next_event(secs(9)), Some(suspected()));
        assert_eq!(observer.now - pinged_at, ms(probe), "probe at {round_trip} ms");

        let mut observer = Observer::new(ms(round_trip));
        let reported_at = observer.now;
        observer.report_slow_member_down();
        assert_eq!(observer.next_event(secs(9)), Some(crashed()));
        assert_eq!(observer.now - reported_at, ms(suspicion), "suspicion at {round_trip} ms");
    }
}

#[test]
fn packets_of_later_incarnation_do_not_keep_member_alive() {
    let mut observer = Observer::new(ms(1));
    (observer.life, observer.silent_at) = (2, observer.now + secs(60));
    observer.report_slow_member_down();
    assert_eq!(observer.next_event(secs(2)), Some(crashed()));
}

#[test]
fn timeout_of_member_shrinks_after_fast_response() {
    let (mut observer, slow) = (Observer::new(ms(400)), node(Address(SLOW)));
    observer.silent_at += secs(60);
    assert_eq!(observer.next_event(secs(10)), None);
    observer.until_probed();
    assert_eq!(observer.swim.response_timeout(slow), ms(800));
    while observer.swim.probed.contains(&slow) {
        assert_eq!(observer.next_event(ms(10)), None);
    }
    observer.until_probed();
    let (nonce, _) = observer.swim.probes.iter().find(|(_, probe)| probe.target == slow).unwrap();
    let response = message_from(SLOW, Vec::new(), GossipBody::Ack { nonce: *nonce });
    assert_eq!(observer.tell(response), []);
    assert_eq!(observer.swim.response_timeout(slow), ms(100));
}

#[test]
fn stalled_node_reads_packets_before_it_suspects_a_member() {
    let mut observer = Observer::new(ms(1));
    let pinged_at = observer.until_probed();
    assert_eq!(observer.next_event(ms(250)), None);
    assert_eq!(observer.wake_at(pinged_at + secs(30)), []);
    observer.silent_at = observer.now + ms(10);
    assert_eq!(observer.next_event(ms(300)), None);
    assert_eq!(observer.swim.stats().failed, 0);
}

#[test]
fn starved_node_declares_no_member_crashed_until_it_runs_again() {
    let mut observer = Observer::new(ms(1));
    observer.report_slow_member_down();
    for _ in 0..100 {
        assert_eq!(observer.wake_at(observer.now + ms(250)), []);
    }
    assert_eq!(observer.next_event(secs(2)), Some(crashed()));
}

#[test]
fn node_with_a_short_stall_in_each_second_removes_crashed_member_in_the_end() {
    let mut observer = Observer::new(ms(1));
    observer.report_slow_member_down();
    let event = (0..200).find_map(|_| {
        let (deadline, _) = observer.swim.poll_timeout().unwrap();
        let late = observer.wake_at(deadline + ms(150)).first().copied();
        late.or_else(|| observer.next_event(ms(500)))
    });
    assert_eq!(event, Some(crashed()));
}

#[test]
fn node_that_is_always_starved_removes_only_the_crashed_member() {
    let mut observer = Observer::new(ms(1));
    observer.silent_at = observer.now + secs(300);
    assert_eq!(observer.next_event_while_starved(secs(300)), None);

    let suspected = observer.next_event_while_starved(secs(20));
    assert!(matches!(suspected, Some(Event::Suspected { .. })), "{suspected:?}");
    assert_eq!(observer.next_event_while_starved(secs(10)), Some(crashed()));
}

#[test]
fn node_that_is_always_starved_keeps_suspect_while_its_packets_arrive() {
    let mut observer = Observer::new(ms(1));
    observer.silent_at = observer.now + secs(300);
    observer.report_slow_member_down();
    assert_eq!(observer.next_event_while_starved(secs(300)), None);
    assert_eq!(observer.next_event_while_starved(secs(10)), Some(crashed()));
}
