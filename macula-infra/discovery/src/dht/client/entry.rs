//! Record and providers of one name in the DHT.

use std::time::Duration;

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock, deadline_after};

use super::{Dht, FULL, unexpected};
use crate::dht::error::{Error, MembersUnknown};
use crate::dht::proto::node::{
    Command, DhtQueryError, DhtQueryResult, GetRecordOk, ProviderList, PutRecordOk, Quorum,
};
use crate::dht::proto::records::RecordCondition;
use crate::dht::provider::DhtProviderRecord;
use crate::dht::record::Record;

/// Default time to live of records and providers, if the configuration allows it.
const TTL: Duration = Duration::from_secs(3_600);

/// Maximum number of attempts of an unconditional put that conflicts with concurrent ones.
const PUT_ATTEMPTS_MAX: usize = 4;

/// Error message at the limit of providers.
const QUOTA_USED: &str = "this node publishes its maximum of names, subscriptions and providers (dht.published.count_max)";

impl Dht {
    /// Returns a handle to the record and the providers of a name. Sends nothing.
    ///
    /// Every node may write in the key space `any`. In `own`, a name begins with the id of the only node that may write it.
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(dht: macula_infra_discovery::dht::Dht) -> Result<(), macula_infra_discovery::dht::Error> {
    /// let report = dht.entry("any", "report.pdf");
    /// report.ttl(Duration::from_secs(600)).provide("pages 1 to 7").await?;
    /// let found = report.providers(10).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn entry<'a>(
        &'a self,
        space: &'a str,
        name: &'a (impl AsRef<[u8]> + ?Sized),
    ) -> DhtEntry<'a> {
        DhtEntry {
            dht: self,
            space,
            name: name.as_ref(),
            timeout: None,
            ttl: None,
            quorum: Quorum::default(),
            condition: RecordCondition::Any,
            bypasses_cache: false,
        }
    }
}

/// Record and providers of one name, with the options of their operations. See [`Dht::entry`].
///
/// If the future of a write is dropped, the write may still happen.
#[derive(Debug, Clone, Copy)]
#[must_use = "an entry sends nothing before one of its operations is awaited"]
pub struct DhtEntry<'a> {
    dht: &'a Dht,
    space: &'a str,
    name: &'a [u8],
    timeout: Option<Duration>,
    ttl: Option<Duration>,
    quorum: Quorum,
    condition: RecordCondition,
    bypasses_cache: bool,
}

impl DhtEntry<'_> {
    /// Sets the time limit of an operation. By default, each of its steps has the time limit of the DHT's queries.
    pub const fn timeout(self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self }
    }

    /// Sets the time to live of a record or provider. Default: one hour, or the configured maximum if that is shorter.
    pub const fn ttl(self, ttl: Duration) -> Self {
        Self { ttl: Some(ttl), ..self }
    }

    /// Sets the number of nodes that must store a write. Default: a majority of the closest nodes.
    pub const fn quorum(self, quorum: Quorum) -> Self {
        Self { quorum, ..self }
    }

    /// Sets the condition of [`put`](Self::put). Default: none.
    pub const fn condition(self, condition: RecordCondition) -> Self {
        Self { condition, ..self }
    }

    /// Makes [`get`](Self::get) bypass the cache.
    pub const fn fresh(self) -> Self {
        Self { bypasses_cache: true, ..self }
    }

    /// Returns the newest record that is found.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn get(self) -> Result<GetRecordOk, Error> {
        let key = self.dht.checked_key(self.space, self.name)?;
        self.dht.fetch(self.step_timeout(), Command::Get { key, fresh: self.bypasses_cache }).await
    }

    /// Stores a value, signed by this node. Returns its sequence number, and the result at each node.
    ///
    /// [`PutRecordOk::is_reached`] says whether the quorum has stored the record. With a quorum of most or all nodes, the
    /// put waits until this node knows its mesh.
    ///
    /// # Errors
    ///
    /// [`Error::Conflict`] if the condition does not hold; [`Error`].
    pub async fn put(self, value: impl Into<Bytes>) -> Result<(u64, PutRecordOk), Error> {
        let value = value.into();
        let began = TokioClock.now();
        let ttl = self.checked_ttl(self.dht.shared.rules.limits.record_ttl_max)?;
        self.dht.checked_key(self.space, self.name)?;
        self.wait_for_members().await?;

        let put = self.put_with_retries(value, ttl);
        let Some(timeout) = self.timeout else { return put.await };
        let put = tokio::time::timeout_at(deadline_after(began, timeout).into(), put);
        put.await.unwrap_or(Err(Error::TimedOut { within: timeout }))
    }

    async fn put_with_retries(
        self,
        value: Bytes,
        ttl: Duration,
    ) -> Result<(u64, PutRecordOk), Error> {
        let Self { dht, space, name, condition, quorum, .. } = self;
        let mut previous = match condition {
            RecordCondition::Sequence(sequence) => sequence,
            RecordCondition::Absent => 0,
            RecordCondition::Any => {
                let found = self.fresh().get().await?;
                found.record.map_or(0, |record| record.record().sequence)
            }
        };

        let mut attempts = 0;
        loop {
            let sequence = previous.checked_add(1).ok_or(Error::Exhausted(previous))?;
            let record = Record {
                realm: dht.shared.rules.realm,
                space: space.to_owned(),
                name: name.to_vec(),
                author: dht.shared.own.node,
                sequence,
                expires_at: dht.since_epoch() + ttl,
                value: value.clone(),
            };
            let signed = record.sign(dht.shared.credentials.keypair())?;

            attempts += 1;
            match dht.put_record(self.step_timeout(), signed, condition, quorum).await {
                // A concurrent put was faster, which does not matter without a condition.
                Err(Error::Conflict { stored })
                    if condition == RecordCondition::Any && attempts < PUT_ATTEMPTS_MAX =>
                {
                    previous = stored.max(sequence);
                }
                stored => return Ok((sequence, stored?)),
            }
        }
    }

    /// Publishes this node as a provider of the name, until [`withdraw`](Self::withdraw).
    ///
    /// [`PutRecordOk::is_reached`] says whether the quorum has stored the provider. The node renews it in any case.
    ///
    /// # Errors
    ///
    /// [`Error`]. The node still publishes the provider as soon as possible, unless the provider is
    /// invalid or the node publishes its maximum (`dht.published.count_max`).
    pub async fn provide(self, metadata: impl Into<Bytes>) -> Result<PutRecordOk, Error> {
        let shared = &self.dht.shared;
        self.checked_ttl(shared.rules.limits.provider_ttl_max)?;
        let key = self.dht.checked_key(self.space, self.name)?;
        if !shared.published.lock().reserve(key, &shared.quota) {
            return Err(Error::Failed(DhtQueryError::Busy(QUOTA_USED)));
        }
        self.provide_without_quota(metadata.into()).await
    }

    /// Withdraws this node as a provider of the name.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn withdraw(self) -> Result<PutRecordOk, Error> {
        let Self { dht, quorum, .. } = self;
        let key = dht.checked_key(self.space, self.name)?;
        let withdrawn = dht.store(self.step_timeout(), Command::Withdraw { key, quorum }).await;

        // If the withdrawal may not have happened, the actor's next incarnation still provides the
        // name. The caller can then withdraw it again.
        let may_be_undone = matches!(
            withdrawn,
            Err(Error::Restarting
                | Error::TimedOut { .. }
                | Error::Failed(DhtQueryError::Busy(FULL)))
        );
        if !may_be_undone {
            dht.shared.published.lock().remove_provider(&key);
        }
        withdrawn
    }

    /// Returns up to `max` providers of the name, and whether these are all.
    ///
    /// # Errors
    ///
    /// [`Error`].
    pub async fn providers(self, max: usize) -> Result<ProviderList, Error> {
        let key = self.dht.checked_key(self.space, self.name)?;
        match self.dht.ask(self.step_timeout(), Command::Find { key, max }).await? {
            DhtQueryResult::Providers(found) => {
                for provider in &found.providers {
                    let contact = &provider.provider().contact;
                    self.dht.shared.book.add_hint(contact.node, &contact.addresses);
                }
                Ok(found)
            }
            other => Err(unexpected(&other)),
        }
    }

    /// Waits until this node knows the members of its mesh, if the quorum depends on their number.
    async fn wait_for_members(self) -> Result<(), Error> {
        let is_relative = matches!(self.quorum, Quorum::Majority | Quorum::All);
        if !is_relative {
            return Ok(());
        }
        let Some(mut knows_mesh) = self.dht.knows_mesh() else { return Ok(()) };

        let timeout = self.step_timeout();
        let known = tokio::time::timeout(timeout, knows_mesh.wait_for(|knows| *knows)).await;
        let known = known.map_err(|_elapsed| MembersUnknown { within: timeout })?;
        // A membership ends with its node.
        known.map(drop).map_err(|_ended| Error::Restarting)
    }

    fn step_timeout(self) -> Duration {
        self.timeout.unwrap_or(self.dht.shared.timeout)
    }

    fn checked_ttl(self, max: Duration) -> Result<Duration, Error> {
        match self.ttl {
            Some(ttl) if ttl > max => Err(Error::TooLasting { ttl, max }),
            Some(ttl) => Ok(ttl),
            None => Ok(TTL.min(max)),
        }
    }
}

/// Methods of [`DhtEntry`] for Macula's own crates.
#[doc(hidden)]
pub trait DhtEntryInternals {
    /// Publishes a provider whose owner has a permit of the quota, or needs none.
    fn provide_without_quota(
        self,
        metadata: Bytes,
    ) -> impl Future<Output = Result<PutRecordOk, Error>> + Send;
}

impl DhtEntryInternals for DhtEntry<'_> {
    async fn provide_without_quota(self, metadata: Bytes) -> Result<PutRecordOk, Error> {
        let Self { dht, space, name, quorum, .. } = self;
        let ttl = self.checked_ttl(dht.shared.rules.limits.provider_ttl_max)?;
        let key = dht.checked_key(space, name)?;

        let provider = DhtProviderRecord {
            realm: dht.shared.rules.realm,
            space: space.to_owned(),
            name: name.to_vec(),
            contact: dht.shared.own.clone(),
            metadata,
            issued_at: Duration::ZERO,
            expires_at: Duration::ZERO,
        };
        dht.shared.published.lock().add_provider(&provider, ttl);

        let stored =
            dht.store(self.step_timeout(), Command::Provide { provider, ttl, quorum }).await;
        let is_invalid = match &stored {
            Err(Error::Failed(DhtQueryError::Refused(reason))) => !reason.is_of_rules(),
            _ => false,
        };
        if is_invalid {
            dht.shared.published.lock().remove_provider(&key);
        }
        stored
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use macula_core::driver::InputQueue;
    use macula_infra_peers::pool::AddressBook;
    use macula_infra_transport::contact::Contact;
    use macula_infra_transport::harness::{authority, credentials};
    use tokio::sync::watch;

    use super::{Dht, DhtQueryError, Error, MembersUnknown, Quorum, RecordCondition};
    use crate::dht::DhtInternals as _;
    use crate::dht::key::RealmId;
    use crate::dht::proto::table::RoutingSnapshot;
    use crate::dht::validation::{RecordPolicy, space};

    const MINUTE: Duration = Duration::from_secs(60);

    /// Returns a DHT whose actor does not run.
    fn dht(timeout: Duration) -> Dht {
        let credentials = credentials(&authority(), 1);
        let own = Contact::new(credentials.node(), []);
        let (rules, book) = (RecordPolicy::new(RealmId::named("home")), AddressBook::default());
        Dht::new(credentials, own, rules, RoutingSnapshot::default(), book, timeout)
    }

    #[tokio::test]
    async fn dht_put_with_majority_waits_until_members_are_known() {
        let within = Duration::from_millis(50);
        let dht = dht(within);
        let (members_known, knows_mesh) = watch::channel(false);
        dht.wait_for_mesh(knows_mesh);
        let entry = dht.entry(space::ANY, "name").condition(RecordCondition::Absent);
        let put = |quorum| entry.quorum(quorum).put(Bytes::new());
        assert_eq!(put(Quorum::Majority).await, Err(MembersUnknown { within }.into()));
        assert_eq!(put(Quorum::All).await, Err(MembersUnknown { within }.into()));
        assert_eq!(put(Quorum::One).await, Err(Error::Restarting));
        members_known.send_replace(true);
        assert_eq!(put(Quorum::All).await, Err(Error::Restarting));
    }

    #[tokio::test]
    async fn dht_takes_any_duration() {
        let dht = dht(Duration::MAX);
        assert_eq!(dht.lookup(dht.key(space::ANY, b"name")).await, Err(Error::Restarting));
        let entry = dht.entry(space::ANY, "name").timeout(Duration::MAX).ttl(Duration::MAX);
        assert!(matches!(entry.put(Bytes::new()).await, Err(Error::TooLasting { .. })));
        assert!(matches!(entry.provide(Bytes::new()).await, Err(Error::TooLasting { .. })));
    }

    #[tokio::test(start_paused = true)]
    async fn dht_entry_ends_each_operation_at_its_own_timeout() {
        let dht = dht(MINUTE);
        let unread = InputQueue::new(16);
        let _attached = dht.actor().attach(&unread);
        let within = Duration::from_secs(2);
        let entry = dht.entry(space::ANY, "name").timeout(within);
        let errors = [
            entry.get().await.err(),
            entry.put("value").await.err(),
            entry.provide("metadata").await.err(),
            entry.providers(1).await.err(),
            entry.withdraw().await.err(),
        ];
        assert_eq!(errors, [(); 5].map(|()| Some(Error::TimedOut { within })));
    }

    #[tokio::test]
    async fn dht_withdrawal_leaves_provider_published_when_queue_is_full() {
        let dht = dht(MINUTE);
        let entry = dht.entry(space::ANY, "name").quorum(Quorum::One);
        assert_eq!(entry.provide(Bytes::new()).await, Err(Error::Restarting));
        let full = InputQueue::new(0);
        let _attached = dht.actor().attach(&full);
        let withdrawn = entry.withdraw().await;
        assert!(matches!(withdrawn, Err(Error::Failed(DhtQueryError::Busy(_)))), "{withdrawn:?}");
        assert_eq!(dht.published().len(), 1, "the provider was removed");
        assert!(full.is_empty());
    }
}
