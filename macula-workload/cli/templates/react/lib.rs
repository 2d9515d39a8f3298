//! A wall of notes that all visitors see live.

use std::net::SocketAddr;
use std::time::Duration;

use axum::routing::get;
use macula_gateway::{Gateway, Guests};
use macula_workload::entity::{EntityAddress, EntityContext};
use macula_workload::job::{Job, JobContext, JobError, Queue};
use macula_workload::supervision::with_state;
use macula_workload::{Node, Result, User, entity};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

const WALL: &str = "main";
const NOTES_MAX: usize = 50;
const TEXT_LEN_MAX: usize = 200;

/// Stored state of a wall. Browsers see only the replies of its requests.
#[derive(Default, Serialize, Deserialize)]
pub struct Wall {
    notes: Vec<Note>,
    last_number: u32,
}

#[derive(Clone, Serialize, Deserialize, JsonSchema)]
pub struct Note {
    pub number: u32,
    pub author: String,
    pub text: String,
}

#[entity(kind = "wall")]
impl Wall {
    /// Adds a note. Returns false if the text is empty or too long.
    #[derive(JsonSchema)]
    pub async fn post(&mut self, text: String, cx: &EntityContext<Self>) -> Result<bool> {
        if text.trim().is_empty() || text.chars().count() > TEXT_LEN_MAX {
            return Ok(false);
        }

        self.last_number += 1;
        let author = cx.user()?.id().to_owned();
        self.notes.insert(0, Note { number: self.last_number, author, text });
        self.notes.truncate(NOTES_MAX);
        Ok(true)
    }

    /// Returns the notes, the newest first.
    pub async fn notes(&self) -> Vec<Note> {
        self.notes.clone()
    }
}

/// Value that each visitor shows the others. It is never stored.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Activity {
    is_typing: bool,
}

/// Job that describes the wall word by word, as a language model would.
#[derive(Serialize, Deserialize, JsonSchema)]
pub struct Summary;

impl Job for Summary {
    const QUEUE: &str = "summary";
    type Output = ();
}

async fn summarize(node: Node, _: Summary, cx: JobContext) -> Result<(), JobError> {
    let notes = node.entity::<Wall>(WALL).notes().await?;
    let summary = match notes.first() {
        Some(newest) => format!("The newest of {} says: {}", notes.len(), newest.text),
        None => "The wall is empty.".to_owned(),
    };

    for word in summary.split_inclusive(' ') {
        cx.emit(word)?;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Lists all that browsers can reach, each with a rule.
pub fn gateway() -> Gateway {
    let is_main = |_: &User, wall: &EntityAddress| wall.id() == WALL;
    Gateway::new()
        .call::<Wall, WallPost>(is_main)
        .view(move |user, wall| is_main(user, wall).then_some(WallNotes))
        .presence::<Wall, Activity>(is_main)
        .enqueue::<Summary>(|_user, _summary| true)
        .job_output::<Summary, String>(|user, job| job.is_for(user))
}

/// Hosts the entities and runs the jobs on a node.
pub async fn host(node: Node) -> Result<()> {
    node.spawn_entities(Wall::entities()).await?;
    gateway().spawn_presence(&node).await?;

    // A page can follow a job only while its queue knows it.
    let queue = Queue::new().result_ttl(Duration::from_secs(600));
    node.spawn_queue(queue.handle(with_state(&node, summarize))).await?;
    Ok(())
}

/// Serves the gateway, and returns the bound address.
pub async fn serve(node: &Node, address: &str) -> Result<SocketAddr> {
    let gateway = gateway().router(node, Guests::new()).await?;
    let hint = get("This is the gateway. For the page, run `npm run dev` in the folder web.");
    let router = axum::Router::new().nest("/app", gateway).route("/", hint);
    macula_gateway::serve(node, router, address).await
}
