//! A deleted text leaves the files of all voters.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use macula_workload::config::DataPath;
use macula_workload::entity::{EntityContext, EntityLog};
use macula_workload::job::{Job, JobError, Queue};
use macula_workload::kv::Consistency;
use macula_workload::test::{self, LocalMesh};
use macula_workload::{Node, Result, entity};
use serde::{Deserialize, Serialize};

/// Places at which an entity stores a text. Each has its name before the text, so that a search tells them apart.
const PLACES: [&str; 6] = ["state", "log", "label", "reply", "job", "dead"];

const DELETED: &str = "the secret of Ada";
const KEPT: &str = "a note of Adam";

#[derive(Serialize, Deserialize)]
struct Translation(String);

impl Job for Translation {
    const QUEUE: &str = "translation";
    type Output = ();
}

#[derive(Default, Serialize, Deserialize)]
struct Memoir {
    title: String,
    entries: EntityLog<String>,
}

#[entity(kind = "memoir")]
impl Memoir {
    async fn confide(&mut self, text: String, cx: &EntityContext<Self>) -> Result<String> {
        self.title = marked("state", &text);
        self.entries.push(marked("log", &text));
        cx.enqueue(&Translation(marked("job", &text)))?.delay(Duration::from_secs(3_600));
        cx.enqueue(&Translation(marked("dead", &text)))?;
        Ok(marked("reply", &text))
    }
}

/// Returns a text with its place, twice. The header of a sector of the log can split one copy, and so hide it from the search.
fn marked(place: &str, text: &str) -> String {
    format!("{place}:{text}").repeat(2)
}

async fn program(node: Node) -> Result<()> {
    let memoirs =
        Memoir::entities().label("title", |memoir| Some(memoir.title.replace("state:", "label:")));
    node.spawn_entities(memoirs).await?;
    let queue = Queue::<Translation>::new()
        .handle(async |job: Translation, _| Err(JobError::permanent(job.0)));
    node.spawn_queue(queue).await?;
    Ok(())
}

fn root() -> PathBuf {
    std::env::temp_dir().join(format!("macula-deleted-text-{}", std::process::id()))
}

fn folder(voter: usize) -> PathBuf {
    root().join(voter.to_string())
}

/// Returns the content of a file, or of all files below a folder.
fn content(path: &Path) -> String {
    if path.is_dir() {
        let entries = std::fs::read_dir(path).unwrap();
        return entries.map(|entry| content(&entry.unwrap().path())).collect();
    }
    match std::fs::read(path) {
        // The voter runs, and may have removed the file.
        Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
        read => String::from_utf8_lossy(&read.unwrap()).into_owned(),
    }
}

fn places_of(text: &str, content: &str) -> Vec<&'static str> {
    PLACES.into_iter().filter(|place| content.contains(&format!("{place}:{text}"))).collect()
}

#[test]
fn deleted_text_is_in_no_file_of_three_voters_after_the_purge() -> test::Result {
    macula_core::os::create_private_dir(&root()).unwrap();
    let mesh = LocalMesh::loopback(3).program(program).config(|voter, config| {
        config.consensus.folder = DataPath::At(folder(voter).join("consensus"));
        config.crdt.folder = DataPath::At(folder(voter).join("crdt"));
    });

    let result = mesh.run(async |mesh| {
        let node = mesh.node(1);
        for (id, text) in [("acme/ada/1", DELETED), ("acme/adam/1", KEPT)] {
            let memoir = node.entity::<Memoir>(id);
            mesh.until_ok(async || memoir.confide(text.to_owned()).once("first").await).await?;
        }
        let queue = node.jobs().queue(Translation::QUEUE);
        let counts = async || queue.status().await.ok().map(|status| [status.delayed, status.dead]);
        mesh.until(counts, |counts| *counts == Some([2, 2])).await?;

        for voter in 0..3 {
            let search = async || places_of(DELETED, &content(&folder(voter)));
            mesh.until(search, |found| *found == PLACES).await?;
        }

        assert_eq!(node.entities().delete_prefix("acme/ada/").purge().await?, 1);

        for voter in 0..3 {
            let content = content(&folder(voter));
            assert!(
                !content.contains(DELETED),
                "voter {voter}: {:?}",
                places_of(DELETED, &content)
            );
            // The search can read the new files, and the deletion has spared the other user.
            assert_eq!(places_of(KEPT, &content), PLACES, "voter {voter}");
        }
        Ok(())
    });
    drop(std::fs::remove_dir_all(root()));
    result
}

#[test]
fn kind_without_a_host_is_deleted_with_its_collections_and_jobs() -> test::Result {
    LocalMesh::simulated(2).run(async |mesh| {
        let node = mesh.node(0);
        node.spawn_queue(Queue::<Translation>::new()).await?;
        mesh.run_on(1, async |host: Node| host.spawn_entities(Memoir::entities()).await.map(drop))
            .await??;
        node.entity::<Memoir>("acme/ada/1").confide(DELETED.to_owned()).await?;

        mesh.crash(1).await;
        let unhosted = async || node.entities().unhosted_kinds().await.unwrap_or_default().len();
        mesh.until(unhosted, |count| *count == 1).await?;

        let has_text = async || {
            let end = Some(Bytes::from("macula/entities0"));
            let page = node
                .kv()
                .range("macula/entities/", end, 1_000, Consistency::Linearizable)
                .await
                .unwrap();
            page.items
                .iter()
                .any(|(_, item)| String::from_utf8_lossy(&item.value).contains(DELETED))
        };
        assert!(has_text().await);
        assert_eq!(node.entities().delete_tenant("acme").await?, 1);
        assert!(!has_text().await);
        Ok(())
    })
}
