//! Handles show their identity in `Debug` output, and not the state of the whole node.

use std::convert::Infallible;
use std::fmt::Debug;

use bytes::Bytes;
use macula_infra_calls::rpc::{CallOptions, Options, StreamReceiver, StreamSender};
use macula_infra_discovery::dht::DhtInternals as _;
use macula_infra_peers::access::RuleSet;

use super::rpc::topic;
use super::{Ask, authority, node};
use crate::mesh::MeshInternals as _;

#[track_caller]
fn assert_shows(value: &dyn Debug, text: &str) {
    assert_eq!(format!("{value:?}"), text);
}

#[tokio::test(start_paused = true)]
async fn debug_of_mesh_handles_shows_node_or_name() {
    let node = node(&authority(), 1).await;
    let (mesh, id) = (&node.infra.mesh, node.infra.mesh.node());
    assert_shows(mesh, &format!("Mesh {{ node: {id:?}, .. }}"));
    assert_shows(mesh.rpc(), &format!("Rpc {{ node: {id:?}, .. }}"));
    assert_shows(&mesh.names, &format!("Resolver {{ node: {id:?}, .. }}"));
    assert_shows(mesh.access(), &format!("Authorizer {{ rules: {:?}, .. }}", RuleSet::default()));
    assert_shows(&mesh.directory(), &format!("EntitledDirectory({:?})", mesh.dht()));
    assert_shows(&mesh.calling.served, "ServiceRegistry { names: 3 }");
    assert_shows(mesh.dht().actor(), "ActorSender(true)");
    assert_shows(&mesh.port_client("a"), r#"RemotePortClient { name: "~a", .. }"#);
    assert_shows(&mesh.named::<(), ()>("a"), r#"NamedHandle { name: "a", .. }"#);
    assert_shows(&mesh.service::<Ask>("a"), r#"ActorService { name: "a", requests: [], .. }"#);
    let register = mesh.register("a", &node.counter, Ask::Add);
    assert_shows(&register, r#"RegisterBuilder { name: "a", .. }"#);
    let handle = mesh.remote(id).handle::<(), ()>("a");
    assert_shows(&handle, &format!(r#"RemoteHandle {{ node: {id:?}, name: "a" }}"#));
    node.root.stop().await;
}

#[tokio::test(start_paused = true)]
async fn debug_of_rpc_handles_shows_options_or_progress() {
    let node = node(&authority(), 1).await;
    let (rpc, name) = (node.infra.mesh.rpc(), topic("a"));
    let ends = |_: StreamReceiver<()>, _: StreamSender<()>| async { Ok::<_, Infallible>(()) };
    let procedure = rpc.serve_stream("a", ends);
    let rest = format!("options: {:?}, .. }}", Options::default());
    assert_shows(&procedure, &format!("ProcedureBuilder {{ name: Ok({name:?}), {rest}"));
    procedure.await.unwrap();
    let rest = format!("options: {:?}, .. }}", CallOptions::default());
    let (request, body) = (rpc.request::<_, ()>("a", &7), Bytes::from_static(&[7]));
    assert_shows(&request, &format!("RequestBuilder {{ request: Ok(({name:?}, {body:?})), {rest}"));
    assert_shows(&request.broadcast().await.unwrap(), "Broadcast { outstanding: 1 }");
    let stream = rpc.stream::<(), ()>("a");
    assert_shows(&stream, &format!("StreamBuilder {{ name: Ok({name:?}), {rest}"));
    let (sender, mut receiver) = stream.await.unwrap();
    assert_eq!(receiver.next().await, Ok(None));
    assert_shows(&sender, "StreamSender(StreamEndpoint { id: 0, end: Some(Ok(())) })");
    assert_shows(&receiver, "StreamReceiver(StreamEndpoint { id: 0, end: Some(Ok(())) })");
    node.root.stop().await;
}
