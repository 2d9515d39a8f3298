//! Voters whose responses a test replaces.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::{BoxedFuture, RequestHandler};
use macula_platform_raft as raft;
use macula_platform_raft::harness::Lane;
use macula_platform_storage::harness::node;
use parking_lot::Mutex;

use crate::kv::command::{Command, KvCommandResult};
use crate::kv::harness::World;
use crate::kv::wire::{self, KvErrorResponse, KvRequest, KvResponse};
use crate::kv::{Kv, StoreServer};

/// Response or refusal. With `None`, the real voter handles the request.
pub(super) type ScriptedReply = Option<Result<KvResponse, String>>;

type ReplyScript = Box<dyn FnMut(&KvRequest) -> ScriptedReply + Send>;

struct ScriptedVoter(StoreServer, Mutex<ReplyScript>);

impl Debug for ScriptedVoter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(f)
    }
}

impl RequestHandler for ScriptedVoter {
    fn serve(&self, from: NodeId, request: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        let reply = self.1.lock()(&wire::read(&request).unwrap());
        match reply {
            Some(reply) => Box::pin(async move { Ok(wire::write(&reply?).unwrap()) }),
            None => self.0.serve(from, request),
        }
    }
}

impl World {
    /// Lets `script` respond for a node. For a node without a voter, voter 1 handles the other requests.
    pub(super) fn script(
        &self,
        number: u8,
        script: impl FnMut(&KvRequest) -> ScriptedReply + Send + 'static,
    ) {
        let service = self.services.get(&number).unwrap_or_else(|| &self.services[&1]);
        let voter = ScriptedVoter(service.clone(), Mutex::new(Box::new(script)));
        self.group.wires.serve(node(number), Lane::Kv, Arc::new(voter));
    }

    /// Replaces the next responses of voter 1 to the matching requests.
    pub(super) fn reply_next(&self, matches: fn(&KvRequest) -> bool, replies: Vec<ScriptedReply>) {
        let mut replies = replies.into_iter();
        self.script(1, move |ask| if matches(ask) { replies.next()? } else { None });
    }

    /// Replaces all responses of voter 1 to the matching requests.
    pub(super) fn reply_always(&self, matches: fn(&KvRequest) -> bool, reply: ScriptedReply) {
        self.script(1, move |ask| reply.clone().filter(|_| matches(ask)));
    }
}

/// Returns a single voter and a client.
pub(super) async fn single() -> (World, Kv) {
    let mut world = World::of(1, raft::Config::default()).await;
    let kv = world.client();
    (world, kv)
}

pub(super) fn applied(result: &KvCommandResult) -> ScriptedReply {
    Some(Ok(KvResponse::Applied(wire::write(result).unwrap())))
}

pub(super) fn declined(why: impl Into<KvErrorResponse>) -> ScriptedReply {
    Some(Ok(KvResponse::Declined(why.into())))
}

pub(super) fn denied() -> ScriptedReply {
    declined(KvErrorResponse::Forbidden("denied".to_owned()))
}

/// Returns the refusal of a release that does not know the request.
pub(super) fn unknown_request() -> ScriptedReply {
    Some(Err("unknown variant".to_owned()))
}

pub(super) fn is_txn(ask: &KvRequest) -> bool {
    matches!(ask, KvRequest::Apply(apply) if matches!(apply.command(), Command::Txn(_)))
}

pub(super) fn is_get(ask: &KvRequest) -> bool {
    matches!(ask, KvRequest::Get { .. })
}
