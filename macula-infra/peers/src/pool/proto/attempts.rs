//! Attempts to dial one address: their queue, their limit and their results.

use std::net::SocketAddr;
use std::time::Instant;

use macula_core::identity::NodeId;
use macula_infra_transport::DialError;
use macula_infra_transport::tls::PeerVerifyError;

use super::super::error::ConnectError;
use super::api::{AttemptId, DialAttempt, DialTarget, Output};
use super::dialling::DIAL_MAX;
use super::policy::{Policy, STOPPING, Timer};

impl Policy {
    /// Queues a single attempt, unless the same one is queued or runs.
    pub(super) fn dial_once(&mut self, dial: DialAttempt) {
        if !self.attempts.values().chain(self.queued.values()).any(|other| *other == dial) {
            self.last_attempt.0 += 1;
            self.queued.insert(self.last_attempt, dial);
        }
    }

    /// Starts queued attempts, as far as the limit allows. No other function starts one.
    pub(super) fn start_attempts(&mut self, now: Instant) {
        // After the stop, the limit does not apply: the queue is emptied, and its requests are refused.
        while (self.attempts.len() < self.config.dials_max || self.is_stopping)
            && let Some((attempt, dial)) = self.dequeue()
        {
            let DialAttempt { address, target, request } = dial;
            if self.is_stopping {
                if let Some(request) = request {
                    self.deny(request, STOPPING);
                }
                continue;
            }

            match target {
                DialTarget::Listed(peer) => self.schedule_race(now, peer, &[address]),
                _ => self.timers.set(Timer::Attempt(attempt), now + DIAL_MAX),
            }
            self.attempts.insert(attempt, dial);
            self.stats.dials += 1;
            self.out.push_back(Output::Dial { attempt, target, address });
        }
    }

    /// Takes the next attempt. Punched paths close soon, and calls wait for replacements, so these come first.
    fn dequeue(&mut self) -> Option<(AttemptId, DialAttempt)> {
        let can_wait = |target| !matches!(target, DialTarget::Punched(..) | DialTarget::Udp(_));
        let (&next, _) = self.queued.iter().min_by_key(|(_, dial)| can_wait(dial.target))?;
        self.queued.remove_entry(&next)
    }

    /// Frees the place of a running attempt.
    pub(super) fn end_attempt(&mut self, attempt: AttemptId) -> Option<DialAttempt> {
        self.timers.clear(Timer::Attempt(attempt));
        self.attempts.remove(&attempt)
    }

    pub(super) fn on_dial_failed(&mut self, now: Instant, attempt: AttemptId, error: &DialError) {
        use DialError::{Refused, RefusedByPeer, Twin};
        let Some(dial) = self.end_attempt(attempt) else { return };
        self.stats.dial_failures += 1;

        if let DialTarget::Listed(peer) = dial.target {
            if let Refused { refusal: PeerVerifyError::WrongNode { found, .. }, .. } = error {
                self.on_other_node(now, peer, dial.address, *found);
            }
            let is_refusal = matches!(error, Refused { .. } | RefusedByPeer { .. } | Twin { .. });
            self.continue_dial(now, peer, attempt, error.to_string(), is_refusal);
        } else if let Some(request) = dial.request {
            self.deny(request, ConnectError::Failed { why: error.to_string() });
        }
    }

    /// Handles the certificate of another node at an address of a peer. Only a further handshake proves its key.
    fn on_other_node(&mut self, now: Instant, peer: NodeId, address: SocketAddr, found: NodeId) {
        let is_configured = self.book.set_taken(peer, address);
        let is_known = self.book.contains(found);
        if found == self.local {
            self.book.add_former(peer, address);
            self.extend_dial(now, peer);
        } else if (is_known || is_configured) && !self.is_connected(found) {
            let hint: &[SocketAddr] = if is_known { &[address] } else { &[] };
            self.book.add_hint(found, hint);
            let target = if is_known { DialTarget::Moved(found) } else { DialTarget::Anyone };
            self.dial_once(DialAttempt { address, target, request: None });
        }
    }
}
