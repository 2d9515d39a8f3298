//! Last chapter of the demo: a match is an entity, and continues on another node when its node is killed.

use anyhow::{Context as _, ensure};
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::entity;
use macula_workload::entity::{Entity as _, EntityAddress};
use serde::{Deserialize, Serialize};

use super::cluster::{DemoCluster, DemoRole, TIMEOUT};
use super::narrator::Narrator;

const ID: &str = "final";

/// Moves before the kill, and after it.
const MOVES: [[&str; 2]; 2] = [["e4", "e5"], ["Nf3", "Nc6"]];

#[derive(Default, Serialize, Deserialize)]
struct Duel(Vec<String>);

#[entity(kind = "match")]
impl Duel {
    async fn play(&mut self, turn: String) -> Vec<String> {
        self.0.push(turn);
        self.0.clone()
    }
}

/// Plays the match. The node of the rooms must have no other role.
pub(super) async fn play(cluster: &mut DemoCluster, narrator: Narrator) -> anyhow::Result<()> {
    narrator.chapter("A match continues on another node")?;

    let players = cluster.node(DemoRole::Players)?.clone();
    let mut moves = Vec::new();
    for (host, turns) in [DemoRole::Rooms, DemoRole::Scores].into_iter().zip(MOVES) {
        if host != DemoRole::Rooms {
            narrator.kill(cluster.name(DemoRole::Rooms)?)?;
            cluster.kill(DemoRole::Rooms).await?;
        }
        cluster.node(host)?.spawn_entities(Duel::entities()).await?;

        for turn in turns {
            let began = TokioClock.now();
            moves = players.entity::<Duel>(ID).play(turn.to_owned()).timeout(TIMEOUT).await?;
            let took = TokioClock.now() - began;

            let owner = players.entities().owner(&EntityAddress::new(Duel::KIND, ID)?).await?;
            let (name, _) = cluster
                .nodes()
                .find(|(_, node)| Some(node.id()) == owner)
                .context("the match has no node")?;
            narrator.duel(name, &moves, took)?;
        }
    }

    ensure!(moves == MOVES.concat(), "the match has lost a move");
    Ok(())
}
