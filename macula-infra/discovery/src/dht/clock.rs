//! Driver of the [time of the DHT](super::proto::mesh_clock): reads this node's wall clock, sends the polls, and tells the DHT its time.

use std::time::Duration;

use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::machine::Machine as _;
use macula_infra_peers::outbound::{FrameSender, OutgoingFrame};
use macula_infra_transport::contact::Contact;
use macula_infra_transport::lane::Lane;

use super::client::{Dht, DhtInternals as _};
use super::proto::mesh_clock::Output;
use super::proto::node::Input;
use super::proto::time::ClockReading;
use super::session::{POLL_FLAG, REQUEST};
use super::skew::SkewLog;
use super::wire::{KademliaRpc, Request};

/// Interval at which this node's wall clock is checked for adjustments.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum pause of the process after which it issues its providers again.
const PAUSE_MIN: Duration = Duration::from_secs(60);

/// Maximum drift between the time of the DHT and the monotonic clock before the DHT is notified.
const DRIFT_MAX: Duration = Duration::from_millis(500);

/// Minimum difference that shows that the clock was set, and did not only drift.
const SET_MIN: Duration = Duration::from_secs(1);

/// Notifies the DHT when its time has jumped or its process was paused, for as long as the future is polled.
pub(super) async fn follow(dht: Dht, frames: FrameSender) {
    let read = |since_epoch| ClockReading { now: TokioClock.now(), since_epoch };
    let mut wall_clock = read(dht.wall_clock());
    let mut notified = read(dht.since_epoch());
    let mut log = SkewLog::default();
    loop {
        // The timeouts of the state machine are whole seconds, so this interval serves them too.
        let slept_at = TokioClock.now();
        drop(tokio::time::timeout(CHECK_INTERVAL, dht.clock_changed()).await);

        let now = TokioClock.now();
        if now >= slept_at + PAUSE_MIN {
            dht.actor().send(Input::Resumed);
        }

        let before = std::mem::replace(&mut wall_clock, read(dht.wall_clock()));
        log_jump(before, wall_clock);

        dht.mesh_clock().handle_timeout(now);
        let outputs: Vec<Output> = std::iter::from_fn(|| dht.mesh_clock().poll_output()).collect();
        for output in outputs {
            match output {
                Output::Ask { node, poll } => ask(&dht, &frames, node, poll),
                // No poll has the number 0, so the replies are no votes.
                Output::Announce => {
                    frames
                        .pool()
                        .links()
                        .iter()
                        .for_each(|link| ask(&dht, &frames, link.node(), 0));
                }
            }
        }

        let time = read(dht.since_epoch());
        if time.since_epoch.abs_diff(expected(notified, time)) > DRIFT_MAX {
            dht.actor().send(Input::WallClock(time.since_epoch));
            notified = time;
        }

        let wrong = dht.mesh_clock().wrong_clocks();
        for warning in dht.describe_clocks(&log.update(now, wrong)) {
            tracing::warn!("{warning}");
        }
    }
}

/// Returns the time that a later reading has if the clock has not jumped since an earlier one.
fn expected(earlier: ClockReading, later: ClockReading) -> Duration {
    earlier.since_epoch + later.now.saturating_duration_since(earlier.now)
}

fn log_jump(before: ClockReading, after: ClockReading) {
    let expected = expected(before, after);
    let jump = after.since_epoch.abs_diff(expected);
    if jump >= SET_MIN {
        let side = if after.since_epoch > expected { "forward" } else { "back" };
        tracing::info!("this node's clock was set {side} by {} s", jump.as_secs());
    }
}

/// Sends a node a ping. The ping and its reply carry the times of their senders.
fn ask(dht: &Dht, frames: &FrameSender, node: NodeId, poll: u32) {
    match (Request { ops: vec![KademliaRpc::Ping] }).encode_at(dht.time()) {
        Ok(body) => {
            let id = POLL_FLAG | u64::from(poll);
            // A request that is not sent leaves a silent witness.
            let unsent = Box::new(|| ());
            let frame =
                OutgoingFrame { lane: Lane::Rpc, kind: REQUEST, id, body, content: None, unsent };
            frames.send(&Contact::new(node, []), frame);
        }
        Err(error) => tracing::error!(%error, "failed to encode DHT request"),
    }
}
