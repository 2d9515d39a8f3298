//! Actors that take several types of request under one name.

use std::collections::BTreeMap;

use macula_core::supervision::Worker;
use macula_infra_calls::names::Balance;
use macula_infra_calls::names::service::ServiceRequest;
use macula_infra_calls::remote::CallError;
use serde::{Deserialize, Serialize};

use super::super::discovery::WITHIN;
use super::super::rpc::announced;
use super::super::{Ask, Counter, Node, authority, node};
use super::{stop, three};
use crate::mesh::MeshInternals as _;

#[derive(Serialize, Deserialize)]
struct AddRequest(u64);

impl ServiceRequest for AddRequest {
    const NAME: &'static str = "add";
    type Reply = u64;
}

async fn serve(node: &Node) {
    let service = node.infra.mesh.service("sum").on(|AddRequest(add), reply| Ask::Add(add, reply));
    let child = service.attach(Worker::new("sum", || (Counter, ())).unwrap());
    node.root.handle().start_child(child).await.unwrap();
    announced(node).await;
}

#[tokio::test(start_paused = true)]
async fn actor_service_refuses_map_without_exactly_one_request() {
    let node = node(&authority(), 1).await;
    serve(&node).await;
    let service = node.infra.mesh.named::<BTreeMap<&str, u64>, u64>("sum");
    for request in [BTreeMap::new(), BTreeMap::from([("add", 1), ("other", 2)])] {
        let why = "malformed request: expected a map with one entry".to_owned();
        assert_eq!(service.call(&request).await, Err(CallError::Unsupported(why)));
    }
    assert_eq!(service.call(&BTreeMap::from([("add", 5)])).await, Ok(5));
    node.root.stop().await;
}

#[tokio::test]
async fn service_client_takes_turns_with_round_robin() {
    let [one, two, three] = three().await;
    serve(&two).await;
    serve(&three).await;
    let client = one.infra.mesh.client("sum").timeout(WITHIN).balance(Balance::RoundRobin);
    for sum in [1, 1, 2, 2] {
        assert_eq!(client.call(&AddRequest(1)).await, Ok(sum));
    }
    stop([one, two, three]).await;
}
