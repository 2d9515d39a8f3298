//! Stored list of the users who are present at one entity.
//!
//! # Invariants
//!
//! 1. A user enters the list in the commit that sends the arrival, and leaves it in the one that sends the departure. Messages
//!    keep their order, so the entity gets the two in turns, each once.
//! 2. The lease of each gateway in the list has been told of this roster. So no user stays longer than the user's gateways.
//! 3. While a user has no gateway, the reminder is set.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use macula_workload::entity::limits::ID_LEN_MAX;
use macula_workload::entity::{
    EntityAddress, EntityContext, EntityContextInternals as _, EntityMessage,
};
use macula_workload::{Error, Result, entity};
use serde::{Deserialize, Serialize};

use super::lease::{GatewayLeaseUnwatch, GatewayLeaseWatch, RETURN_TIME};
use super::notices::AllowedNotices;
use super::values::PresenceValuesDropGateway;

/// Maximum number of users who arrive or depart in one request, and maximum length of each of their messages in bytes.
/// Together they stay within the limits of a request.
pub(super) const BATCH_USERS_MAX: usize = 32;
pub(super) const NOTICE_LEN_MAX: usize = 2_560;

/// Length of the users from which a roster takes no further one, in bytes. That is half of the limit of a state.
const ROSTER_LEN_MAX: usize = 512 << 10;

/// Bytes that a user counts beside the id and the departure.
const USER_OVERHEAD: usize = 80;

/// Delay of the reminder that indicates an outage, in which returning users could not be added.
const OUTAGE_DELAY: Duration = Duration::from_millis(1_500);

const REMINDER: &str = "depart";

/// Gateways of each present user, by the numbers of their leases.
pub(super) type RosterUsers = BTreeMap<String, BTreeSet<u64>>;

/// User who has connected to a gateway, with the messages for the entity.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct UserArrival {
    pub(super) user: String,
    pub(super) arrival: Option<EntityMessage>,
    pub(super) departure: Option<EntityMessage>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct PresenceRoster {
    entity: Option<EntityAddress>,
    users: BTreeMap<String, PresentUser>,
    /// Time for which the reminder is set.
    due: Option<SystemTime>,
    /// Time before which nobody departs, after an outage.
    postponed_until: Option<SystemTime>,
}

#[derive(Serialize, Deserialize)]
struct PresentUser {
    gateways: BTreeSet<u64>,
    departure: Option<EntityMessage>,
    /// Time until which the user stays without a gateway.
    stays_until: SystemTime,
}

#[entity(kind = "macula-presence", pure_reads)]
impl PresenceRoster {
    /// Adds users to a gateway. Returns those for whom the roster has no space.
    pub(super) async fn join(
        &mut self,
        entity: EntityAddress,
        gateway: u64,
        arrivals: Vec<UserArrival>,
        cx: &EntityContext<Self>,
    ) -> Result<BTreeSet<String>> {
        // The host has checked the caller's right to the entity that the id of this roster names.
        if roster_id(&entity) != cx.id() {
            return Err(Error::other(format!("this roster is not that of {entity}")));
        }
        let allowed = cx.provided::<AllowedNotices>()?;
        for user in &arrivals {
            allowed.check(entity.kind(), user.arrival.as_ref(), user.departure.as_ref())?;
        }

        let had_gateway = self.has_gateway(gateway);
        let mut len: usize =
            self.users.iter().map(|(id, it)| len_of(id, it.departure.as_ref())).sum();
        let mut refused = BTreeSet::new();

        for UserArrival { user, arrival, departure } in arrivals {
            if let Some(present) = self.users.get_mut(&user) {
                present.gateways.insert(gateway);
                continue;
            }
            if len >= ROSTER_LEN_MAX {
                refused.insert(user);
                continue;
            }

            if let Some(arrival) = arrival {
                cx.tell_encoded(entity.clone(), arrival)?;
            }
            len += len_of(&user, departure.as_ref());
            let stays_until = cx.wall_clock();
            self.users
                .insert(user, PresentUser { gateways: [gateway].into(), departure, stays_until });
        }

        self.entity = Some(entity);
        if !had_gateway && self.has_gateway(gateway) {
            cx.tell(&gateway.to_string(), &GatewayLeaseWatch { roster: cx.id().to_owned() })?;
        }
        self.set_reminder(cx)?;
        Ok(refused)
    }

    /// Removes users from a gateway. Each stays for the time of the grace, in which a reloaded page joins again.
    pub(super) async fn leave(
        &mut self,
        gateway: u64,
        users: Vec<String>,
        grace: Duration,
        cx: &EntityContext<Self>,
    ) -> Result<()> {
        let had_gateway = self.has_gateway(gateway);
        for user in users {
            if let Some(present) = self.users.get_mut(&user) {
                present.disconnect(gateway, cx.wall_clock() + grace);
            }
        }

        if had_gateway && !self.has_gateway(gateway) {
            cx.tell(&gateway.to_string(), &GatewayLeaseUnwatch { roster: cx.id().to_owned() })?;
        }
        self.set_reminder(cx)
    }

    pub(super) async fn users(&self) -> RosterUsers {
        self.users.iter().map(|(id, user)| (id.clone(), user.gateways.clone())).collect()
    }

    /// Removes a gateway whose lease has ended. Its clients have had that whole time to connect to another one.
    #[request(private)]
    pub(super) async fn lose(&mut self, gateway: u64, cx: &EntityContext<Self>) -> Result<()> {
        for present in self.users.values_mut() {
            present.disconnect(gateway, cx.wall_clock());
        }
        cx.tell(cx.id(), &PresenceValuesDropGateway { gateway })?;
        self.set_reminder(cx)
    }

    /// Removes the next users whose time is over.
    #[request(private)]
    async fn depart(&mut self, cx: &EntityContext<Self>) -> Result<()> {
        self.postpone_after_outage(cx.wall_clock());

        // A reminder keeps its delay if the clock is set back, so its time has come in any case.
        let now = cx.wall_clock().max(self.due.take().unwrap_or(UNIX_EPOCH));
        self.postponed_until.take_if(|until| *until <= now);
        if self.postponed_until.is_some() {
            return self.set_reminder(cx);
        }

        let is_over =
            |_: &String, user: &mut PresentUser| user.departs_at().is_some_and(|time| time <= now);
        for (_, user) in self.users.extract_if(.., is_over).take(BATCH_USERS_MAX) {
            if let (Some(entity), Some(departure)) = (&self.entity, user.departure) {
                cx.tell_encoded(entity.clone(), departure)?;
            }
        }

        if self.users.is_empty() {
            cx.expire(Duration::ZERO);
        }
        self.set_reminder(cx)
    }

    fn has_gateway(&self, gateway: u64) -> bool {
        self.users.values().any(|user| user.gateways.contains(&gateway))
    }

    /// Gives all users time to return if the reminder is overdue. That happens once, so a host that is always late still goes on.
    fn postpone_after_outage(&mut self, now: SystemTime) {
        if self.due.is_some_and(|due| now > due + OUTAGE_DELAY) {
            self.postponed_until.get_or_insert(now + RETURN_TIME);
        }
    }

    fn set_reminder(&mut self, cx: &EntityContext<Self>) -> Result<()> {
        let now = cx.wall_clock();
        self.postpone_after_outage(now);

        let Some(first) = self.users.values().filter_map(PresentUser::departs_at).min() else {
            self.due = None;
            self.postponed_until = None;
            cx.forget(REMINDER);
            return Ok(());
        };

        let due = first.max(now).max(self.postponed_until.unwrap_or(now));
        self.due = Some(due);
        let delay = due.duration_since(now).unwrap_or_default();
        Ok(cx.remind(REMINDER, delay, &PresenceRosterDepart)?)
    }
}

impl PresentUser {
    fn disconnect(&mut self, gateway: u64, stays_until: SystemTime) {
        if self.gateways.remove(&gateway) {
            self.stays_until = self.stays_until.max(stays_until);
        }
    }

    fn departs_at(&self) -> Option<SystemTime> {
        self.gateways.is_empty().then_some(self.stays_until)
    }
}

/// Returns the id of the roster and of the values of an entity. It has the entity's tenant, whose quota therefore applies.
///
/// The `$` keeps the deletion of a user's prefix, such as `acme/lobby/`, from deleting the rosters of the kind `lobby`.
pub(crate) fn roster_id(entity: &EntityAddress) -> String {
    let mut id = format!("{}/${entity}", entity.tenant());
    if id.len() > ID_LEN_MAX {
        let hash = format!("#{:.32}", blake3::hash(id.as_bytes()).to_hex().as_str());
        id.truncate(id.floor_char_boundary(ID_LEN_MAX - hash.len()));
        id.push_str(&hash);
    }
    id
}

fn len_of(user: &str, departure: Option<&EntityMessage>) -> usize {
    USER_OVERHEAD + user.len() + departure.map_or(0, |it| it.name.len() + it.body.len())
}

#[cfg(test)]
mod tests {
    use macula_workload::Node;
    use macula_workload::entity::{Entity as _, EntityAddress, Request};
    use macula_workload::test::{self, LocalMesh};

    use super::{EntityMessage, PresenceRoster, PresenceRosterJoin, UserArrival, roster_id};
    use crate::Gateway;

    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct Lounge {
        payments: u32,
    }

    #[macula_workload::entity(kind = "lounge")]
    impl Lounge {
        #[request(private)]
        async fn greet(&self) {}

        #[request(private)]
        async fn pay(&mut self) {
            self.payments += 1;
        }
    }

    /// Returns true if a roster takes a user with these requests of an arrival and of a departure.
    async fn joins(
        node: &Node,
        kind: &str,
        arrival: Option<&str>,
        departure: Option<&str>,
    ) -> bool {
        let message = |name: &str| EntityMessage { name: name.to_owned(), body: vec![0x80].into() };
        let user = UserArrival {
            user: "ada".to_owned(),
            arrival: arrival.map(message),
            departure: departure.map(message),
        };
        let entity = EntityAddress::new(kind, "1").unwrap();
        let roster = node.entity::<PresenceRoster>(&roster_id(&entity));
        match roster.join(entity, 1, vec![user]).await {
            Ok(_) => true,
            Err(error) if error.to_string().contains("presence does not deliver") => false,
            Err(error) => panic!("{error}"),
        }
    }

    #[test]
    fn roster_delivers_only_the_listed_requests() -> test::Result {
        LocalMesh::simulated(1).run(async |mesh| {
            let node = mesh.node(0);
            node.spawn_entities(Lounge::entities()).await?;
            let gateway = Gateway::new().presence::<Lounge, ()>(|_, _| true);
            gateway.on_arrival(|_| LoungeGreet).spawn_presence(&node).await?;

            assert!(!joins(&node, "lounge", Some("Pay"), None).await);
            assert!(!joins(&node, "lounge", Some("Greet"), Some("Pay")).await);
            assert!(!joins(&node, "lounge", None, Some("Greet")).await);
            assert!(!joins(&node, "bank", Some("Greet"), None).await);
            assert!(joins(&node, "lounge", Some("Greet"), None).await);
            Ok(())
        })
    }

    #[test]
    fn roster_without_a_list_delivers_no_request_of_macula_itself() -> test::Result {
        LocalMesh::simulated(1).run(async |mesh| {
            let node = mesh.node(0);
            node.spawn_entities(Lounge::entities()).await?;
            crate::spawn_presence(&node).await?;

            assert!(!joins(&node, "lounge", Some("macula.repair"), None).await);
            assert!(!joins(&node, "macula-presence-leases", None, Some("End")).await);
            assert!(joins(&node, "lounge", Some("Greet"), None).await);
            Ok(())
        })
    }

    /// Hosts check the right to the joined entity by these names, and by the form of the id.
    #[test]
    fn roster_takes_only_the_entity_that_its_id_names() -> test::Result {
        let request = <PresenceRosterJoin as Request<PresenceRoster>>::name();
        assert_eq!((PresenceRoster::KIND, request), ("macula-presence", "Join"));

        LocalMesh::simulated(1).run(async |mesh| {
            let node = mesh.node(0);
            crate::spawn_presence(&node).await?;
            let [chat, bank] =
                ["chat", "bank"].map(|kind| EntityAddress::new(kind, "acme/1").unwrap());
            assert_eq!(roster_id(&chat), "acme/$chat/acme/1");

            let roster = node.entity::<PresenceRoster>(&roster_id(&chat));
            roster.join(chat, 1, Vec::new()).await?;
            roster.join(bank, 1, Vec::new()).await.unwrap_err();
            Ok(())
        })
    }
}
