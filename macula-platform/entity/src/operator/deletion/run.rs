//! Work of a deletion. The deletion of a prefix makes passes until one finds nothing, because an entity that is not deleted yet
//! can send a message to one that is.

use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use futures_util::stream::{FuturesUnordered, StreamExt as _};
use macula_core::clock::{Clock as _, TokioClock, deadline_after};
use macula_core::wire;
use macula_platform_store::kv::command::Revision;
use tokio::time::{sleep, timeout_at};

use super::search::{KeeperSearch, PrefixSearch, is_unfinished};
use super::{absent_keepers, earlier_copy, unhosted};
use crate::address::EntityAddress;
use crate::client::{EntityClient, EntityRequest};
use crate::error::Error;
use crate::forwarding::{SettledMessages, settle};
use crate::operator::stored::read_record;
use crate::placement::table::PlacementTable;
use crate::rows;
use crate::rows::record::encode;
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _};
use crate::system_kind::{EntitySelection, KeeperRequest, KeeperText};
use crate::wire::EntityMessage;
use crate::wire::repair::EntityRepair;

/// Maximum number of entities that are deleted at a time.
const CONCURRENT_MAX: usize = 64;

/// Number of failures at which a pass ends early. The cause then is not in single entities.
const FAILURES_MAX: usize = 256;

/// Maximum number of the passes that find entities with content.
const PASSES_MAX: usize = 32;

/// Bounds of the delay between two passes, which doubles.
const DELAY_MIN: Duration = Duration::from_millis(10);
const DELAY_MAX: Duration = Duration::from_secs(1);

/// Last part of the time limit, in which no entity is begun. So the replies for the others arrive, and are counted.
const MARGIN_MAX: Duration = Duration::from_secs(1);

/// Time limit of a request to a keeper: enough for a takeover after a crash.
const KEEPER_TIMEOUT: Duration = Duration::from_secs(10);

/// Progress of an [`EntityDeletion`](crate::EntityDeletion).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct DeletionProgress {
    /// Number of entities that were deleted. An entity counts again if a call or a message has created it again.
    pub deleted: u64,
    /// Description of an entity or a host for which the deletion waits.
    pub waiting_for: Option<String>,
    /// Queues of a deleted tenant from which jobs or results were removed.
    pub queues: BTreeSet<String>,
    /// True once the deletion of a single entity is stored. Its host then completes it, and the id is free for a new entity.
    pub is_accepted: bool,
    /// True if nothing is left in the store.
    pub is_finished: bool,
}

impl fmt::Display for DeletionProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} deleted", self.deleted)?;
        match &self.waiting_for {
            Some(subject) => write!(f, ", waiting for {subject}"),
            None => Ok(()),
        }
    }
}

pub(super) type DeletionObserver = Box<dyn FnMut(&DeletionProgress) + Send>;

#[derive(Debug)]
pub(super) enum DeletionTarget {
    One(EntityAddress),
    /// Entity whose deletion an earlier run has stored.
    Accepted(EntityAddress),
    Prefix(EntitySelection),
}

/// Findings of one pass.
#[derive(Default)]
struct DeletionPass {
    /// An entity that had content.
    found: Option<EntityAddress>,
    waiting_for: Option<String>,
    failures: Vec<Error>,
}

pub(super) struct DeletionRun {
    runtime: EntityRuntime,
    observers: Vec<DeletionObserver>,
    progress: DeletionProgress,
    /// True once a request may have deleted something.
    has_effect: bool,
    /// Time after which no entity is begun.
    last_start: Instant,
    deadline: Instant,
    delay: Duration,
}

impl DeletionRun {
    pub(super) fn new(
        runtime: EntityRuntime,
        timeout: Duration,
        observers: Vec<DeletionObserver>,
    ) -> Self {
        let now = TokioClock.now();
        Self {
            runtime,
            observers,
            progress: DeletionProgress::default(),
            has_effect: false,
            last_start: deadline_after(now, timeout.saturating_sub(MARGIN_MAX.min(timeout / 4))),
            deadline: deadline_after(now, timeout),
            delay: DELAY_MIN,
        }
    }

    /// Deletes until nothing is left, or until the time is over.
    pub(super) async fn delete(
        mut self,
        target: DeletionTarget,
    ) -> Result<DeletionProgress, Error> {
        let deadline = self.deadline;
        let work = async {
            match &target {
                DeletionTarget::One(address) => Box::pin(self.delete_one(address)).await,
                DeletionTarget::Accepted(address) => Box::pin(self.await_one(address)).await,
                DeletionTarget::Prefix(selection) => Box::pin(self.delete_all(selection)).await,
            }
        };
        let ended = timeout_at(deadline.into(), work).await;

        match ended {
            Ok(Ok(())) => {
                self.progress.is_finished = true;
                self.progress.waiting_for = None;
            }
            // After an error, the caller would repeat the deletion, and so delete a new entity with that id.
            Ok(Err(error)) if self.progress.is_accepted => {
                self.progress.waiting_for = Some(describe_failure(error));
            }
            Ok(Err(error)) if self.has_effect => {
                let reason = reason_of(error);
                return Err(Error::Unknown(format!(
                    "the deletion is incomplete, so repeat it ({} deleted): {reason}",
                    self.progress.deleted
                )));
            }
            Ok(Err(error)) => return Err(error),
            Err(_elapsed) => {}
        }
        self.report();
        Ok(self.progress)
    }

    /// Deletes an entity once, and waits for its host. A new entity with that id stays.
    async fn delete_one(&mut self, address: &EntityAddress) -> Result<(), Error> {
        self.runtime.check_kind_access(address.kind())?;
        let Some(store) = self.runtime.current_store().await? else { return Ok(()) };
        // A message that arrived after the deletion would create the entity again.
        Box::pin(settle(&*store, SettledMessages::To(address))).await?;

        let erased = erase(self.runtime.clone(), address.clone(), None).await;
        self.count(erased)?;
        self.await_one(address).await
    }

    /// Waits until the rows and items of a deleted entity are gone.
    async fn await_one(&mut self, address: &EntityAddress) -> Result<(), Error> {
        self.runtime.check_kind_access(address.kind())?;
        self.progress.is_accepted = true;

        loop {
            let waiting_for = match Box::pin(check_one(&self.runtime, address)).await {
                Ok(None) => return Ok(()),
                Ok(Some(subject)) => subject,
                Err(error @ (Error::Unavailable(_) | Error::Unknown(_))) => describe_failure(error),
                Err(error) => return Err(error),
            };
            self.pause(Some(waiting_for)).await;
        }
    }

    async fn delete_all(&mut self, selection: &EntitySelection) -> Result<(), Error> {
        selection.check(&self.runtime).await?;

        Box::pin(self.delete_entities(selection)).await?;
        let asked_keepers = Box::pin(self.erase_items(selection)).await?;
        if asked_keepers > 0 {
            // Reports may have created entities meanwhile.
            Box::pin(self.delete_entities(selection)).await?;
        }

        let Some(unused) = earlier_copy::unused_store(&self.runtime).await? else { return Ok(()) };
        for kind in selection.find_kinds(&unused, &PlacementTable::default()).await? {
            let first = rows::states(&kind) + &selection.prefix;
            earlier_copy::check_absent(&unused, first.clone()..rows::end_of(&first)).await?;
        }
        Ok(())
    }

    /// Has the keepers remove the items of the entities, because no record may name the keeper. Returns the number of those keepers.
    async fn erase_items(&mut self, selection: &EntitySelection) -> Result<usize, Error> {
        let keepers = loop {
            let Some(search) = PrefixSearch::begin(&self.runtime, selection).await? else {
                return Ok(0);
            };
            // A keeper erases only the items that it has, so those on their way have to arrive first.
            match Box::pin(search.into_keepers(selection)).await? {
                KeeperSearch::Found(keepers) => break keepers,
                KeeperSearch::ItemOnItsWay(keeper) => {
                    self.pause(Some(describe_wait(&self.runtime, &keeper))).await;
                }
            }
        };

        // The keepers work at the same time, and one that fails does not stop the others.
        let mut result = Ok(());
        let erase = self.runtime.system().encode(KeeperRequest::Erase(selection));
        for keeper in &keepers {
            if let Err(error) = self.ask_until_true(keeper, &erase).await {
                result = Err(error);
            }
        }
        result?;

        let is_erased = self.runtime.system().encode(KeeperRequest::IsErased(selection));
        for keeper in &keepers {
            self.ask_until_true(keeper, &is_erased).await?;
        }
        Ok(keepers.len())
    }

    async fn ask_until_true(
        &mut self,
        keeper: &EntityAddress,
        message: &EntityMessage,
    ) -> Result<(), Error> {
        self.has_effect = true;
        self.progress.waiting_for = Some(describe_wait(&self.runtime, keeper));
        loop {
            let request = EntityRequest {
                to: keeper.clone(),
                message: message.clone(),
                once: None,
                timeout: KEEPER_TIMEOUT,
            };
            let reply =
                Box::pin(EntityClient::new(&self.runtime).call_with_retries(None, request)).await?;
            if reply == encode(&true) {
                return Ok(());
            }
            self.pause(Some(describe_wait(&self.runtime, keeper))).await;
        }
    }

    async fn delete_entities(&mut self, selection: &EntitySelection) -> Result<(), Error> {
        let mut passes = 0;
        while let Some(search) = PrefixSearch::begin(&self.runtime, selection).await? {
            let DeletionPass { found, waiting_for, failures } = Box::pin(self.pass(search)).await?;
            if let Some(error) = failures.into_iter().next() {
                return Err(error);
            }

            match found {
                None if waiting_for.is_none() => break,
                None => {}
                Some(address) if passes == PASSES_MAX => {
                    return Err(Error::Conflict(format!(
                        "entities such as {address} are created again and again: first stop the calls and messages to them"
                    )));
                }
                Some(_) => passes += 1,
            }
            self.pause(waiting_for).await;
        }
        Ok(())
    }

    /// Deletes all that one search finds. An entity that fails does not stop the others.
    async fn pass(&mut self, mut search: PrefixSearch) -> Result<DeletionPass, Error> {
        let mut pass = DeletionPass::default();
        while pass.failures.len() < FAILURES_MAX
            && let Some(page) = search.next_page().await?
        {
            if let Some(host) = page.silent_host {
                pass.waiting_for = Some(format!("a response of the host {}", host.short()));
            }
            for address in &page.unfinished {
                pass.waiting_for = Some(describe_wait(&self.runtime, address));
                match Box::pin(absent_keepers::answer(&self.runtime, &search.table, address)).await
                {
                    Ok(Some(keeper)) => {
                        pass.waiting_for = Some(describe_unhosted(&self.runtime, &keeper));
                    }
                    Ok(None) => {}
                    Err(error) => pass.failures.push(error),
                }
                if search.table.assignment(address.shard()).is_none() {
                    self.has_effect = true;
                    let completed = Box::pin(unhosted::complete(&self.runtime, address)).await;
                    pass.failures.extend(completed.err());
                }
            }

            let (keepers, mut entities): (Vec<_>, Vec<_>) =
                page.live.into_iter().partition(EntityAddress::is_keeper);
            for keeper in keepers {
                match self.clear_keeper(&keeper).await {
                    Ok(0) => {}
                    Ok(_) => pass.waiting_for = Some(describe_wait(&self.runtime, &keeper)),
                    Err(error) => pass.failures.push(error),
                }
            }

            while let Some(first) = entities.first() {
                pass.found = Some(first.clone());
                let batch = take_batch(&mut entities, &search.table);
                let has_owners =
                    batch.iter().all(|entity| search.table.assignment(entity.shard()).is_some());
                let owned_at = (page.is_intact && has_owners).then_some(search.table.revision);
                self.erase_batch(batch, owned_at, &mut pass.failures).await;
            }
        }
        Ok(pass)
    }

    async fn erase_batch(
        &mut self,
        batch: Vec<EntityAddress>,
        owned_at: Option<Revision>,
        failures: &mut Vec<Error>,
    ) {
        if TokioClock.now() > self.last_start {
            // The deadline ends the run.
            std::future::pending::<()>().await;
        }

        let mut running = FuturesUnordered::new();
        for address in batch {
            running.push(erase(self.runtime.clone(), address, owned_at));
        }
        while let Some(erased) = running.next().await {
            failures.extend(self.count(erased).err());
        }
        self.report();
    }

    /// Deletes the items of a keeper, as far as that keeper can remove them now. Returns the number of items that it had.
    async fn clear_keeper(&mut self, keeper: &EntityAddress) -> Result<u64, Error> {
        // The reply is the number of items before the request.
        let message = self.runtime.system().encode(KeeperRequest::Clear);
        self.has_effect = true;

        let mut first = None;
        let mut earlier = None;
        loop {
            let client = EntityClient::new(&self.runtime);
            let call = client.call_idempotent(keeper.clone(), message.clone(), KEEPER_TIMEOUT);
            let reply = Box::pin(call).await?;
            let items: u64 =
                wire::decode(&reply).map_err(|error| Error::Unknown(error.to_string()))?;
            let found = *first.get_or_insert(items);
            if items == 0 || earlier.is_some_and(|earlier: u64| earlier <= items) {
                return Ok(found);
            }
            earlier = Some(items);
            self.progress.queues.insert(keeper.id().to_owned());
        }
    }

    fn count(&mut self, erased: Result<bool, Error>) -> Result<(), Error> {
        self.has_effect |= matches!(erased, Ok(_) | Err(Error::Unknown(_)));
        self.progress.deleted += u64::from(erased?);
        Ok(())
    }

    async fn pause(&mut self, waiting_for: Option<String>) {
        self.progress.waiting_for = waiting_for;
        self.report();
        sleep(self.delay).await;
        self.delay = DELAY_MAX.min(self.delay * 2);
    }

    fn report(&mut self) {
        for observe in &mut self.observers {
            observe(&self.progress);
        }
    }
}

/// Begins the deletion of an entity, which its host completes. Returns true if the entity had anything.
///
/// With `owned_at`, the entity has an intact record, and an owner at that revision. That saves two reads of the whole placement.
async fn erase(
    runtime: EntityRuntime,
    address: EntityAddress,
    owned_at: Option<Revision>,
) -> Result<bool, Error> {
    let count = if let Some(revision) = owned_at {
        Box::pin(runtime.repair_at_owner(&address, EntityRepair::Erase, revision)).await?
    } else {
        Box::pin(runtime.repair(&address, EntityRepair::Erase)).await?
    };
    Ok(count > 0)
}

/// Does the work for a deleted entity that no host does. Returns the subject of the wait; `None` if nothing is left.
async fn check_one(
    runtime: &EntityRuntime,
    address: &EntityAddress,
) -> Result<Option<String>, Error> {
    let table = runtime.read_table().await?;
    let Some((marker, _)) = &table.marker else { return Ok(None) };
    let store = runtime.0.parts.stores.open_marked(marker).await?;

    if is_unfinished(&read_record(&*store, address).await?) {
        let keeper = Box::pin(absent_keepers::answer(runtime, &table, address)).await?;
        Box::pin(unhosted::complete(runtime, address)).await?;
        return Ok(Some(match keeper {
            Some(keeper) => describe_unhosted(runtime, &keeper),
            None => describe_wait(runtime, address),
        }));
    }

    if let Some(unused) = earlier_copy::unused_store(runtime).await? {
        let key = rows::state(address);
        earlier_copy::check_absent(&unused, key.clone()..rows::after(&key)).await?;
    }
    Ok(None)
}

/// Takes entities that can be deleted together. In a shard without an owner, each repair would fence the others.
fn take_batch(entities: &mut Vec<EntityAddress>, table: &PlacementTable) -> Vec<EntityAddress> {
    let mut batch = Vec::new();
    let mut shards = BTreeSet::new();
    for address in std::mem::take(entities) {
        let has_owner = table.assignment(address.shard()).is_some();
        if batch.len() < CONCURRENT_MAX && (has_owner || shards.insert(address.shard_number())) {
            batch.push(address);
        } else {
            entities.push(address);
        }
    }
    batch
}

/// Returns the text of an error, without the remark that a request may have been committed.
fn reason_of(error: Error) -> String {
    match error {
        Error::Unknown(reason) => reason,
        error => error.to_string(),
    }
}

fn describe_failure(error: Error) -> String {
    format!("the end of a failure: {}", reason_of(error))
}

fn describe_unhosted(runtime: &EntityRuntime, keeper: &EntityAddress) -> String {
    runtime.system().describe(KeeperText::AwaitedHost(keeper))
}

fn describe_wait(runtime: &EntityRuntime, address: &EntityAddress) -> String {
    let text = if address.is_keeper() {
        KeeperText::AwaitedKeeper(address)
    } else {
        KeeperText::AwaitedEntity(address)
    };
    runtime.system().describe(text)
}
