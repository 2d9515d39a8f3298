//! Times from the end of a user's connection to the notice of the entity.

use std::time::Duration;

use anyhow::Result;

use crate::client::{LoadSocket, PRESENCE};
use crate::cluster::LoadCluster;
use crate::host::{Table, TableSeated};
use crate::{Figures, now};

pub(crate) async fn measure(cluster: &mut LoadCluster, round: u32) -> Result<Figures> {
    // The rounds kill different nodes, so that one of them is the leader of the store.
    let index = usize::try_from(round % 3)?;
    let gateway = cluster.gateways.get(index).copied().unwrap_or(cluster.gateways[0]);
    let mut sockets = Vec::new();
    for user in 0..2 {
        let mut socket = LoadSocket::connect(gateway, "", user).await?;
        socket.open(1, PRESENCE, "0").await?;
        socket.expect("value").await?;
        sockets.push(socket);
    }

    let mut seated = cluster.node.entity::<Table>("0").follow(&TableSeated);
    let mut until_seated = async |count| -> Result<Duration> {
        let began = now();
        while seated.next().await? != count {}
        Ok(now() - began)
    };
    until_seated(2).await?;

    sockets.pop();
    let closed = until_seated(1).await?;
    cluster.hosts.iter_mut().skip(index).take(1).try_for_each(|host| host.kill())?;
    let killed = until_seated(0).await?;

    Ok(vec![
        ("departure, after a closed socket, s".to_owned(), closed.as_secs_f64()),
        ("departure, after `kill -9` of the gateway, s".to_owned(), killed.as_secs_f64()),
    ])
}
