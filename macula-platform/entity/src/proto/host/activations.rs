//! Table of the entities in memory. Requests use a hash, on whose order nothing depends.

use std::collections::{BTreeSet, HashMap};

use super::activation::Activation;
use super::messages::ActivationId;
use crate::address::{EntityAddress, ShardId};
use crate::limits::PAGE_ROWS;
use crate::rows::record::encode;
use crate::wire::{Response, VolatileQuery};

#[derive(Debug, Default)]
pub(super) struct ActivationTable {
    /// Index of each entity's slot.
    indices: HashMap<EntityAddress, usize>,
    /// A slot is empty while it is free or its entity is lent.
    slots: Vec<Option<Box<Activation>>>,
    free: Vec<usize>,
    ordered: BTreeSet<EntityAddress>,
}

impl ActivationTable {
    pub(super) fn len(&self) -> usize {
        self.indices.len()
    }

    pub(super) fn contains_key(&self, address: &EntityAddress) -> bool {
        self.indices.contains_key(address)
    }

    pub(super) fn get(&self, address: &EntityAddress) -> Option<&Activation> {
        self.slots.get(*self.indices.get(address)?)?.as_deref()
    }

    pub(super) fn get_mut(&mut self, address: &EntityAddress) -> Option<&mut Activation> {
        self.slots.get_mut(*self.indices.get(address)?)?.as_deref_mut()
    }

    #[cfg(any(test, feature = "harness"))]
    pub(super) fn values(&self) -> impl Iterator<Item = &Activation> {
        self.slots.iter().filter_map(Option::as_deref)
    }

    #[cfg(any(test, feature = "harness"))]
    pub(super) fn iter(&self) -> impl Iterator<Item = (&EntityAddress, &Activation)> {
        self.ordered.iter().filter_map(|address| Some((address, self.get(address)?)))
    }

    /// Returns an activation, unless it has ended.
    pub(super) fn current(&mut self, id: &ActivationId) -> Option<&mut Activation> {
        self.get_mut(&id.address).filter(|activation| activation.number() == id.number)
    }

    pub(super) fn values_mut(&mut self) -> impl Iterator<Item = &mut Activation> {
        self.slots.iter_mut().filter_map(Option::as_deref_mut)
    }

    pub(super) fn of_shard<'a>(
        &'a self,
        shard: &'a ShardId,
    ) -> impl Iterator<Item = &'a EntityAddress> {
        self.ordered
            .range(EntityAddress::before(shard)..)
            .take_while(move |address| address.shard() == shard)
    }

    /// Responds with a page of the entities whose state is only in memory.
    pub(super) fn list_volatile(&self, query: &VolatileQuery) -> Response {
        let rest = match &query.after {
            Some(after) => self.ordered.range(after.clone()..),
            None => self.ordered.range::<EntityAddress, _>(..),
        };
        let volatile = rest.filter(|address| {
            query.matches(address)
                && self.get(address).is_some_and(|found| found.draft.volatile_state().is_some())
        });
        Response::Done(Ok(encode(&volatile.take(PAGE_ROWS).collect::<Vec<_>>())))
    }

    /// Adds an entity that is not in the table.
    pub(super) fn insert(&mut self, address: &EntityAddress, activation: Box<Activation>) {
        let index = self.free.pop().unwrap_or(self.slots.len());
        self.put(index, activation);
        self.indices.insert(address.clone(), index);
        self.ordered.insert(address.clone());
    }

    pub(super) fn remove(&mut self, address: &EntityAddress) -> Option<Box<Activation>> {
        let index = self.indices.remove(address)?;
        self.ordered.remove(address);
        self.free.push(index);

        let activation = self.slots.get_mut(index)?.take();
        debug_assert!(activation.is_some(), "{address} leaves memory during its step");
        activation
    }

    /// Takes an activation out of its slot, unless it has ended.
    pub(super) fn lend(&mut self, id: &ActivationId) -> Option<(usize, Box<Activation>)> {
        let index = *self.indices.get(&id.address)?;
        let slot = self.slots.get_mut(index)?;
        debug_assert!(slot.is_some(), "the step of {} runs within itself", id.address);

        let activation = slot.take_if(|found| found.number() == id.number)?;
        Some((index, activation))
    }

    /// Puts an entity into its slot.
    pub(super) fn put(&mut self, index: usize, activation: Box<Activation>) {
        match self.slots.get_mut(index) {
            Some(slot) => *slot = Some(activation),
            None => self.slots.push(Some(activation)),
        }
    }
}
