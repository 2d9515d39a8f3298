//! Liveness of connected neighbours by the packets of the transport.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_core::sim::Address;
use macula_infra_transport::contact::Contact;
use macula_infra_transport::overlay::Overlay;

use super::super::super::event::Event;
use super::super::super::update::{AccusedStatus, NodeRecord};
use super::super::{GossipBody, Message};
use super::directed::{claim, message_from, swim, tell, wake};
use super::fixture::update;
use super::{Config, Input, Output, Swim, ms, node, presence, secs, unsigned};

/// Node that is connected to all members.
struct Connected {
    swim: Swim,
    now: Instant,
    received_at: BTreeMap<NodeId, Instant>,
    /// True if packets of all neighbours arrive all the time.
    is_busy: bool,
    /// True if all connections go through a relay.
    is_relayed: bool,
    /// Members whose records have a relayed address.
    relay_users: BTreeSet<NodeId>,
    crashed: Option<NodeId>,
    transport_pings: usize,
    probes: usize,
    suspected_at: Option<Instant>,
}

impl Connected {
    /// Creates a node with six neighbours.
    fn new(is_busy: bool) -> Self {
        Self::with_members(6, is_busy)
    }

    fn with_members(members: u32, is_busy: bool) -> Self {
        let (swim, now) = swim(members, Config::default());
        let received_at = (1..=members).map(|number| (node(Address(number)), now)).collect();
        let (crashed, suspected_at) = (None, None);
        let mut connected = Self {
            swim,
            now,
            received_at,
            is_busy,
            is_relayed: false,
            relay_users: BTreeSet::new(),
            crashed,
            transport_pings: 0,
            probes: 0,
            suspected_at,
        };
        connected.settle();
        connected
    }

    /// Creates an idle node whose members all use relays.
    fn with_relay_users(members: u32, is_relayed: bool) -> Self {
        let mut connected = Self { is_relayed, ..Self::with_members(members, false) };
        for number in 1..=members {
            let member = node(Address(number));
            let contact = Contact::new(member, [Overlay::address_of(member)]);
            let record = unsigned(NodeRecord { contact, ..presence(Address(number), 1, 1) });
            connected.relay_users.insert(member);
            connected.tell(message_from(number, vec![update(record)], GossipBody::Gossip));
        }
        connected.settle();
        connected
    }

    /// Runs until all updates are gossiped, and resets the counters.
    fn settle(&mut self) {
        self.run(secs(20));
        while self.swim.stats().broadcasts > 0 {
            self.run(secs(20));
        }
        self.transport_pings = 0;
        self.probes = 0;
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
            Output::CheckTraffic { mut nodes, is_periodic } => {
                if is_periodic && !self.is_relayed {
                    nodes.extend(&self.relay_users);
                }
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
                        is_relayed: self.is_relayed,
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
        self.time_to_suspect_member(node(Address(1)))
    }

    fn time_to_suspect_member(&mut self, member: NodeId) -> Duration {
        let crashed_at = self.now;
        self.crashed = Some(member);
        self.run(secs(20));
        self.suspected_at.expect("the crashed member was not suspected") - crashed_at
    }

    /// Returns a member that is no neighbour.
    fn distant_member(&self) -> NodeId {
        let mut members = self.received_at.keys().copied();
        members.find(|member| !self.swim.probe_list.is_neighbour(*member)).unwrap()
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

#[test]
fn idle_relay_users_get_one_ping_in_15_s_through_a_relay() {
    let mut device = Connected::with_relay_users(6, true);
    device.run(secs(60));
    assert_eq!((device.transport_pings, device.probes), (6 * 4, 0));

    let response_timeout = device.swim.response_timeout(node(Address(1)));
    assert!(device.time_to_suspect() <= ms(15_500) + response_timeout * 3);
}

#[test]
fn relayed_neighbours_without_own_relays_get_one_ping_in_a_round() {
    let mut device = Connected { is_relayed: true, ..Connected::new(false) };
    device.run(secs(60));
    assert_eq!(device.transport_pings, 6 * 24);
}

#[test]
fn relay_suspects_crashed_relay_user_that_is_no_neighbour() {
    let mut relay = Connected::with_relay_users(20, false);
    relay.run(secs(60));
    assert_eq!((relay.transport_pings, relay.probes), (20 * 24, 0));

    let member = relay.distant_member();
    let response_timeout = relay.swim.response_timeout(member);
    assert!(relay.time_to_suspect_member(member) <= secs(3) + response_timeout * 3);
}

#[test]
fn relay_forgets_heartbeat_of_disconnected_relay_user() {
    let mut relay = Connected::with_relay_users(20, false);
    let member = relay.distant_member();
    assert!(relay.swim.heartbeats.contains_key(&member));

    relay.relay_users.remove(&member);
    relay.run(secs(2));
    assert!(!relay.swim.heartbeats.contains_key(&member));
}

#[test]
fn relayed_neighbour_confirms_suspicion_before_its_next_ping() {
    let mut device = Connected::with_relay_users(6, true);
    let member = node(Address(1));
    device.receive(member);
    device.crashed = Some(member);
    device.run(secs(3));
    assert_eq!(device.swim.stats().suspicions, 0);

    let accusation = claim(1, 1, AccusedStatus::Suspect, 2);
    device.tell(message_from(2, vec![accusation], GossipBody::Gossip));
    device.run(device.swim.response_timeout(member) * 3);
    assert_eq!(device.swim.stats().suspicions, 1);
}
