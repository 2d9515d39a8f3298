//! Reminders with a cron expression.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use macula_platform::entity::KindOptions;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::sleep;

use super::following::NoHandlers;
use crate::entity::EntityContext;
use crate::job::Cron;
use crate::path::ChildId;
use crate::test::{self, LocalMesh};
use crate::tests::ask;
use crate::tests::assert_contains;
use crate::{Result, entity};

/// Times of the ticks, in periods of two seconds.
#[derive(Default, Serialize, Deserialize)]
struct Bell(Vec<u64>);

#[entity(kind = "bell", crate = crate)]
impl Bell {
    async fn start(&self, cx: &EntityContext<Self>) -> Result<()> {
        Ok(cx.remind_cron("ring", &Cron::new("*/2 * * * * *", "UTC")?, &BellRing)?)
    }

    #[request(private)]
    async fn ring(&mut self, cx: &EntityContext<Self>) {
        self.0.push(cx.wall_clock().duration_since(UNIX_EPOCH).unwrap().as_secs() / 2);
        if self.0.len() == 5 {
            cx.forget("ring");
        }
    }
}

#[test]
fn cron_reminder_ticks_once_outlasts_an_earlier_release_and_ends_by_forget() -> test::Result {
    LocalMesh::simulated(1).run(async |mesh| {
        let node = mesh.node(0);
        let (bell, kind) = (node.entity::<Bell>("a"), ChildId::new("bell")?);
        let ticks = async || bell.state().await.map(|bell| bell.0).unwrap_or_default();
        node.spawn_entities(Bell::entities()).await?;
        bell.start().await?;
        mesh.until(ticks, |ticks| ticks.len() == 2).await?;
        node.workload().terminate_child(kind.clone()).await?;
        node.host_kind("bell", KindOptions::default(), Arc::new(NoHandlers)).await?;
        sleep(Duration::from_secs(7)).await;
        node.workload().terminate_child(kind).await?;
        node.spawn_entities(Bell::entities()).await?;
        mesh.until(ticks, |ticks| ticks.len() >= 5).await?;
        sleep(Duration::from_secs(3)).await;
        let gaps: Vec<_> = ticks().await.windows(2).map(|pair| pair[1] - pair[0]).collect();
        assert!(matches!(gaps[..], [1, (3..), 1, 1]), "{gaps:?}");

        let call = json!({ "kind": "bell", "id": "a", "request": "macula.cron" });
        assert_contains(format!("{:?}", ask(&node, "entity_call", call).await), "no handler");
        Ok(())
    })
}
