//! Programs for release 0.1.0 work with its methods.

#![expect(deprecated, reason = "the deprecated methods are the subject")]

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use macula_core::identity::{Authority, Keypair, Validity};
use macula_core::network::RequestClient as _;
use macula_core::path::ChildId;
use macula_core::supervision::{Supervisor, TreeOptions};
use macula_core::topic::Pattern;
use macula_infra_calls::remote::{CallError, Context, Headers, Unavailability};
use macula_infra_calls::rpc::{CallOptions, Options, StreamReceiver, StreamSender};
use macula_infra_discovery::dht::proto::node::Quorum;
use macula_infra_discovery::dht::proto::records::RecordCondition;
use macula_infra_discovery::dht::record::Record;
use macula_infra_discovery::dht::validation::space;
use macula_infra_peers::pool::ProtectReason;
use macula_infra_pubsub::{
    Event, PublishOptions, PublishOutcome, SubscribeOptions, SubscriberUncertainty,
};
use macula_infra_transport::contact::Contact;
use macula_infra_transport::overlay::Overlay;
use macula_infra_transport::tls::{Enforcement, RealmAuthorities, Trust};
use tokio::sync::mpsc;

use super::discovery::{WITHIN, has_members};
use super::names::{stop, three};
use super::ports::Echo;
use super::rpc::topic;
use super::{Ask, Config, NOW, authority, credentials, node, relay, spec};
use crate::stack::tests::remote::{Job, hands, until};

#[test]
fn compat_contact_omits_relayed_address() {
    let (node, direct) = (Keypair::from_seed([1; 32]).node_id(), "127.0.0.1:1".parse().unwrap());
    let contact = Contact::new(node, [direct, Overlay::address_of(node)]);
    assert_eq!(contact.directly(), Contact::new(node, [direct]));
}

#[test]
fn compat_credentials_report_own_certificate_after_change_of_trust() {
    let credentials = credentials(&authority(), 1);
    assert!(credentials.own_fault().is_none());
    let valid = Validity::from_now(NOW, Duration::from_secs(60));
    let other = Authority::with_key("away", Keypair::from_seed([98; 32]), valid).unwrap();
    let authorities = vec![other.certificate().clone()];
    let trust = Trust::Realm(RealmAuthorities { authorities, revocation_lists: Vec::new() });
    credentials.believe(trust, Enforcement::Report).unwrap();
    assert!(credentials.own_fault().is_some() && !credentials.enforces());
}

#[tokio::test]
async fn compat_dht_finds_provider_until_withdrawal() {
    let nodes = three().await;
    let (dht, name) = (nodes[0].infra.mesh.dht(), (space::ANY, &b"printer"[..]));
    let ttl = Duration::from_secs(600);
    assert_eq!(dht.provide(name, "colour".into(), ttl, Quorum::All).await.unwrap().kept, 3);
    let found = dht.find(name.0, name.1, 8).await.unwrap();
    assert_eq!(found.providers[0].provider().metadata, "colour");
    dht.withdraw(name, Quorum::All).await.unwrap();
    assert_eq!(dht.find(name.0, name.1, 8).await.unwrap().providers, []);
    stop(nodes).await;
}

#[tokio::test]
async fn compat_dht_stores_record_that_another_node_has_signed() {
    let nodes = three().await;
    let [dht, of_reader] = [0, 1].map(|node| nodes[node].infra.mesh.dht());
    let entry = || of_reader.entry(space::ANY, b"motd").quorum(Quorum::All).fresh();
    entry().put("old").await.unwrap();
    let old = entry().get().await.unwrap().record.unwrap();
    let record = Record { sequence: 7, value: "new".into(), ..old.record().clone() };
    let signed = record.sign(credentials(&authority(), 2).keypair()).unwrap();
    dht.put_signed(signed, RecordCondition::Any, Quorum::All).await.unwrap();
    assert_eq!(*entry().get().await.unwrap().record.unwrap().record(), record);
    stop(nodes).await;
}

#[tokio::test(start_paused = true)]
async fn compat_registry_serves_actor_until_drop() {
    let node = node(&authority(), 1).await;
    let mesh = &node.infra.mesh;
    let registration = mesh.calling.served.serve("add", &node.counter, Ask::Add).unwrap();
    let add = mesh.remote(mesh.node()).handle::<u64, u64>("add");
    assert_eq!(add.call(&3).await, Ok(3));
    drop(registration);
    assert!(matches!(
        add.call(&3).await,
        Err(CallError::Unavailable(Unavailability::NotServed(_)))
    ));
    node.root.stop().await;
}

#[tokio::test]
async fn compat_mesh_calls_port_of_introduced_node() {
    let (one, two) = (node(&authority(), 1).await, node(&authority(), 2).await);
    let (client, server) = (&one.infra.mesh, &two.infra.mesh);
    client.introduce(server.node(), server.listening());
    assert_eq!(client.known(), BTreeMap::from([(server.node(), server.listening())]));
    let _port = server.answering("echo", Arc::new(Echo)).unwrap();
    let response = client.asking("echo").call(server.node(), "hello".into(), WITHIN).await;
    assert!(response.unwrap().ends_with(b"hello"));
    assert_eq!(client.via(server.node()), None);
    assert_eq!(client.locate("counter").await.unwrap().node(), client.node());
    stop([one, two]).await;
}

#[tokio::test]
async fn compat_mesh_names_relay_of_connection() {
    let relay = relay::joined(1, Vec::new(), true).await;
    let hidden = relay::joined(2, relay::seeds(Some(&relay)), false).await;
    let caller = relay::joined(3, relay::seeds(Some(&relay)), false).await;
    has_members(&caller, 2).await;
    let (mesh, target) = (&caller.infra.mesh, hidden.infra.mesh.node());
    let counter = mesh.remote(target).handle::<u64, u64>("counter").wait_for_ready();
    assert_eq!(counter.call_within(WITHIN, &1).await, Ok(1));
    assert_eq!(mesh.via(target), Some(relay.infra.mesh.node()));
    stop([caller, hidden, relay]).await;
}

#[tokio::test]
async fn compat_mesh_keeps_protected_connection_until_release() {
    let start = async |seed, idle_ttl| {
        let mut config = Config::new(credentials(&authority(), seed), 1);
        config.pool.idle_ttl = idle_ttl;
        let (spec, infra) = spec(config).unwrap();
        let root = Supervisor::new("root").unwrap().child(spec);
        let root = root.start(TreeOptions::default()).await.unwrap();
        // Probes and lookups would keep the connection in use.
        for id in ["bootstrap", "membership", "dht"] {
            infra.services.terminate_child(ChildId::new(id).unwrap()).await.unwrap();
        }
        (root, infra.mesh)
    };
    let ((one, mesh), (two, peer)) =
        (start(1, Duration::from_secs(1)).await, start(2, WITHIN * 10).await);
    mesh.add_address(peer.node(), peer.listening());
    mesh.protect(peer.node(), ProtectReason::Pinned);
    until(|| !mesh.links().is_empty()).await;
    let link = mesh.links().pop().unwrap();
    mesh.release(peer.node(), ProtectReason::Pinned);
    tokio::time::timeout(WITHIN, link.left()).await.expect("the idle connection stays");
    one.stop().await;
    two.stop().await;
}

#[tokio::test(start_paused = true)]
async fn compat_calls_apply_their_timeout() {
    let node = node(&authority(), 1).await;
    let (mesh, within) = (&node.infra.mesh, Duration::from_secs(7));
    let slow = |(): (), reply| Ask::Slow(reply);
    mesh.rpc().serve_actor("slow", &node.counter, slow).await.unwrap();
    let handle = mesh.remote(mesh.node()).handle::<(), u64>("slow");
    let timed_out = Err(CallError::TimedOut { within });
    assert_eq!(handle.call_within(within, &()).await, timed_out);
    assert_eq!(handle.call_timeout(within, &()).await, timed_out);
    assert_eq!(handle.try_call_within(within, &()).await, timed_out);
    assert_eq!(mesh.named::<(), u64>("slow").call_within(within, &()).await, timed_out);
    assert_eq!(mesh.rpc().request::<_, u64>("slow", &()).within(within).await, timed_out);
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn compat_rpc_passes_options_of_providers_and_callers() {
    let node = node(&authority(), 1).await;
    let (rpc, names) = (node.infra.mesh.rpc(), ["function", "actor", "stream"].map(topic));
    let [function, actor, stream] = &names;
    let options = Options { metadata: "eu".into(), ..Options::default() };
    let has_header = |context: &Context| context.headers().get("tenant").is_some();
    let respond = move |(): (), context| async move { Ok::<_, Infallible>(has_header(&context)) };
    let send = move |_: StreamReceiver<()>, mut items: StreamSender<bool>, context| async move {
        items.send(&has_header(&context)).await
    };
    let _served = [
        rpc.advertise(function, &options, respond).unwrap(),
        rpc.advertise_actor(actor, &options, &node.counter, Ask::Add).unwrap(),
        rpc.advertise_stream(stream, &options, send).unwrap(),
    ];
    for name in &names {
        assert_eq!(rpc.providers(name).await.unwrap()[0].metadata, "eu", "{name}");
        assert_eq!(rpc.known_providers(name).await.0[0].metadata, "eu", "{name}");
    }
    assert_eq!(rpc.call(actor, &3).await, Ok(3));
    assert_eq!(rpc.call(function, &()).await, Ok(false));
    let headers = Headers::default().with("tenant", "a").unwrap();
    let options = CallOptions { headers, ..CallOptions::default() };
    assert_eq!(rpc.call_with(function, &(), &options).await, Ok(true));
    let mut responses = rpc.broadcast::<_, bool>(function, &(), &options).await.unwrap();
    assert_eq!(responses.next().await, Some((node.infra.mesh.node(), Ok(true))));
    let (_sender, mut items) = rpc.open::<(), bool>(stream, &options).await.unwrap();
    assert_eq!(items.next().await, Ok(Some(true)));
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn compat_pubsub_acknowledges_on_arrival() {
    let node = node(&authority(), 1).await;
    let (pubsub, news) = (node.infra.mesh.pubsub(), topic("news"));
    let (pattern, options) = ("news".parse::<Pattern>().unwrap(), SubscribeOptions::default());
    let mut subscription = pubsub.subscribe(&pattern, &options).unwrap();
    let (sender, mut of_actor) = mpsc::channel(8);
    let forward = move |event| {
        let sender = sender.clone();
        Box::new(move || sender.try_send(event).unwrap()) as Job
    };
    let handle = hands(&node).await;
    let actor = pubsub.subscribe_actor(&pattern, &options, &handle, forward.clone()).unwrap();
    let accepted = Ok(PublishOutcome::Accepted { subscribers: 1 });
    assert_eq!(pubsub.publish(&news, "first", PublishOptions::at_least_once()).await, accepted);
    assert_eq!(pubsub.try_publish(&news, "second", PublishOptions::at_least_once()), accepted);
    assert_eq!(pubsub.settled(&news).await.delivered, 2);
    assert_eq!(
        [pubsub.flush(&news).await.delivered, pubsub.delivery_report(&news).delivered],
        [2, 2]
    );
    for payload in ["first", "second"] {
        for event in [subscription.next().await, of_actor.recv().await] {
            let Some(Event::Message(message)) = event else { panic!("{event:?}") };
            assert_eq!(message.payload, payload);
        }
    }
    assert_eq!(pubsub.doubt(&news), None);
    drop(actor);
    until(|| pubsub.subscriptions() == 1).await;
    pubsub.subscribe_actor(&pattern, &options, &handle, forward).unwrap().keep();
    assert_eq!(pubsub.publish(&news, "third", PublishOptions::at_least_once()).await, accepted);
    assert!(
        matches!(of_actor.recv().await, Some(Event::Message(third)) if third.payload == "third")
    );
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn compat_pubsub_reports_failed_search() {
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let node = super::names::directory::with_seed(&silent).await;
    let (pubsub, news) = (node.infra.mesh.pubsub(), topic("news"));
    drop(tokio::time::timeout(WITHIN, pubsub.subscribers(&news)).await);
    assert_eq!(pubsub.doubt(&news), Some(SubscriberUncertainty::Unsearched));
    node.root.stop().await;
}
