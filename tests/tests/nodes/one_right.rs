//! A node that may serve some names, and nothing else.

use std::time::Duration;

use macula_core::topic::Pattern;
use macula_workload::access::{Action, PermissionRule, RuleEffect, RuleSet};
use macula_workload::test::{self, LocalMesh};

/// Virtual time in which a node does its periodic work several times.
const OBSERVED_TIME: Duration = Duration::from_secs(120);

#[test]
fn node_with_one_right_attempts_nothing_else() -> test::Result {
    LocalMesh::simulated(2).voters(1).run(async |mesh| {
        let voter = mesh.node(0);
        let device = mesh.node(1);

        let all_rights = PermissionRule { nodes: vec![voter.id()], ..PermissionRule::default() };
        let one_right = PermissionRule {
            actions: vec![Action::Advertise],
            names: vec![Pattern::new("tool.acme.**")?],
            ..PermissionRule::default()
        };
        let rules = RuleSet { default: RuleEffect::Deny, rules: vec![all_rights, one_right] };
        for node in mesh.nodes() {
            node.mesh().access().replace(rules.clone());
        }

        device.rpc().serve("tool.acme.echo", async |number: u8| Ok::<_, String>(number)).await?;
        tokio::time::sleep(OBSERVED_TIME).await;
        assert_eq!(voter.rpc().request::<u8, u8>("tool.acme.echo", &7).await?, 7);
        assert!(device.health().await.is_ready());

        for node in mesh.nodes() {
            let denials = node.mesh().access().audit().recent();
            assert!(denials.is_empty(), "{denials:?}");
        }
        Ok(())
    })
}
