//! State with a log and a map, each beside its model. The models are ordinary parts of the state, so they commit and roll back
//! with the request. Each request compares pages of the collections with them.

use std::collections::BTreeMap;
use std::ops::{Bound, RangeBounds as _};

use macula_core::random::SeededRng;
use macula_core::wire;
use serde::{Deserialize, Serialize};

use crate::{
    EntityAddress, EntityClient, EntityLog, EntityMap, EntityMessage, EntityRequest, EntityRuntime,
    EntityTurn, Error, TurnOutcome, store_collections, with_references,
};

pub(super) const SHELF_REQUEST: &str = "Shelf";

/// Number of keys that random requests use.
pub(super) const KEYS: u64 = 100;

/// Number, and a padding.
type ShelfValue = (u64, String);

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Shelf {
    pub(super) log: EntityLog<ShelfValue>,
    pub(super) map: EntityMap<u64, ShelfValue>,
    pub(super) log_model: Vec<(u64, u64)>,
    map_model: BTreeMap<u64, u64>,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(super) enum ShelfOp {
    Push {
        count: u64,
        padding: usize,
    },
    KeepLast(u64),
    Insert {
        from: u64,
        count: u64,
        padding: usize,
    },
    Remove(u64),
    Clear,
    /// Compares a random page of each collection.
    ReadPage,
    ReadAll,
    Expire,
    Delete,
    Fail,
    Panic,
}

/// Runs some operations in one request. A difference from the models is [`Error::Undecodable`].
pub(super) async fn run_ops(
    runtime: &EntityRuntime,
    to: EntityAddress,
    seed: u64,
    ops: &[ShelfOp],
) -> Result<(), Error> {
    let body = wire::encode(&(seed, ops)).unwrap();
    let message = EntityMessage { name: SHELF_REQUEST.to_owned(), body };
    let timeout = std::time::Duration::from_secs(10);
    let request = EntityRequest { to, message, once: None, timeout };
    Box::pin(EntityClient::new(runtime).call(request)).await.map(drop)
}

pub(super) async fn handle(turn: EntityTurn) -> Result<TurnOutcome, Error> {
    let (seed, ops): (u64, Vec<ShelfOp>) = wire::decode(&turn.message.body).unwrap();
    let mut rng = SeededRng::from_seed(seed);
    let mut shelf: Shelf =
        turn.state.map(|state| wire::decode(&state).unwrap()).unwrap_or_default();
    let before = with_references(|| wire::encode(&shelf)).unwrap();

    let mut outcome = TurnOutcome::default();
    for op in ops {
        match op {
            ShelfOp::Push { count, padding } => {
                for _ in 0..count {
                    let index = shelf.log.push((seed, "x".repeat(padding)));
                    shelf.log_model.push((index, seed));
                }
            }
            ShelfOp::KeepLast(count) => {
                shelf.log.keep_last(count);
                let dropped = shelf.log_model.len().saturating_sub(count.try_into().unwrap());
                shelf.log_model.drain(..dropped);
            }
            ShelfOp::Insert { from, count, padding } => {
                let found = shelf.map.get(&from).await?.map(|(number, _)| number);
                compare(found.as_ref(), shelf.map_model.get(&from))?;
                for key in from..from + count {
                    let is_new = shelf.map.insert(key, (seed, "x".repeat(padding))).await?;
                    compare(is_new, shelf.map_model.insert(key, seed).is_none())?;
                }
            }
            ShelfOp::Remove(key) => {
                compare(shelf.map.remove(&key).await?, shelf.map_model.remove(&key).is_some())?;
            }
            ShelfOp::Clear => shelf = Shelf::default(),
            ShelfOp::ReadPage => {
                let count = rng.gen_range(8).try_into().unwrap();
                shelf.compare_pages((bound(&mut rng), bound(&mut rng)), count).await?;
            }
            ShelfOp::ReadAll => shelf.compare_all().await?,
            ShelfOp::Expire => outcome.actions.expire_now(),
            ShelfOp::Delete => outcome.actions.delete(),
            ShelfOp::Fail => return Err(Error::Failed("as requested".to_owned())),
            ShelfOp::Panic => std::panic::resume_unwind(Box::new("as requested")),
        }
    }

    let after = store_collections(|| wire::encode(&shelf));
    let after = after.map_err(|error| Error::Failed(error.to_string()))?;
    outcome.state = (after != before).then_some(after);
    Ok(outcome)
}

impl Shelf {
    pub(super) fn with_entries(log_len: u64, map_len: u64) -> Self {
        Self {
            log: (0..log_len).map(|_| (0, String::new())).collect(),
            map: (0..map_len).map(|key| (key, (0, String::new()))).collect(),
            log_model: (0..log_len).map(|index| (index, 0)).collect(),
            map_model: (0..map_len).map(|key| (key, 0)).collect(),
        }
    }

    pub(super) async fn compare_all(&self) -> Result<(), Error> {
        self.compare_pages((Bound::Unbounded, Bound::Unbounded), usize::MAX).await
    }

    async fn compare_pages(
        &self,
        range: (Bound<u64>, Bound<u64>),
        count: usize,
    ) -> Result<(), Error> {
        compare(self.log.len(), self.log_model.len() as u64)?;
        compare(self.map.len(), self.map_model.len() as u64)?;

        let compare_ends = |pages: [Vec<(u64, ShelfValue)>; 2], mut model: Vec<(u64, u64)>| {
            model.retain(|(key, _)| range.contains(key));
            let count = count.min(model.len());
            let [first, last] = pages.map(|page| {
                Vec::from_iter(page.into_iter().map(|(key, (number, _))| (key, number)))
            });
            compare(&*first, &model[..count])?;
            compare(&*last, &model[model.len() - count..])
        };

        let first = self.log.range(range).first(count).await?;
        let last = self.log.range(range).last(count).await?;
        compare_ends([first, last], self.log_model.clone())?;

        let first = self.map.range(range).first(count).await?;
        let last = self.map.range(range).last(count).await?;
        compare_ends([first, last], Vec::from_iter(self.map_model.clone()))
    }
}

fn bound(rng: &mut SeededRng) -> Bound<u64> {
    match rng.gen_range(4) {
        0 => Bound::Included(rng.gen_range(KEYS)),
        1 => Bound::Excluded(rng.gen_range(KEYS)),
        _ => Bound::Unbounded,
    }
}

fn compare<T: PartialEq + std::fmt::Debug>(found: T, model: T) -> Result<(), Error> {
    if found == model {
        return Ok(());
    }
    Err(Error::Undecodable(format!("a collection has {found:?}, and its model {model:?}")))
}
