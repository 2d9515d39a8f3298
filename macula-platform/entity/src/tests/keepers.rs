//! Deletions and calls that reach keepers without a host.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::{
    BoxedFuture, CallerRights, RequestClient, RequestClientError, ReservedOperation,
};
use macula_core::settings::{ms, secs};
use macula_platform_raft::harness::until;
use macula_platform_storage::harness::node;

use super::account::{Account, AccountOp, Accounts, KIND, address, call, request};
use super::cluster::{AccountCluster, CALLER};
use super::log::take_log;
use super::operators::assert_fails;
use crate::operator::deletion::absent_keepers::answer_all;
use crate::placement::keeper_notes::{KeeperNote, KeeperNotes};
use crate::rows::record::{EntityRecord, encode};
use crate::wire::{CallAttempt, EntityCallId, IDEMPOTENT_SERIAL, Request, Response};
use crate::{
    ERASE_ITEMS_REQUEST, EncodedFollower, EntityAddress, EntityAddressInternals as _,
    EntityMessage, EntityRepair, EntityRuntime, EntityRuntimeInternals as _, EntityRuntimeParts,
    Error, FOLLOW_REQUEST, SYSTEM_KIND, SystemAccess, UnhostedCall, rows, service,
};

fn keeper(id: &str) -> EntityAddress {
    EntityAddress::new(SYSTEM_KIND, id).unwrap()
}

impl AccountCluster {
    /// Stores a record with a state that names some keepers.
    fn store_record(&self, of: &EntityAddress, keepers: &[&str]) {
        let mut record = EntityRecord::default();
        record.state = Some(encode(&Account::default()));
        keepers.iter().for_each(|name| record.note_keeper(name));
        self.memory.rows.lock().insert(rows::state(of), encode(&record));
    }

    fn store_item(&self, to: &EntityAddress, from: &EntityAddress) {
        let item = EntityMessage { name: "item".to_owned(), body: encode(&0) };
        self.memory.rows.lock().insert(rows::message(to, 1, from), encode(&item));
    }

    fn store_erasure(&self, key: String) {
        let erasure = EntityMessage { name: ERASE_ITEMS_REQUEST.to_owned(), body: encode(&0) };
        self.memory.rows.lock().insert(key, encode(&erasure));
    }

    fn keys_with(&self, prefix: &str) -> Vec<String> {
        self.memory.rows.lock().keys().filter(|key| key.starts_with(prefix)).cloned().collect()
    }

    async fn add_notes(&self, notes: &[KeeperNote]) {
        for note in notes {
            self.caller.0.parts.kv.put(note.key(KIND), "").await.unwrap();
        }
    }

    async fn notes(&self) -> KeeperNotes {
        self.caller.read_table().await.unwrap().keeper_notes
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_answers_for_an_absent_keeper_and_removes_only_unused_notes() {
    let cluster = AccountCluster::without_host().await;
    cluster.store_record(&address("acme/a"), &["gone"]);
    // The deletion does not ask these keepers, which belong to another tenant.
    cluster.store_item(&keeper("zeta/waiting"), &address("zeta/a"));
    cluster.store_item(&keeper("busy"), &EntityAddress::new("other", "a").unwrap());
    let used = [KeeperNote::Fixed("busy".to_owned()), KeeperNote::OfTenant("waiting".to_owned())];
    cluster.add_notes(&used).await;
    cluster.add_notes(&[KeeperNote::Fixed("gone".to_owned())]).await;

    assert_eq!(cluster.caller.delete(KIND, "acme/a").await, Ok(1));
    assert_eq!(Vec::from_iter(cluster.notes().await.notes(KIND).cloned()), used);
}

#[tokio::test(start_paused = true)]
async fn deletion_waits_for_the_host_of_a_keeper_with_a_state_and_keeps_its_note() {
    let cluster = AccountCluster::without_host().await;
    cluster.store_record(&address("acme/a"), &["gone"]);
    cluster.store_record(&keeper("mail"), &[]);
    let note = KeeperNote::Fixed("mail".to_owned());
    cluster.add_notes(std::slice::from_ref(&note)).await;

    let one = cluster.caller.delete(KIND, "acme/a").timeout(secs(2));
    let tenant = cluster.caller.delete_tenant("acme").timeout(secs(2));
    for deletion in [one, tenant] {
        let progress = deletion.run_until_timeout().await.unwrap();
        let subject = progress.waiting_for.unwrap();
        assert!(subject.starts_with("AwaitedHost") && subject.contains("mail"), "{subject}");
    }
    assert!(cluster.notes().await.contains(KIND, &note));
}

#[tokio::test(start_paused = true)]
async fn host_ends_a_deletion_whose_keeper_has_not_answered_for_a_day() {
    let cluster = AccountCluster::of(1).await;
    cluster.store_record(&address("a"), &["mail"]);
    cluster.store_record(&keeper("mail"), &[]);
    let unfinished = cluster.caller.delete(KIND, "a").timeout(secs(2)).await;
    assert!(matches!(unfinished, Err(Error::Unknown(_))), "{unfinished:?}");

    *cluster.wall_start.lock() += secs(24 * 3_600 + 1);
    until(|| {
        let row = cluster.memory.rows.lock().get(&rows::state(&address("a"))).cloned();
        row.is_none_or(|row| !EntityRecord::from_row(&row).unwrap().is_being_deleted())
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn deletion_of_a_tenant_waits_for_items_on_their_way() {
    for (to, awaited) in [("mail", "AwaitedKeeper"), ("acme/mail", "AwaitedHost")] {
        let cluster = AccountCluster::without_host().await;
        cluster.store_item(&keeper(to), &address("acme/a"));

        let deletion = cluster.caller.delete_tenant("acme").timeout(secs(1));
        let subject = deletion.run_until_timeout().await.unwrap().waiting_for.unwrap();
        assert!(subject.starts_with(awaited) && subject.contains(to), "{subject}");
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_asks_only_the_noted_ones_of_too_many_foreign_keepers() {
    take_log();
    let cluster = AccountCluster::without_host().await;
    for tenant in 0..257 {
        cluster.store_record(&keeper(&format!("{tenant}/mail")), &[]);
    }
    cluster.add_notes(&["7/mail", "gone/mail"].map(|id| KeeperNote::Fixed(id.to_owned()))).await;

    let table = cluster.caller.read_table().await.unwrap();
    cluster.caller.list_keepers(&table).await.unwrap();
    let asked = cluster.caller.further_keepers(&address("acme/a"), &table.keeper_notes);
    assert_eq!(asked, [keeper("7/mail")]);
    assert!(take_log().concat().contains("SkippedKeepers"));
}

#[tokio::test(start_paused = true)]
async fn keeper_refuses_repairs_that_would_lose_its_items() {
    let cluster = AccountCluster::without_host().await;
    let mail = keeper("mail");
    cluster.store_record(&mail, &[]);

    for repair in [EntityRepair::Delete, EntityRepair::ReplaceState(encode(&0))] {
        let refused = cluster.caller.repair(&mail, repair).await;
        assert!(
            matches!(&refused, Err(Error::Invalid(why)) if why.starts_with("RefusedRepair")),
            "{refused:?}"
        );
    }
    assert!(cluster.memory.rows.lock().contains_key(&rows::state(&mail)));
}

#[tokio::test(start_paused = true)]
async fn repair_cannot_be_followed() {
    let cluster = AccountCluster::of(1).await;
    call(&cluster.caller, "a", AccountOp::Append(1)).await.unwrap();
    let name = crate::wire::REPAIR_REQUEST.to_owned();
    let repair = EntityMessage { name, body: encode(&EntityRepair::Delete) };

    let mut follower = EncodedFollower::new(&cluster.caller, address("a"), &repair);
    let refused = follower.next_reply(secs(5)).await;
    assert!(matches!(refused, Err(Error::Invalid(_))), "{refused:?}");
    assert_eq!(cluster.stored("a").await.log, [1]);
}

#[tokio::test(start_paused = true)]
async fn request_about_a_keeper_reaches_the_system_kind_of_a_node() {
    let cluster = AccountCluster::of(1).await;
    let (mail, ping) = (keeper("mail"), encode(&"ping"));
    let reply = SystemAccess(&cluster.caller).call_node(node(11), &mail, ping.clone(), secs(1));
    assert_eq!(reply.await, Ok(ping));
}

async fn call_unhosted(cluster: &AccountCluster, is_read: bool) -> Result<Option<Bytes>, Error> {
    let runtime = cluster.caller.clone();
    let behavior = Accounts { runtime, probe: Default::default(), projections: Vec::new() };
    let message = request("a", &AccountOp::Append(1)).message;
    let to = keeper("mail");
    let call = UnhostedCall { behavior: &behavior, to: &to, message, is_read, timeout: ms(500) };
    Box::pin(call.run(&cluster.caller)).await
}

#[tokio::test(start_paused = true)]
async fn call_without_a_host_says_whether_a_failing_store_may_have_taken_it() {
    let cluster = AccountCluster::without_host().await;
    cluster.store_record(&keeper("mail"), &[]);
    let before = cluster.memory.rows.lock().clone();

    *cluster.memory.quota.lock() = Some(0);
    assert!(matches!(call_unhosted(&cluster, false).await, Err(Error::Full(_))));
    *cluster.memory.quota.lock() = None;

    cluster.setup.faults.lock().failing = "commit";
    assert!(matches!(call_unhosted(&cluster, false).await, Err(Error::Unknown(_))));

    cluster.setup.faults.lock().delay = secs(1);
    let mail = keeper("mail");
    let late = format!("no node hosts {mail}, and the store has not responded in time");
    assert_eq!(call_unhosted(&cluster, true).await, Err(Error::Unavailable(late.clone())));
    assert_eq!(call_unhosted(&cluster, false).await, Err(Error::Unknown(late)));
    assert_eq!(*cluster.memory.rows.lock(), before);
}

#[tokio::test(start_paused = true)]
async fn deletion_of_a_tenant_is_incomplete_while_a_keeper_with_items_has_no_host() {
    for id in ["mail", "acme/mail"] {
        let cluster = AccountCluster::without_host().await;
        cluster.store_record(&keeper(id), &[]);
        cluster.memory.rows.lock().insert(rows::own_rows(&keeper(id)) + "item", encode(&0));

        let deleted = cluster.caller.delete_tenant("acme").await;
        assert_fails(deleted, Error::Unknown, "the deletion is incomplete, so repeat it");
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_of_a_tenant_gives_up_on_an_entity_that_keeps_returning() {
    let cluster = AccountCluster::without_host().await;
    cluster.store_record(&address("acme/a"), &[]);
    let (memory, stored) = (cluster.memory.clone(), cluster.memory.rows.lock().clone());

    let restore = move |_: &_| memory.rows.lock().extend(stored.clone());
    let deleted = cluster.caller.delete_tenant("acme").on_progress(restore).await;
    assert_fails(deleted, Error::Unknown, "such as account/acme/a are created again and again");
}

#[tokio::test(start_paused = true)]
async fn deletion_answers_for_an_absent_keeper_without_a_note() {
    let cluster = AccountCluster::without_host().await;
    cluster.store_record(&address("a"), &["gone"]);
    assert_eq!(cluster.caller.delete(KIND, "a").await, Ok(1));
    assert!(cluster.keys_with(&rows::inbox(&keeper("gone"))).is_empty());
}

#[tokio::test(start_paused = true)]
async fn answer_for_an_absent_keeper_names_a_failure_and_passes_over_a_damaged_request() {
    let cluster = AccountCluster::without_host().await;
    let gone = keeper("gone");
    let damaged = rows::inbox(&gone) + "junk-account/b";
    cluster.store_erasure(rows::message(&gone, 1, &address("a")));
    cluster.store_erasure(damaged.clone());
    let table = cluster.caller.read_table().await.unwrap();
    let answer = || Box::pin(answer_all(&cluster.caller, &table, &gone));

    cluster.setup.faults.lock().failing = "commit";
    assert_fails(answer().await, Error::Unavailable, "commit is refused");
    cluster.setup.faults.lock().failing = "";
    assert_eq!(answer().await, Ok(()));

    assert_eq!(cluster.keys_with(&rows::inbox(&gone)), [damaged]);
    assert_eq!(cluster.keys_with(&rows::inbox(&address("a"))).len(), 1);
    assert!(cluster.keys_with(&rows::inbox(&address("b"))).is_empty());
}

#[tokio::test(start_paused = true)]
async fn list_has_a_keeper_of_unknown_senders_and_none_that_only_deletions_ask() {
    let cluster = AccountCluster::without_host().await;
    cluster.store_record(&keeper("mail"), &[]);
    cluster.store_item(&keeper("mail"), &EntityAddress::new("other", "a").unwrap());
    cluster.store_erasure(rows::message(&keeper("gone"), 1, &address("a")));

    let table = cluster.caller.read_table().await.unwrap();
    cluster.caller.list_keepers(&table).await.unwrap();
    let asked = cluster.caller.further_keepers(&address("a"), &table.keeper_notes);
    assert_eq!(asked, [keeper("mail")]);
}

#[tokio::test(start_paused = true)]
async fn keeper_cannot_be_followed_with_a_request_that_its_kind_refuses() {
    let cluster = AccountCluster::of(0).await;
    let body = encode(&request("a", &AccountOp::Read).message);
    let message = EntityMessage { name: FOLLOW_REQUEST.to_owned(), body };
    let id = EntityCallId { client: 1, serial: IDEMPOTENT_SERIAL };
    let follow = Request::Call(Box::new(CallAttempt::new(keeper("mail"), message, id)));

    let response = Box::pin(service::request(&cluster.caller, node(CALLER), follow, secs(1))).await;
    assert_eq!(response, Response::Refused(Error::Invalid("RefusedFollower".to_owned())));
}

/// Port of a node that lacks the right to all keepers.
#[derive(Debug, Clone)]
struct WithoutKeepers(Arc<dyn RequestClient>);

impl RequestClient for WithoutKeepers {
    fn call<'a>(
        &'a self,
        to: NodeId,
        request: Bytes,
        timeout: Duration,
    ) -> BoxedFuture<'a, Result<Bytes, RequestClientError>> {
        self.0.call(to, request, timeout)
    }

    fn own_rights(&self) -> Option<Arc<dyn CallerRights>> {
        Some(Arc::new(self.clone()))
    }
}

impl CallerRights for WithoutKeepers {
    fn has_part_rules(&self) -> bool {
        true
    }

    fn check_part(&self, part: &str) -> Result<(), String> {
        if part == EntityAddress::access_pattern(SYSTEM_KIND, "") {
            return Err("no rule allows all keepers".to_owned());
        }
        Ok(())
    }

    fn denial_of(&self, _operation: ReservedOperation<'_>) -> Option<String> {
        None
    }

    fn report(&self, _operation: &str, _reason: &str) {}
}

#[tokio::test(start_paused = true)]
async fn node_without_the_right_to_all_keepers_answers_for_none_and_warns_once() {
    take_log();
    let cluster = AccountCluster::without_host().await;
    cluster.store_record(&address("a"), &["gone"]);
    let parts = cluster.further_node();
    let port = Arc::new(WithoutKeepers(Arc::clone(&parts.port)));
    let operator = EntityRuntime::new(EntityRuntimeParts { port, ..parts });

    let deletion = operator.delete(KIND, "a").timeout(secs(2));
    let subject = deletion.run_until_timeout().await.unwrap().waiting_for.unwrap();
    assert!(subject.starts_with("AwaitedHost") && subject.contains("gone"), "{subject}");

    let table = operator.read_table().await.unwrap();
    assert_eq!(operator.list_keepers(&table).await, Ok(()));
    assert_eq!(take_log().concat().matches("DeniedList").count(), 1);
}
