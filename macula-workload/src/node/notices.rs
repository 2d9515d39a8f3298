//! Warnings about settings that may differ from what operators expect.

use std::time::Duration;

use futures_util::FutureExt as _;
use macula_core::path::{Path, PathInternals as _};
use macula_core::settings::HOUR;
use macula_core::supervision::Event;
use macula_infra::access::Authorizer;
use tokio::sync::broadcast;

use crate::config::Config;

/// Operations that a realm reserves for operators.
const RESERVED: [&str; 3] = ["macula.raft.change", "macula.lease.change", "macula.replica.retire"];

/// Interval of the warning that peers are not authenticated.
const WARN_INTERVAL: Duration = HOUR;

/// Time for a program to start the children whose policies are configured.
const CHILDREN_TIMEOUT: Duration = Duration::from_secs(60);

/// Logs the warnings of a node that has started. `awaited` are the paths with policies whose children
/// the program starts. `events` returns those of the supervision tree from now on.
pub(super) fn start(
    config: &Config,
    access: &Authorizer,
    awaited: Vec<Path>,
    events: impl Fn() -> broadcast::Receiver<Event>,
) {
    // Without files, the node has a realm that no other process knows.
    if config.tls.directory.is_some() {
        warn_of_unreserved_operations(access);
    }
    drop(tokio::spawn(warn_of_missing_authentication(access.clone(), events()).boxed()));
    if !awaited.is_empty() {
        drop(tokio::spawn(warn_of_unused_policies(awaited, events()).boxed()));
    }
}

/// Logs the configured policies that no child has.
async fn warn_of_unused_policies(awaited: Vec<Path>, events: broadcast::Receiver<Event>) {
    for path in unused_policies(awaited, events).await {
        tracing::warn!(
            %path,
            "a policy in [supervision] has no effect: no child with its path has started within a minute. `macula tree` shows the paths of all children"
        );
    }
}

/// Returns the paths at which no child has started within [`CHILDREN_TIMEOUT`].
async fn unused_policies(
    mut awaited: Vec<Path>,
    mut events: broadcast::Receiver<Event>,
) -> Vec<Path> {
    let all_started = async {
        while !awaited.is_empty() {
            match events.recv().await {
                Ok(event) => awaited.retain(|path| !path.matches(&event.path)),
                // The node has ended, or events were lost. So the children may have started.
                Err(_) => awaited.clear(),
            }
        }
    };
    drop(tokio::time::timeout(CHILDREN_TIMEOUT, all_started).await);
    awaited
}

/// Logs that any node may do a reserved operation, if that is so.
fn warn_of_unreserved_operations(access: &Authorizer) {
    let open: Vec<&str> = RESERVED.into_iter().filter(|name| !access.restricts(name)).collect();
    if !open.is_empty() {
        tracing::warn!("{}", advice(&open));
    }
}

fn advice(operations: &[&str]) -> String {
    let names = operations.join("\", \"");
    format!(
        "any node may change the voters, and end the leases, elections and replicas of other nodes, because this realm does not reserve that for operators. To reserve it, give voters and operators a certificate with the role `operator` (`macula identity rotate --dir DIR --authority REALM_DIR --role operator`), and add to [access] on all nodes: rules = [{{ effect = \"allow\", actions = [\"call\"], roles = [\"operator\"], names = [\"{names}\"] }}, {{ effect = \"deny\", actions = [\"call\"], names = [\"{names}\"] }}]. Without a realm, name the nodes with `nodes` in place of `roles`"
    )
}

/// Logs now and each hour that peers are not authenticated, as long as refusals are only reported. Ends
/// with the events of the node.
async fn warn_of_missing_authentication(
    access: Authorizer,
    mut events: broadcast::Receiver<Event>,
) {
    loop {
        if !access.requires_authentication() {
            tracing::warn!(
                "no peer is authenticated: tls.enforcement is \"report\", so any node can connect. Set it to \"enforce\" as soon as all nodes have valid certificates"
            );
        }
        let ended = async {
            while !matches!(events.recv().await, Err(broadcast::error::RecvError::Closed)) {}
        };
        if tokio::time::timeout(WARN_INTERVAL, ended).await.is_ok() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{RESERVED, advice, unused_policies};
    use crate::Config;
    use crate::access::{PermissionRule, RuleEffect};
    use macula_core::path::Path;
    use macula_core::supervision::{Supervisor, TreeOptions, Worker};

    #[tokio::test(start_paused = true)]
    async fn policy_is_unused_if_no_child_starts_at_its_path() {
        let workload = Supervisor::dynamic("workload", 8).unwrap();
        let (spec, workload) = workload.split();
        let root = Supervisor::new("root").unwrap().child(spec);
        let root = root.start(TreeOptions::default()).await.unwrap();
        let paths = ["workload/robot", "workload/robots"].map(|path| Path::parse(path).unwrap());
        let unused = tokio::spawn(unused_policies(paths.to_vec(), root.events()));
        let robots = Worker::task("robots", std::future::pending::<Result<(), String>>).unwrap();
        workload.start_child(robots).await.unwrap();
        assert_eq!(unused.await.unwrap(), paths[..1]);
        root.stop().await;
    }

    #[test]
    fn advised_rules_are_valid_configuration_and_restrict_reserved_operations() {
        let advice = advice(&RESERVED);
        let rules = advice.split_once("rules = ").unwrap().1.split_once("]. ").unwrap().0;
        let set = format!("access.rules={rules}]");
        let config = Config::load(None, [], &[set]).unwrap();
        let [allow, deny]: [PermissionRule; 2] = config.access.rules.try_into().unwrap();
        assert_eq!((allow.effect, deny.effect), (RuleEffect::Allow, RuleEffect::Deny));
        assert_eq!(allow.roles, ["operator"]);
        for rule in [allow, deny] {
            let names: Vec<&str> = rule.names.iter().map(|name| name.as_str()).collect();
            assert_eq!(names, RESERVED);
        }
    }
}
