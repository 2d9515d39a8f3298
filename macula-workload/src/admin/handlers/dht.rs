//! Handlers of requests about the distributed hash table.

use std::time::Duration;

use bytes::Bytes;
use macula_infra::dht::Error;
use macula_infra::dht::proto::node::{DhtQueryError, PutRecordOk, Quorum};
use macula_infra::dht::proto::records::RecordCondition;
use macula_infra::mesh::Mesh;
use serde_json::{Value, json};

use super::super::request::{RequestFailure, SHOWN_MAX};

pub(super) async fn get(mesh: &Mesh, space: &str, name: &str) -> Result<Value, RequestFailure> {
    let got = mesh.dht().get(space, name.as_bytes(), true).await.map_err(declined)?;
    if got.record.is_none() && got.answered == 0 {
        expect_mesh(mesh)?;
    }
    let Some(record) = got.record else {
        return Ok(json!({ "found": false, "agreed": 0, "answered": got.answered }));
    };
    let record = record.record();
    Ok(json!({
        "found": true,
        "value": std::str::from_utf8(&record.value).ok(),
        "value_hex": data_encoding::HEXLOWER.encode(&record.value),
        "author": record.author.to_string(),
        "sequence": record.sequence,
        "expires_at_s": record.expires_at.as_secs(),
        "agreed": got.agreed,
        "answered": got.answered,
    }))
}

pub(super) async fn put(
    mesh: &Mesh,
    place: (&str, &[u8]),
    value: String,
    ttl: Duration,
    expected: Option<u64>,
    quorum: &str,
) -> Result<Value, RequestFailure> {
    let condition = match expected {
        None => RecordCondition::Any,
        Some(0) => RecordCondition::Absent,
        Some(sequence) => RecordCondition::Sequence(sequence),
    };
    let quorum = parse_quorum(quorum)?;
    let put = mesh.dht().put(place, Bytes::from(value), ttl, condition, quorum).await;
    let (sequence, stored) = put.map_err(declined)?;
    Ok(outcome(sequence, &stored))
}

pub(super) async fn providers(
    mesh: &Mesh,
    space: &str,
    name: &str,
    max: usize,
) -> Result<Value, RequestFailure> {
    let found = mesh.dht().list_providers(space, name.as_bytes(), max).await.map_err(declined)?;
    if found.providers.is_empty() && found.answered == 0 {
        expect_mesh(mesh)?;
    }
    let providers = found.providers.iter().map(|found| {
        let provider = found.provider();
        json!({
            "node": provider.node().to_string(),
            "addresses": provider.contact.addresses,
            "metadata": String::from_utf8_lossy(&provider.metadata),
        })
    });
    Ok(
        json!({ "providers": providers.collect::<Vec<_>>(), "answered": found.answered, "complete": found.is_complete }),
    )
}

pub(super) async fn lookup(mesh: &Mesh, space: &str, name: &str) -> Result<Value, RequestFailure> {
    let key = mesh.dht().checked_key(space, name.as_bytes()).map_err(declined)?;
    let found = mesh.dht().lookup(key).await.map_err(declined)?;
    let nodes = found.closest.iter().map(|peer| {
        let contact = peer.contact();
        json!({ "node": contact.node.to_string(), "addresses": contact.addresses })
    });
    let nodes: Vec<Value> = nodes.collect();
    Ok(json!({
        "key": key.to_string(), "nodes": nodes, "asked": found.asked, "hops": found.hops,
    }))
}

/// Fails until the node has found its mesh: before that, a missing record proves nothing.
fn expect_mesh(mesh: &Mesh) -> Result<(), RequestFailure> {
    if *mesh.membership().is_known().borrow() {
        return Ok(());
    }
    Err(RequestFailure::Failed("this node has not found its mesh yet: try again".to_owned()))
}

/// Separates invalid requests from failed ones.
fn declined(error: Error) -> RequestFailure {
    match error {
        Error::TooLong(_)
        | Error::UnknownSpace { .. }
        | Error::TooLasting { .. }
        | Error::Sign(_)
        | Error::Failed(DhtQueryError::Refused(_)) => RequestFailure::wrong(error),
        _ => RequestFailure::failed(error),
    }
}

fn parse_quorum(text: &str) -> Result<Quorum, RequestFailure> {
    Ok(match text {
        "one" => Quorum::One,
        "majority" => Quorum::Majority,
        "all" => Quorum::All,
        number => match number.parse() {
            Ok(number) if number > 0 => Quorum::N(number),
            _ => {
                let text: String = text.chars().take(SHOWN_MAX).collect();
                let why = format!("invalid quorum {text:?}: use one, majority, all or a number");
                return Err(RequestFailure::Wrong(why));
            }
        },
    })
}

fn outcome(sequence: u64, stored: &PutRecordOk) -> Value {
    let nodes: Vec<Value> = stored
        .nodes
        .iter()
        .map(|(node, told)| json!({ "node": node.to_string(), "outcome": told.to_string() }))
        .collect();
    json!({
        "sequence": sequence,
        "reached": stored.is_reached(),
        "kept": stored.kept,
        "wanted": stored.wanted,
        "renewed": stored.is_renewed,
        "nodes": nodes,
    })
}

pub(super) fn table(mesh: &Mesh) -> Value {
    let stats = mesh.dht().stats();
    let entries: Vec<Value> = mesh
        .dht()
        .saved()
        .entries
        .iter()
        .map(|saved| {
            json!({
                "node": saved.contact.node.to_string(),
                "addresses": saved.contact.addresses,
                "seen_ago_s": saved.seen_ago_s,
            })
        })
        .collect();
    json!({
        "entries": entries,
        "buckets": stats.table.buckets,
        "questionable": stats.table.questionable,
        "cached": stats.table.cached,
        "records": stats.records,
        "providers": stats.providers,
        "population": stats.population,
    })
}
