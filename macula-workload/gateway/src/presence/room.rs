//! Users who are connected to one entity through this gateway, and the task that reports them.
//!
//! Connections change only the state of their room. The task compares that state with what it has reported, and sends the
//! difference. It has one call in flight, and each call can be repeated. So no failure loses a change or reverses two of them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::OptionFuture;
use futures_util::stream::BoxStream;
use macula_core::backoff::exponential_delay;
use macula_core::clock::{Clock as _, TokioClock};
use macula_workload::entity::{self, EntityAddress};
use macula_workload::{ErrorCode, Node};
use parking_lot::Mutex;
use serde_json::value::RawValue;
use tokio::sync::{Notify, watch};

use super::lease::{self, LeaseNumber};
use super::roster::{BATCH_USERS_MAX, PresenceRoster, UserArrival, roster_id};
use super::values::{GatewayValues, PresenceValues, PresenceValuesAll, SentValue};
use crate::error::{ClientFailure, ClientResult, isolate};
use crate::json::JsonText;
use crate::views::replies_of;

/// Time for which a user stays after a connection to a draining gateway has ended. The next gateway may still be starting.
const DRAIN_GRACE: Duration = Duration::from_secs(10);

/// Minimum time between two changes of the values. Changes that come meanwhile share the next call.
const VALUES_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum length of the values in one call, in bytes.
const CHANGES_LEN_MAX: usize = 64 << 10;

/// Shortest and longest delay after a failed call.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);

/// Rooms of a gateway.
#[derive(derive_more::Debug)]
#[debug("PresenceRooms({})", rooms.lock().len())]
pub(crate) struct PresenceRooms {
    node: Node,
    grace: Duration,
    /// Each room has a running task, which removes it.
    rooms: Mutex<HashMap<EntityAddress, Arc<PresenceRoom>>>,
    /// Lease that the tasks of the rooms share.
    lease: Mutex<Weak<watch::Receiver<LeaseNumber>>>,
}

#[derive(Default)]
struct PresenceRoom {
    users: Mutex<BTreeMap<String, LocalUser>>,
    /// Wakes the task.
    changed: Notify,
    /// Wakes the connections that wait for their admission.
    decided: Notify,
}

struct LocalUser {
    arrival: UserArrival,
    /// Never empty.
    connections: Vec<Arc<PresenceConnection>>,
    /// `None` until the roster has responded.
    admission: Option<ClientResult<()>>,
}

/// Stream of presence of one socket.
pub(crate) struct PresenceConnection {
    check: fn(&RawValue) -> ClientResult<JsonText>,
    value: Mutex<Option<Arc<SetValue>>>,
    room: OnceLock<Arc<PresenceRoom>>,
}

struct SetValue {
    json: JsonText,
    set_at: Instant,
    /// Serial that the entity of the values has given it.
    serial: OnceLock<u64>,
}

/// New values by user. `None` removes a value.
type ValueChanges = BTreeMap<String, Option<Arc<SetValue>>>;

/// Entry of a connection in its room, until this is dropped.
pub(super) struct RoomMembership {
    room: Arc<PresenceRoom>,
    user: String,
    connection: Arc<PresenceConnection>,
}

impl PresenceRooms {
    pub(crate) fn new(node: Node, grace: Duration) -> Arc<Self> {
        Arc::new(Self { node, grace, rooms: Mutex::default(), lease: Mutex::default() })
    }

    pub(super) fn enter(
        self: &Arc<Self>,
        entity: EntityAddress,
        arrival: UserArrival,
        connection: Arc<PresenceConnection>,
    ) -> RoomMembership {
        // The lock is held until the room has the user, because a task removes its room once that is empty.
        let mut rooms = self.rooms.lock();
        let room = rooms.entry(entity).or_insert_with_key(|entity| self.start_room(entity.clone()));
        connection.room.get_or_init(|| Arc::clone(room));

        let user = arrival.user.clone();
        let mut users = room.users.lock();
        let local = users.entry(user.clone()).or_insert_with(|| LocalUser {
            arrival,
            connections: Vec::with_capacity(1),
            admission: None,
        });
        local.connections.push(Arc::clone(&connection));
        local.admission.take_if(|admission| admission.is_err());

        room.changed.notify_one();
        RoomMembership { room: Arc::clone(room), user, connection }
    }

    fn start_room(self: &Arc<Self>, entity: EntityAddress) -> Arc<PresenceRoom> {
        let room = Arc::<PresenceRoom>::default();
        let reporter = RoomReporter {
            rooms: Arc::clone(self),
            room: Arc::clone(&room),
            id: roster_id(&entity),
            entity,
            gateway: None,
            listed: BTreeSet::new(),
            reported: BTreeMap::new(),
            observed: None,
        };

        let node = self.node.clone();
        let lease = self.shared_lease();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = node.wait() => {}
                () = reporter.run(watch::Receiver::clone(&lease)) => {}
            }
        });
        room
    }

    fn shared_lease(&self) -> Arc<watch::Receiver<LeaseNumber>> {
        let mut shared = self.lease.lock();
        shared.upgrade().unwrap_or_else(|| {
            let (sender, number) = watch::channel(None);
            tokio::spawn(lease::hold(self.node.clone(), sender));
            let number = Arc::new(number);
            *shared = Arc::downgrade(&number);
            number
        })
    }
}

impl PresenceConnection {
    pub(super) const fn new(check: fn(&RawValue) -> ClientResult<JsonText>) -> Self {
        Self { check, value: Mutex::new(None), room: OnceLock::new() }
    }

    /// Replaces the value. After an error, the earlier one stays.
    pub(crate) fn set(&self, sent: Option<&RawValue>) -> ClientResult<()> {
        let json = sent.map(|sent| isolate(|| (self.check)(sent))).transpose()?;

        // A page may repeat its value with each key that is pressed. That causes no call.
        let mut value = self.value.lock();
        if value.as_ref().map(|value| value.json.get()) == json.as_ref().map(JsonText::get) {
            return Ok(());
        }
        *value = json.map(SetValue::new);
        drop(value);

        if let Some(room) = self.room.get() {
            room.changed.notify_one();
        }
        Ok(())
    }
}

impl SetValue {
    fn new(json: JsonText) -> Arc<Self> {
        Arc::new(Self { json, set_at: TokioClock.now(), serial: OnceLock::new() })
    }

    fn to_sent(&self) -> SentValue {
        SentValue { serial: self.serial.get().copied(), json: self.json.get().to_owned() }
    }
}

impl RoomMembership {
    /// Waits until the roster has the user, or has failed to add it.
    pub(super) async fn admitted(&self) -> ClientResult<()> {
        loop {
            let decided = self.room.decided.notified();
            let admission =
                self.room.users.lock().get(&self.user).and_then(|it| it.admission.clone());
            match admission {
                Some(admission) => return admission,
                None => decided.await,
            }
        }
    }
}

impl Drop for RoomMembership {
    fn drop(&mut self) {
        let mut users = self.room.users.lock();
        let Some(user) = users.get_mut(&self.user) else { return };
        user.connections.retain(|other| !Arc::ptr_eq(other, &self.connection));
        if user.connections.is_empty() {
            users.remove(&self.user);
        }
        self.room.changed.notify_one();
    }
}

impl LocalUser {
    /// Returns the value that any connection of the user has changed last.
    fn value(&self) -> Option<Arc<SetValue>> {
        let values = self.connections.iter().filter_map(|it| it.value.lock().clone());
        values.max_by_key(|value| value.set_at)
    }
}

/// Task of a room.
struct RoomReporter {
    rooms: Arc<PresenceRooms>,
    room: Arc<PresenceRoom>,
    entity: EntityAddress,
    /// Id of the roster and of the values.
    id: String,
    /// Number of the lease to which the next two fields refer.
    gateway: Option<u64>,
    /// Users whom the roster may have at this gateway.
    listed: BTreeSet<String>,
    /// Serials of this gateway's values in their entity. `None` stands for an unknown value, as after a failed call.
    reported: BTreeMap<String, Option<u64>>,
    /// Follower of that entity, while it has values of this gateway.
    observed: Option<BoxStream<'static, ClientResult<GatewayValues>>>,
}

impl RoomReporter {
    async fn run(mut self, mut lease: watch::Receiver<LeaseNumber>) {
        let mut failures = 0;
        loop {
            let number = lease.borrow_and_update().clone();
            self.adopt(number);

            // Boxed, so that an idle room has no memory for its calls.
            match Box::pin(self.report()).await {
                Ok(true) => failures = 0,
                Ok(false) if self.close_if_empty() => return,
                Ok(false) => self.wait_for_change(&mut lease).await,
                Err(error) => {
                    if failures == 0 {
                        tracing::warn!(entity = %self.entity, %error, "gateway cannot report presence, and tries again");
                    }
                    failures += 1;
                    let delay = exponential_delay(RETRY_DELAY_MIN, RETRY_DELAY_MAX, failures);
                    drop(tokio::time::timeout(delay, self.wait_for_new_leaving()).await);
                }
            }
        }
    }

    /// Ends the delay after a failure, so that refused arrivals and values hold up no departure.
    #[expect(clippy::needless_pass_by_ref_mut, reason = "the follower is not `Sync`")]
    async fn wait_for_new_leaving(&mut self) {
        let has_failed_to_leave = !self.leaving().is_empty();
        while has_failed_to_leave || self.leaving().is_empty() {
            self.room.changed.notified().await;
        }
    }

    /// Returns the next users whom the roster may have, and who are no longer connected.
    fn leaving(&self) -> Vec<String> {
        let users = self.room.users.lock();
        let gone = self.listed.iter().filter(|user| !users.contains_key(*user));
        gone.take(BATCH_USERS_MAX).cloned().collect()
    }

    async fn wait_for_change(&mut self, lease: &mut watch::Receiver<LeaseNumber>) {
        let observation = OptionFuture::from(self.observed.as_mut().map(|it| it.next()));
        tokio::select! {
            biased;
            Ok(()) = lease.changed() => {}
            Some(Some(values)) = observation => self.observe(values),
            () = self.room.changed.notified() => {}
        }
    }

    /// Takes on the current lease. The rosters drop all users of an earlier one by themselves.
    fn adopt(&mut self, number: LeaseNumber) {
        let gateway = number.clone().and_then(Result::ok);
        if gateway != self.gateway {
            self.gateway = gateway;
            self.listed.clear();
            self.reported.clear();
            self.room.users.lock().values_mut().for_each(|user| user.admission = None);
        }

        if let Some(Err(failure)) = number {
            let waiting: Vec<_> = self.room.users.lock().keys().cloned().collect();
            self.decide(&waiting, |_| Err(failure.clone()));
        }
    }

    /// Makes the next call, and returns false if none is needed.
    async fn report(&mut self) -> Result<bool, entity::Error> {
        let Some(gateway) = self.gateway else { return Ok(false) };

        // Removals go first, so that a full roster or quota cannot hold them up.
        Ok(self.report_leaving(gateway).await?
            || self.report_arriving(gateway).await?
            || self.report_values(gateway).await?)
    }

    async fn report_leaving(&mut self, gateway: u64) -> Result<bool, entity::Error> {
        let leaving = self.leaving();
        if leaving.is_empty() {
            return Ok(false);
        }

        let PresenceRooms { node, grace, .. } = &*self.rooms;
        let grace =
            if node.drain_signal().is_draining() { DRAIN_GRACE.max(*grace) } else { *grace };
        node.entity::<PresenceRoster>(&self.id).leave(gateway, leaving.clone(), grace).await?;
        for user in &leaving {
            self.listed.remove(user);
        }
        Ok(true)
    }

    async fn report_arriving(&mut self, gateway: u64) -> Result<bool, entity::Error> {
        let arrivals: Vec<_> = {
            let users = self.room.users.lock();
            let waiting = users.values().filter(|user| user.admission != Some(Ok(())));
            waiting.take(BATCH_USERS_MAX).map(|user| user.arrival.clone()).collect()
        };
        if arrivals.is_empty() {
            return Ok(false);
        }

        let users: Vec<_> = arrivals.iter().map(|arrival| arrival.user.clone()).collect();
        let roster = self.rooms.node.entity::<PresenceRoster>(&self.id);
        let refused = match roster.join(self.entity.clone(), gateway, arrivals).await {
            Ok(refused) => refused,
            Err(error) => {
                if matches!(error, entity::Error::Unknown(_)) {
                    self.listed.extend(users.iter().cloned());
                }
                let failure = ClientFailure::internal(error.clone());
                self.decide(&users, |_| Err(failure.clone()));
                return Err(error);
            }
        };

        self.listed.extend(users.iter().filter(|user| !refused.contains(*user)).cloned());
        let full = "the entity has as many present users as it can have";
        self.decide(&users, |user| match refused.get(user) {
            Some(_) => Err(ClientFailure::new(ErrorCode::Full, full)),
            None => Ok(()),
        });

        // A new connection ends after its refusal. One from an earlier lease stays, and is tried again after the delay.
        if refused.is_empty() { Ok(true) } else { Err(entity::Error::Full(full.to_owned())) }
    }

    async fn report_values(&mut self, gateway: u64) -> Result<bool, entity::Error> {
        let changes = self.changed_values();
        if changes.is_empty() {
            if self.reported.is_empty() {
                self.observed = None;
            }
            return Ok(false);
        }

        let values = self.rooms.node.entity::<PresenceValues>(&self.id);
        self.reported.extend(changes.keys().map(|user| (user.clone(), None)));
        let sent = changes
            .iter()
            .map(|(user, value)| (user.clone(), value.as_deref().map(SetValue::to_sent)));
        let new_serial = values.change(gateway, BTreeMap::from_iter(sent)).await?;
        for (user, value) in changes {
            match value.map(|value| *value.serial.get_or_init(|| new_serial)) {
                Some(serial) => self.reported.insert(user, Some(serial)),
                None => self.reported.remove(&user),
            };
        }

        self.observed.get_or_insert_with(|| replies_of(values.follow(&PresenceValuesAll)));
        tokio::time::sleep(VALUES_INTERVAL).await;
        Ok(true)
    }

    /// Returns the next removals of values, or if there are none the next new values.
    fn changed_values(&self) -> ValueChanges {
        let users = self.room.users.lock();
        let gone =
            self.reported.keys().filter(|id| users.get(*id).and_then(LocalUser::value).is_none());
        let removals: BTreeMap<_, _> =
            gone.take(BATCH_USERS_MAX).map(|id| (id.clone(), None)).collect();
        if !removals.is_empty() {
            return removals;
        }

        let is_reported = |id: &String, value: &SetValue| {
            value.serial.get().is_some_and(|serial| self.reported.get(id) == Some(&Some(*serial)))
        };
        let values = users.iter().filter_map(|(id, user)| Some((id, user.value()?)));
        let mut changed: Vec<_> = values.filter(|(id, value)| !is_reported(id, value)).collect();

        // The oldest changes go first, so that users with ceaseless changes cannot keep out the others.
        changed.sort_by_key(|(_, value)| value.set_at);
        let mut changes = BTreeMap::new();
        let mut len = 0;
        for (id, value) in changed {
            len += id.len() + value.json.get().len();
            if len > CHANGES_LEN_MAX {
                break;
            }
            changes.insert(id.clone(), Some(value));
        }
        changes
    }

    /// Marks the values that the entity lacks, so that the next call sends them again.
    ///
    /// The observation may be older than the last call. So it never removes an entry, whose value could then stay for ever.
    fn observe(&mut self, values: ClientResult<GatewayValues>) {
        let (Ok(mut values), Some(gateway)) = (values, self.gateway) else { return };
        let own = values.remove(&gateway).unwrap_or_default();
        for (user, reported) in &mut self.reported {
            reported.take_if(|serial| own.get(user).is_none_or(|value| value.serial != *serial));
        }
    }

    fn decide(&self, users: &[String], admission: impl Fn(&str) -> ClientResult<()>) {
        let mut local = self.room.users.lock();
        for user in users {
            if let Some(local) = local.get_mut(user) {
                local.admission = Some(admission(user));
            }
        }
        self.room.decided.notify_waiters();
    }

    /// Removes the room from its gateway if nothing is left to report, and returns true then.
    fn close_if_empty(&self) -> bool {
        let mut rooms = self.rooms.rooms.lock();
        let is_empty =
            self.room.users.lock().is_empty() && self.listed.is_empty() && self.reported.is_empty();
        if is_empty {
            rooms.remove(&self.entity);
        }
        is_empty
    }
}
