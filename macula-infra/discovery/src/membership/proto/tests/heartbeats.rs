//! Liveness of connected neighbours by the packets of the transport.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_core::sim::Address;

use super::super::super::event::Event;
use super::super::{GossipBody, Message};
use super::directed::{swim, tell, wake};
use super::{Config, Input, Output, Swim, ms, node, secs};

/// Node that is connected to six neighbours.
struct Connected {
    swim: Swim,
    now: Instant,
    received_at: BTreeMap<NodeId, Instant>,
    /// True if packets of all neighbours arrive all the time.
    is_busy: bool,
    crashed: Option<NodeId>,
    transport_pings: usize,
    probes: usize,
    suspected_at: Option<Instant>,
}

impl Connected {
    fn new(is_busy: bool) -> Self {
        let (swim, now) = swim(6, Config::default());
        let received_at = (1..=6).map(|number| (node(Address(number)), now)).collect();
        let (crashed, suspected_at) = (None, None);
        let mut connected = Self {
            swim,
            now,
            received_at,
            is_busy,
            crashed,
            transport_pings: 0,
            probes: 0,
            suspected_at,
        };
        connected.run(secs(20));
        Self { transport_pings: 0, probes: 0, ..connected }
    }

    /// Records a packet of a node. Returns false if the node has crashed.
    fn receive(&mut self, node: NodeId) -> bool {
        self.crashed != Some(node) && self.received_at.insert(node, self.now).is_some()
    }

    fn tell(&mut self, input: Input) {
        tell(&mut self.swim, self.now, input).into_iter().for_each(|output| self.apply(output));
    }

    fn apply(&mut self, output: Output) {
        match output {
            Output::CheckTraffic { nodes } => {
                for node in nodes {
                    if self.is_busy {
                        self.receive(node);
                    }
                    let received_at = self.received_at[&node];
                    self.tell(Input::Traffic {
                        node,
                        incarnation: 1,
                        received_at,
                        round_trip: ms(1),
                    });
                }
            }
            Output::PingTransport { node } => {
                self.transport_pings += 1;
                self.receive(node);
            }
            Output::Send { to, message: Message { body: GossipBody::Ping { nonce }, .. } } => {
                self.probes += 1;
                if self.receive(to.node) {
                    let message = Message { updates: Vec::new(), body: GossipBody::Ack { nonce } };
                    self.tell(Input::Message { from: to.node, message });
                }
            }
            Output::Event(Event::Suspected { node, .. }) => {
                assert_eq!(Some(node), self.crashed);
                self.suspected_at.get_or_insert(self.now);
            }
            _ => {}
        }
    }

    fn run(&mut self, span: Duration) {
        let end = self.now + span;
        while let Some((at, _)) = self.swim.poll_timeout().filter(|(at, _)| *at <= end) {
            self.now = at;
            wake(&mut self.swim, at).into_iter().for_each(|output| self.apply(output));
        }
        self.now = end;
    }

    /// Returns the time from the crash of a neighbour until it is suspected.
    fn time_to_suspect(&mut self) -> Duration {
        let crashed_at = self.now;
        self.crashed = Some(node(Address(1)));
        self.run(secs(10));
        self.suspected_at.unwrap() - crashed_at
    }
}

#[test]
fn idle_neighbours_get_one_transport_ping_in_a_round_and_no_probe() {
    let mut idle = Connected::new(false);
    idle.run(secs(60));
    assert_eq!((idle.transport_pings, idle.swim.stats().indirect), (6 * 24, 0));
    assert_eq!(idle.probes, 0);
    let response_timeout = idle.swim.response_timeout(node(Address(1)));
    assert!(idle.time_to_suspect() <= secs(3) + response_timeout * 3);
}

#[test]
fn neighbour_is_pinged_as_soon_as_its_steady_traffic_ends() {
    let mut busy = Connected::new(true);
    busy.run(secs(60));
    assert_eq!((busy.transport_pings, busy.probes), (0, 0));
    let response_timeout = busy.swim.response_timeout(node(Address(1)));
    assert!(busy.time_to_suspect() <= ms(500) + response_timeout * 3);
}
