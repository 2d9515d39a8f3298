//! Keys at the voters that concern the holds of workers.

use super::cluster::{HostProgram, SimulatedCluster};
use crate::worker_holds::prefix;

impl<P: HostProgram> SimulatedCluster<P> {
    pub async fn has_holds(&self) -> bool {
        let page = self.caller.0.parts.kv.prefix(prefix()).next().await.unwrap();
        page.is_some_and(|page| !page.items.is_empty())
    }
}
