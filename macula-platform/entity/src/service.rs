//! Requests of callers to this node.

use std::time::{Duration, Instant};

use bytes::Bytes;
use macula_core::clock::{Clock as _, TokioClock};
use macula_core::identity::NodeId;
use macula_core::network::{
    BoxedFuture, Caller, RequestClientError, RequestHandler, RequestRefusal,
};
use macula_core::wire;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use crate::address::{EntityAddress, EntityAddressInternals as _};
use crate::error::Error;
use crate::limits::ID_LEN_MAX;
use crate::placement::capabilities::caller_refusal;
use crate::proto::Input;
use crate::proto::host::{self, CallResponder};
use crate::rows;
use crate::rows::record::encode;
use crate::runtime::EntityRuntime;
use crate::runtime::batch::{BATCH_CALLS_MAX, BATCHED_LEN_MAX};
use crate::runtime::condition::HostOperation;
use crate::system_kind::KeeperText;
use crate::turn::labels_of;
use crate::wire::repair::EntityRepair;
use crate::wire::{
    BatchedCall, CALL_LEN_MAX, CallAttempt, FOLLOW_REQUEST, LabelStatus, NOTICE_LEN_MAX,
    REPLY_LIMITS, REQUEST_LIMITS, Request, RequestDigest, Response, StoreMarker, VolatileQuery,
};

/// Handler of the requests of other nodes.
#[derive(Debug)]
pub struct EntityService(pub EntityRuntime);

/// Sends a request to a node, which may be this one.
pub(crate) async fn request(
    runtime: &EntityRuntime,
    node: NodeId,
    request: Request,
    timeout: Duration,
) -> Response {
    if node == runtime.0.parts.node {
        let caller = Caller::unrestricted(node);
        let arrived = TokioClock.now();
        return match program_for(runtime, &request) {
            Some(program) => execute_on(program, runtime.clone(), caller, request, arrived).await,
            None => execute(runtime, &caller, request, arrived).await,
        };
    }

    let request = match wire::encode(&request) {
        Ok(request) => request,
        Err(error) => return Response::Refused(Error::Invalid(error.to_string())),
    };
    let retry = |reason: &dyn std::fmt::Display, may_have_run| Response::Retry {
        reason: format!("its owner {}: {reason}", node.short()),
        may_have_run,
    };
    match runtime.0.parts.port.call(node, request, timeout).await {
        Ok(response) => {
            wire::from_body(&response, &REPLY_LIMITS).unwrap_or_else(|error| retry(&error, true))
        }
        Err(RequestClientError::Forbidden(reason)) => Response::Refused(Error::Forbidden(reason)),
        Err(RequestClientError::Refused(reason)) => Response::Refused(Error::Unsupported(reason)),
        Err(error @ (RequestClientError::Unreachable(_) | RequestClientError::NotServed(_))) => {
            retry(&error, false)
        }
        Err(error) => retry(&error, true),
    }
}

/// Returns the runtime of the program, if a request has to change to it. [`prepare`] must not delay the threads of Raft.
fn program_for<'a>(runtime: &'a EntityRuntime, request: &Request) -> Option<&'a Handle> {
    let needs_program = match request {
        Request::Call(call) | Request::UserCall(_, call) => call.needs_program(),
        Request::Calls(_, calls) => calls.iter().any(BatchedCall::needs_program),
        _ => false,
    };
    runtime
        .0
        .program
        .get()
        .filter(|program| needs_program && program.id() != Handle::current().id())
}

/// Executes a request in a task of the program, which ends when the future is dropped.
fn execute_on(
    program: &Handle,
    runtime: EntityRuntime,
    caller: Caller,
    request: Request,
    arrived: Instant,
) -> BoxedFuture<'static, Response> {
    let mut task = JoinSet::new();
    task.spawn_on(async move { execute(&runtime, &caller, request, arrived).await }, program);
    Box::pin(async move {
        match task.join_next().await {
            Some(Ok(response)) => response,
            Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            _ => Response::interrupted("its program has ended"),
        }
    })
}

/// Does the part of a call that needs the types of its kind, so that no code of the program runs in the host.
fn prepare(runtime: &EntityRuntime, caller: &Caller, call: &mut CallAttempt) -> Result<(), Error> {
    if call.message.name == FOLLOW_REQUEST && call.is_idempotent() {
        let message = wire::decode(&call.message.body);
        call.message = message.map_err(|error| Error::Invalid(error.to_string()))?;
        call.follower = Some(caller.node().into());
        call.check()?;
        let system = runtime.system();
        if call.is_repair() || (call.to.is_keeper() && !system.may_follow(&call.message)) {
            return Err(Error::Invalid(system.describe(KeeperText::RefusedFollower)));
        }
    }

    let kind = || runtime.0.kinds.read().get(call.to.kind()).cloned();
    if call.is_repair()
        && let EntityRepair::ReplaceState(state) = EntityRepair::decode(&call.message)?
        && let Some(kind) = kind()
    {
        kind.behavior.check_state(&call.to, state.clone()).map_err(|error| {
            Error::Invalid(format!("the new state is refused; with it, calls would fail: {error}"))
        })?;
        call.labels = labels_of(&*kind.behavior, &call.to, Some(state))?;
    }

    if call.is_repair() && EntityRepair::decode(&call.message)? == EntityRepair::Retry {
        call.has_released_state = runtime.0.trials.retry(&call.to);
    }

    if call.once.is_some() {
        let normal_form = kind().and_then(|kind| kind.behavior.normal_form(&call.message));
        call.digest = Some(RequestDigest::new(&call.message.body, normal_form.as_deref()));
    }
    Ok(())
}

fn is_final_deletion(call: &CallAttempt) -> bool {
    call.is_repair() && EntityRepair::decode(&call.message) == Ok(EntityRepair::Erase)
}

/// Lists the keepers for a final deletion, because the host cannot wait for the store when it begins one.
async fn prepare_deletion(runtime: &EntityRuntime) -> Result<(), Response> {
    runtime.list_keepers_as_host().await.map_err(|error| Response::Retry {
        reason: runtime.system().describe(KeeperText::UnreadList(&error)),
        may_have_run: false,
    })
}

/// Checks that this node reaches the rows of its kinds in a store.
async fn check_target(runtime: &EntityRuntime, marker: &StoreMarker) -> Result<(), Error> {
    let store = runtime.0.parts.stores.open_marked(marker).await?;
    let keys: Vec<_> = runtime.0.kinds.read().keys().map(|kind| rows::states(kind)).collect();
    for key in keys {
        store.get(key).await?;
    }
    Ok(())
}

/// Gives the host those calls of a batch that pass their checks, and waits for the first outcomes.
async fn execute_batch(
    runtime: &EntityRuntime,
    caller: &Caller,
    client: u64,
    calls: Vec<BatchedCall>,
    arrived: Instant,
) -> Response {
    let Some(batch) = runtime.0.batches.open(caller.node(), calls.len()) else {
        return overloaded();
    };

    let mut inputs = Vec::with_capacity(calls.len());
    for (index, call) in calls.into_iter().enumerate() {
        let mut call = Box::new(call.into_attempt(client));
        call.arrived = Some(arrived);
        let admitted = admit_call(caller, &call).map_err(|refusal| match refusal {
            RequestRefusal::Forbidden(reason) => Error::Forbidden(reason),
            RequestRefusal::Failed(reason) => Error::Unsupported(reason),
        });
        let mut prepared =
            admitted.and_then(|()| prepare(runtime, caller, &mut call)).map_err(Response::Refused);
        if prepared.is_ok() && is_final_deletion(&call) {
            prepared = Box::pin(prepare_deletion(runtime)).await;
        }
        match prepared {
            Ok(()) => inputs.push(host::Input::Call(call, batch.responder(index))),
            Err(response) => batch.finish(index, response),
        }
    }

    match offer_to_host(runtime, Input::Batch(inputs)) {
        Ok(()) => runtime.0.batches.respond(batch).await,
        Err(refusal) => refusal,
    }
}

/// Responds to the periodic request of a node that follows entities here.
fn missed_notice(runtime: &EntityRuntime, node: NodeId, confirmed: u64) -> Response {
    // Without a lease, this node may have lost its shards and not know it.
    if runtime.0.condition.lock().failure_of(HostOperation::Lease).is_some() {
        return Response::NotOwner;
    }

    let mut notice = runtime.0.missed.lock().offer(TokioClock.now(), node, confirmed);
    notice.assignments_digest = runtime.0.directory.assignments_digest(runtime.0.parts.node);
    Response::Done(Ok(encode(&notice)))
}

fn offer_to_host(runtime: &EntityRuntime, input: Input) -> Result<(), Response> {
    let host = runtime.0.host.read();
    host.as_ref().ok_or(Response::NotOwner)?.try_push(input).map_err(|_full| overloaded())
}

async fn execute(
    runtime: &EntityRuntime,
    caller: &Caller,
    request: Request,
    arrived: Instant,
) -> Response {
    let (sender, response) = oneshot::channel();
    let responder = CallResponder(Box::new(|response| drop(sender.send(response))));
    let (input, has_response) = match request {
        Request::Call(mut call) | Request::UserCall(_, mut call) => {
            call.arrived = Some(arrived);
            if let Err(error) = prepare(runtime, caller, &mut call) {
                return Response::Refused(error);
            }
            if is_final_deletion(&call)
                && let Err(response) = Box::pin(prepare_deletion(runtime)).await
            {
                return response;
            }
            (host::Input::Call(call, responder), true)
        }
        Request::Calls(client, calls) => {
            return Box::pin(execute_batch(runtime, caller, client, calls, arrived)).await;
        }
        Request::Collect(number) => {
            return Box::pin(runtime.0.batches.collect(caller.node(), number)).await;
        }
        Request::Waiters(entity) => (host::Input::Waiters(entity, responder), true),
        Request::Volatile(query) => (host::Input::Volatile(Box::new(query), responder), true),
        Request::Notify(receivers) => (host::Input::Notify(receivers), false),
        Request::Withdraw { to, id, cycle } => (host::Input::Withdraw { to, id, cycle }, false),
        Request::Changed(entities) => {
            runtime.0.followed.read_again(&entities);
            return Response::Accepted;
        }
        Request::Missed(confirmed) => return missed_notice(runtime, caller.node(), confirmed),
        Request::System(keeper, request) => {
            return Response::Done(runtime.system().serve(keeper, request).await);
        }
        Request::Labels(kind, shards) => {
            let hosted = runtime.0.kinds.read().get(&*kind).cloned();
            let Some(hosted) = hosted else { return Response::NotOwner };
            let checked = hosted.labels.lock().checked;
            let versions = hosted.behavior.label_versions();
            let reply =
                encode(&LabelStatus { names: hosted.behavior.label_names(), versions, checked });
            (host::Input::Confirm { kind: kind.into(), shards, reply, responder }, true)
        }
        Request::Problem(entity) => {
            let reports = runtime.0.reports.lock();
            let mut all =
                reports.get(entity.kind()).into_iter().flat_map(|report| &report.problems);
            return match all.find(|(failing, _)| *failing == entity) {
                Some((_, reason)) => Response::Refused(Error::Failed(reason.clone())),
                None => Response::Accepted,
            };
        }
        Request::CheckStore(marker) => {
            let checked = Box::pin(check_target(runtime, &marker)).await;
            return checked.map_or_else(Response::Refused, |()| Response::Accepted);
        }
    };

    let ended = |_| Response::interrupted("its host has ended");
    match offer_to_host(runtime, Input::Host(input)) {
        Ok(()) if has_response => response.await.unwrap_or_else(ended),
        Ok(()) => Response::Accepted,
        Err(refusal) => refusal,
    }
}

/// Returns the response of a full queue. A refusal would hit all tenants alike, and the host refuses only those beyond their share.
fn overloaded() -> Response {
    Response::Retry { reason: "its host is overloaded".to_owned(), may_have_run: false }
}

/// Returns the response to a node of an outdated release.
///
/// The caller may try again, because the mesh can still have the old release of a node that has just been upgraded.
fn refuse_outdated(runtime: &EntityRuntime, node: NodeId) -> Option<Response> {
    let reason = caller_refusal(node, &runtime.0.parts.port.release_of(node)?)?;
    Some(Response::Retry { reason, may_have_run: false })
}

/// Checks the limits of a call, and the right to its entity.
fn admit_call(caller: &Caller, call: &CallAttempt) -> Result<(), RequestRefusal> {
    call.check().map_err(|error| RequestRefusal::Failed(error.to_string()))?;
    if !caller.has_part_rules() {
        return Ok(());
    }
    if call.is_repair() {
        let kind = EntityAddress::access_pattern(call.to.kind(), "");
        caller.check_part(&kind).map_err(RequestRefusal::Forbidden)?;
    }
    caller.check_part(&call.to.access_name()).map_err(RequestRefusal::Forbidden)?;

    match joined_access_name(call) {
        Some(joined) => caller.check_part(&joined).map_err(RequestRefusal::Forbidden),
        None => Ok(()),
    }
}

/// Returns the name in access rules of the entity that a gateway joins with this call; `None` for other calls.
///
/// The roster of presence sends that entity the caller's messages, with the rights of the roster's host. So the caller needs the
/// right to that entity too. A roster has the id `TENANT/$KIND/ID`, and refuses the users of any other entity.
fn joined_access_name(call: &CallAttempt) -> Option<String> {
    if call.to.kind() != "macula-presence" || call.message.name != "Join" {
        return None;
    }

    let roster = call.to.id();
    let joined = roster.split_once("/$").and_then(|(_, joined)| joined.split_once('/'));
    let (kind, id) = joined.unwrap_or_default();

    // An id that would be too long is cut at a character, and ends with a hash.
    let may_be_cut = roster.len() + char::MAX.len_utf8() > ID_LEN_MAX;
    Some(match EntityAddress::new(kind, id) {
        Ok(joined) if !may_be_cut => joined.access_name(),
        Ok(_) => EntityAddress::access_pattern(kind, id),
        // The cut has left no kind.
        Err(_) => "**".to_owned(),
    })
}

/// Decodes a request within its limits, and checks that the caller may call each entity that it names.
fn admit(caller: &Caller, encoded: &[u8]) -> Result<Request, RequestRefusal> {
    let failed = |error: &dyn std::fmt::Display| RequestRefusal::Failed(error.to_string());
    let request = match wire::from_body(encoded, &REQUEST_LIMITS).map_err(|error| failed(&error))? {
        Request::UserCall(user, mut call) => {
            call.user = Some(user);
            Request::Call(call)
        }
        request => request,
    };

    let admit_all = |pattern: &str| {
        let checked = if caller.has_part_rules() { caller.check_part(pattern) } else { Ok(()) };
        checked.map_err(RequestRefusal::Forbidden)
    };
    let addresses = match &request {
        Request::Call(call) if call.is_repair() || encoded.len() <= CALL_LEN_MAX => {
            return admit_call(caller, call).map(|()| request);
        }
        Request::Call(_) | Request::UserCall(..) => {
            return Err(failed(&format!(
                "the call is too long: at most {CALL_LEN_MAX} bytes are allowed"
            )));
        }
        _ if encoded.len() > NOTICE_LEN_MAX => {
            return Err(failed(&format!(
                "the request is too long: at most {NOTICE_LEN_MAX} bytes are allowed"
            )));
        }
        Request::Waiters(address)
        | Request::Problem(address)
        | Request::System(address, _)
        | Request::Withdraw { to: address, .. } => std::slice::from_ref(address),
        Request::Notify(addresses) | Request::Changed(addresses) => addresses,
        Request::Labels(kind, _) | Request::Volatile(VolatileQuery { kind, .. }) => {
            return admit_all(&EntityAddress::access_pattern(kind, "")).map(|()| request);
        }
        Request::Calls(_, calls)
            if calls.len() > BATCH_CALLS_MAX
                || calls.iter().any(|call| call.len() > BATCHED_LEN_MAX) =>
        {
            return Err(failed(&format!(
                "the batch is too long: at most {BATCH_CALLS_MAX} calls of {BATCHED_LEN_MAX} bytes are allowed"
            )));
        }
        // Each call of a batch is admitted by itself, and only its node can collect the outcome.
        Request::Calls(..) | Request::Collect(_) => &[],
        // The response names only entities that the caller was allowed to follow.
        Request::Missed(_) => &[],
        // A copy concerns all entities.
        Request::CheckStore(_) => return admit_all("**").map(|()| request),
    };

    if caller.has_part_rules() {
        for address in addresses {
            caller.check_part(&address.access_name()).map_err(RequestRefusal::Forbidden)?;
        }
    }
    Ok(request)
}

impl RequestHandler for EntityService {
    fn serve(&self, from: NodeId, request: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        let served = self.serve_caller(Caller::unrestricted(from), request);
        Box::pin(async move { served.await.map_err(|refusal| refusal.to_string()) })
    }

    fn serve_caller(
        &self,
        caller: Caller,
        request: Bytes,
    ) -> BoxedFuture<'static, Result<Bytes, RequestRefusal>> {
        let runtime = self.0.clone();
        let arrived = TokioClock.now();
        Box::pin(async move {
            let request = admit(&caller, &request)?;
            let response = if let Some(refusal) = refuse_outdated(&runtime, caller.node()) {
                refusal
            } else if let Some(program) = program_for(&runtime, &request) {
                execute_on(program, runtime.clone(), caller, request, arrived).await
            } else {
                execute(&runtime, &caller, request, arrived).await
            };
            wire::encode(&response).map_err(|error| RequestRefusal::Failed(error.to_string()))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Arc;

    use macula_core::network::{
        Caller, CallerRights, RequestHandler as _, RequestRefusal, ReservedOperation,
    };
    use macula_core::sim::variant_names;
    use macula_core::wire::{decode, encode};
    use macula_platform_storage::harness::node;

    use super::{BATCH_CALLS_MAX, BATCHED_LEN_MAX, EntityService, Error, Request, admit};
    use crate::address::EntityAddress;
    use crate::tests::cluster::AccountCluster;
    use crate::wire::{BatchedCall, CallAttempt, EntityCallId, EntityMessage, Response};

    /// Rights to the entities of one tenant.
    #[derive(Debug)]
    struct AcmeOnly;

    impl CallerRights for AcmeOnly {
        fn has_part_rules(&self) -> bool {
            true
        }

        fn check_part(&self, part: &str) -> Result<(), String> {
            let is_own = part.starts_with("cart.acme.") || part.starts_with("macula-presence.");
            is_own.then_some(()).ok_or_else(|| part.to_owned())
        }

        fn denial_of(&self, _operation: ReservedOperation<'_>) -> Option<String> {
            None
        }

        fn report(&self, _operation: &str, _reason: &str) {}
    }

    /// Returns a request of each kind to an entity. The message of the call has nested arrays.
    fn requests(id: &str, depth: usize) -> [Request; 8] {
        let [own, to] = ["acme/1", id].map(|id| EntityAddress::new("cart", id).unwrap());
        let id = EntityCallId { client: 1, serial: 1 };
        let message = EntityMessage {
            name: "Add".to_owned(),
            body: [vec![0x91; depth], vec![0]].concat().into(),
        };
        let call = Box::new(CallAttempt::new(to.clone(), message, id));
        [
            Request::Call(call.clone()),
            Request::UserCall("ada".into(), call),
            Request::Notify(vec![own, to.clone()]),
            Request::Changed(vec![to.clone()]),
            Request::Waiters(to.clone()),
            Request::Problem(to.clone()),
            Request::System(to.clone(), bytes::Bytes::new()),
            Request::Withdraw { to, id, cycle: Vec::new() },
        ]
    }

    fn refusal(request: &Request) -> Option<RequestRefusal> {
        admit(&Caller::new(node(1), Arc::new(AcmeOnly)), &encode(request).unwrap()).err()
    }

    #[test]
    fn join_of_a_roster_needs_the_right_to_its_entity() {
        let denied_name = |roster: &str, name: &str| {
            let to = EntityAddress::new("macula-presence", roster).unwrap();
            let message = EntityMessage { name: name.to_owned(), body: vec![0].into() };
            let call = CallAttempt::new(to, message, EntityCallId { client: 1, serial: 1 });
            match refusal(&Request::Call(Box::new(call)))? {
                RequestRefusal::Forbidden(name) => Some(name),
                RequestRefusal::Failed(reason) => panic!("{reason}"),
            }
        };
        assert_eq!(denied_name("acme/$cart/acme/1", "Join"), None);
        assert_eq!(denied_name("acme/$bank/acme/1", "Leave"), None);
        assert_eq!(denied_name("acme/$bank/acme/1", "Join").unwrap(), "bank.acme.1");
        assert_eq!(denied_name("/$bank/1", "Join").unwrap(), "bank.1");

        let cut = format!("{:x<256}", "acme/$bank/acme/");
        assert_eq!(denied_name(&cut, "Join").unwrap(), "bank.acme.**");
    }

    #[test]
    fn each_request_needs_the_right_to_all_its_entities() {
        let labels = Request::Labels("cart".to_owned(), Vec::new());
        assert_eq!(refusal(&labels), Some(RequestRefusal::Forbidden("cart.**".to_owned())));
        let check = Request::CheckStore(super::StoreMarker::default());
        assert_eq!(refusal(&check), Some(RequestRefusal::Forbidden("**".to_owned())));
        let query = super::VolatileQuery { kind: "cart".to_owned(), ..Default::default() };
        let volatile = Request::Volatile(query);
        assert_eq!(refusal(&volatile), refusal(&labels));
        // Batches and missed notices have tests of their own.
        let others = [
            check,
            labels,
            volatile,
            Request::Calls(1, Vec::new()),
            Request::Collect(1),
            Request::Missed(0),
        ];
        let kinds: HashSet<_> =
            requests("acme/2", 1).iter().chain(&others).map(std::mem::discriminant).collect();
        assert_eq!(kinds.len(), variant_names::<Request>().len(), "a request is not tried");
        for (own, foreign) in requests("acme/2", 1).iter().zip(&requests("globex/1", 1)) {
            assert_eq!(refusal(own), None);
            assert_eq!(
                refusal(foreign),
                Some(RequestRefusal::Forbidden("cart.globex.1".to_owned()))
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn each_call_of_a_batch_has_its_own_rights_and_limits() {
        let call = |id, depth| {
            let [Request::Call(call), ..] = requests(id, depth) else { unreachable!() };
            BatchedCall::new(&call)
        };
        for calls in
            [vec![call("acme/1", 1); BATCH_CALLS_MAX + 1], vec![call("acme/1", BATCHED_LEN_MAX)]]
        {
            assert!(refusal(&Request::Calls(1, calls)).is_some());
        }
        let cluster = AccountCluster::of(1).await;
        let batch =
            Request::Calls(1, vec![call("globex/1", 1), call("acme/1", 65), call("acme/1", 1)]);
        let caller = Caller::new(node(1), Arc::new(AcmeOnly));
        let service = EntityService(cluster.hosts[&11].runtime.clone());
        let response = service.serve_caller(caller, encode(&batch).unwrap());
        let Ok(Response::Outcomes(outcomes, None)) = decode(&response.await.unwrap()) else {
            unreachable!()
        };
        assert!(matches!(outcomes[0], (0, Response::Refused(Error::Forbidden(_)))));
        assert!(matches!(outcomes[1], (1, Response::Refused(Error::Unsupported(_)))));
        assert_eq!(outcomes[2], (2, Response::NotOwner), "the call has not reached the host");
    }

    #[test]
    fn repair_needs_the_right_to_the_whole_kind() {
        let [Request::Call(mut call), ..] = requests("acme/2", 1) else { unreachable!() };
        call.message.name = crate::wire::REPAIR_REQUEST.to_owned();
        let forbidden = RequestRefusal::Forbidden("cart.**".to_owned());
        assert_eq!(refusal(&Request::Call(call)), Some(forbidden));
    }

    #[test]
    fn requests_have_limits_of_nesting_and_length() {
        assert_eq!(refusal(&requests("acme/1", 64)[0]), None);
        let many = Request::Notify(vec![EntityAddress::new("cart", "acme/1").unwrap(); 6_000]);
        for request in [&requests("acme/1", 65)[0], &many] {
            assert!(matches!(refusal(request), Some(RequestRefusal::Failed(_))));
        }
    }

    #[test]
    fn call_beyond_its_limit_is_refused() {
        let to = EntityAddress::new("cart", "acme/1").unwrap();
        let body = encode(&"x".repeat(super::CALL_LEN_MAX)).unwrap();
        let message = EntityMessage { name: "Add".to_owned(), body };
        let call = CallAttempt::new(to, message, EntityCallId { client: 1, serial: 1 });

        let refused = refusal(&Request::Call(Box::new(call)));
        assert!(
            matches!(&refused, Some(RequestRefusal::Failed(why)) if why.starts_with("the call is too long")),
            "{refused:?}"
        );
    }

    #[test]
    fn join_of_a_roster_whose_id_names_no_kind_needs_the_right_to_all_entities() {
        let roster = EntityAddress::new("macula-presence", "acme/$ca").unwrap();
        let join = EntityMessage { name: "Join".to_owned(), body: bytes::Bytes::new() };
        let call = CallAttempt::new(roster, join, EntityCallId { client: 1, serial: 1 });
        assert_eq!(super::joined_access_name(&call).as_deref(), Some("**"));
    }
}
