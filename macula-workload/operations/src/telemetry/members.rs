//! Log of the members that join and leave the mesh.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use macula_core::identity::NodeId;
use macula_infra::membership::{Event, Membership};
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;

/// Nodes that the log has reported as members.
#[derive(Default)]
struct ReportedNodes(BTreeSet<NodeId>);

impl ReportedNodes {
    /// Updates the set with an event, and returns true if the event is to be logged.
    fn is_new(&mut self, event: &Event) -> bool {
        match event {
            Event::Joined { node, .. } | Event::Returned { node, .. } => self.0.insert(*node),
            Event::Gone { node, .. } => self.0.remove(node),
            _ => false,
        }
    }

    /// Returns the nodes that have joined and those that have left without an event.
    fn reconcile(&mut self, members: BTreeSet<NodeId>) -> (Vec<NodeId>, Vec<NodeId>) {
        let joined = members.difference(&self.0).copied().collect();
        let gone = self.0.difference(&members).copied().collect();
        self.0 = members;
        (joined, gone)
    }
}

/// Logs the members that join and leave while the node runs, including those that joined earlier.
///
/// `Node::run_until_signal` does this. A program that waits in another way can spawn
/// this future.
pub async fn log_members(membership: Membership) {
    // The subscription starts before the first read, so that no change is missed.
    let events = membership.events();
    log_changes(membership, events).await;
}

/// Logs the present members, and then the changes until the events end.
async fn log_changes(membership: Membership, mut events: Receiver<Event>) {
    let mut reported = ReportedNodes::default();
    catch_up(&mut reported, &membership);
    loop {
        match events.recv().await {
            Ok(event) if reported.is_new(&event) => log_event(&event, &membership),
            Ok(_) => {}
            Err(RecvError::Lagged(lost)) => {
                tracing::info!(lost, "missed membership events");
                catch_up(&mut reported, &membership);
            }
            Err(RecvError::Closed) => return,
        }
    }
}

fn catch_up(reported: &mut ReportedNodes, membership: &Membership) {
    let members = membership.members().into_iter().map(|member| member.contact.node);
    let (joined, gone) = reported.reconcile(members.collect());
    let names = membership.names();
    joined.iter().for_each(|node| tracing::info!("member joined {}", node_fields(node, &names)));
    gone.iter().for_each(|node| tracing::info!("member departed {}", node_fields(node, &names)));
}

fn log_event(event: &Event, membership: &Membership) {
    let names = membership.names();
    match event {
        Event::Joined { node, .. } => tracing::info!("member joined {}", node_fields(node, &names)),
        Event::Returned { node, .. } => {
            tracing::info!("member returned {}", node_fields(node, &names));
        }
        Event::Gone { node, how, .. } => {
            tracing::info!("member departed {} how={how:?}", node_fields(node, &names));
        }
        _ => {}
    }
}

/// Returns the id of a node, and its name if it has one.
fn node_fields(node: &NodeId, names: &BTreeMap<NodeId, Arc<str>>) -> String {
    let name = names.get(node).map(|name| format!(" name={name}"));
    format!("node={node}{}", name.unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use macula_core::identity::Keypair;
    use macula_infra::membership::DepartureKind;

    use super::*;
    use crate::tests::{in_own_process, logged};

    #[test]
    fn member_log_reports_each_joined_node_once() {
        let node = |number| Keypair::from_seed([number; 32]).node_id();
        let joined = |number| Event::Joined { node: node(number), life: 1 };
        let mut reported = ReportedNodes::default();
        assert!(reported.is_new(&joined(1)));
        assert_eq!(reported.reconcile([node(1), node(2)].into()), (vec![node(2)], vec![]));
        // The change is in the log already.
        assert!(!reported.is_new(&joined(2)));
        assert!(reported.is_new(&joined(3)));
        let (joined_since, gone) = reported.reconcile([node(3)].into());
        let both = BTreeSet::from([node(1), node(2)]);
        assert_eq!((joined_since, gone), (vec![], both.into_iter().collect()));
        assert!(!reported.is_new(&Event::Gone {
            node: node(1),
            life: 1,
            how: DepartureKind::Left
        }));
        assert!(reported.is_new(&Event::Returned { node: node(1), life: 2 }));
        assert!(!reported.is_new(&Event::Updated { node: node(1), life: 2 }));
    }

    #[test]
    fn member_log_reports_missed_events_and_ends_with_the_last_one() {
        in_own_process(&[], async || {
            let own = macula_workload::Node::start().await.unwrap();
            let node = Keypair::from_seed([1; 32]).node_id();
            let (sender, events) = tokio::sync::broadcast::channel(1);
            for life in 1..=3 {
                sender.send(Event::Joined { node, life }).unwrap();
            }
            drop(sender);

            log_changes(own.mesh().membership().clone(), events).await;
            assert_eq!(logged("missed membership events lost=2").len(), 1);
            assert_eq!(logged(&format!("member joined node={node}")).len(), 1);
        });
    }
}
