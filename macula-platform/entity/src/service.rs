//! Requests of callers to this node.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;
use macula_core::network::{
    BoxedFuture, Caller, RequestClientError, RequestHandler, RequestRefusal,
};
use macula_core::wire;
use tokio::sync::oneshot;

use super::error::Error;
use super::proto::Input;
use super::proto::host::{self, CallResponder};
use super::runtime::EntityRuntime;
use super::wire::{Request, Response};

impl EntityRuntime {
    /// Returns the handler of the requests of other nodes.
    #[doc(hidden)]
    pub fn service(&self) -> Arc<dyn RequestHandler> {
        Arc::new(self.clone())
    }

    /// Sends a request to a node, which may be this one.
    pub(super) async fn request(
        &self,
        node: NodeId,
        request: Request,
        timeout: Duration,
    ) -> Response {
        if node == self.0.parts.node {
            return self.execute(request).await;
        }
        let request = match wire::encode(&request) {
            Ok(request) => request,
            Err(error) => return Response::Refused(Error::Invalid(error.to_string())),
        };
        let retry = |reason: &dyn std::fmt::Display, may_have_run| Response::Retry {
            reason: format!("its owner {}: {reason}", node.short()),
            may_have_run,
        };
        match self.0.parts.port.call(node, request, timeout).await {
            Ok(response) => wire::decode(&response).unwrap_or_else(|error| retry(&error, true)),
            Err(RequestClientError::Forbidden(reason)) => {
                Response::Refused(Error::Forbidden(reason))
            }
            Err(RequestClientError::Refused(reason)) => {
                Response::Refused(Error::Unsupported(reason))
            }
            Err(
                error @ (RequestClientError::Unreachable(_) | RequestClientError::NotServed(_)),
            ) => retry(&error, false),
            Err(error) => retry(&error, true),
        }
    }

    async fn execute(&self, request: Request) -> Response {
        let (sender, response) = oneshot::channel();
        let responder = CallResponder(Box::new(|response| drop(sender.send(response))));
        let (input, has_response) = match request {
            Request::Call(call) => (host::Input::Call(Box::new(call), responder), true),
            Request::Waiters(entity) => (host::Input::Waiters(entity, responder), true),
            Request::Notify(receivers) => (host::Input::Notify(receivers), false),
            Request::Withdraw { to, id, cycle } => (host::Input::Withdraw { to, id, cycle }, false),
        };
        let ended =
            |_| Response::Retry { reason: "its host has ended".to_owned(), may_have_run: true };
        let queued =
            self.0.host.read().as_ref().map(|inbox| inbox.try_push(Input::Host(input)).is_ok());
        match queued {
            None => Response::NotOwner,
            // A refusal would hit all tenants alike. The host refuses only those beyond their share.
            Some(false) => {
                Response::Retry { reason: "its host is overloaded".to_owned(), may_have_run: false }
            }
            Some(true) if has_response => response.await.unwrap_or_else(ended),
            Some(true) => Response::Accepted,
        }
    }
}

fn check_request(caller: &Caller, request: &Request) -> Result<(), RequestRefusal> {
    let address = match request {
        Request::Call(call) => {
            call.check().map_err(|error| RequestRefusal::Failed(error.to_string()))?;
            &call.to
        }
        Request::Waiters(address) | Request::Withdraw { to: address, .. } => address,
        // A notification makes an entity read its inbox, and nothing else.
        Request::Notify(_) => return Ok(()),
    };
    if caller.has_part_rules() {
        caller.check_part(&address.access_name()).map_err(RequestRefusal::Forbidden)?;
    }
    Ok(())
}

impl RequestHandler for EntityRuntime {
    fn serve(&self, from: NodeId, request: Bytes) -> BoxedFuture<'static, Result<Bytes, String>> {
        let served = self.serve_caller(Caller::unrestricted(from), request);
        Box::pin(async move { served.await.map_err(|refusal| refusal.to_string()) })
    }

    fn serve_caller(
        &self,
        caller: Caller,
        request: Bytes,
    ) -> BoxedFuture<'static, Result<Bytes, RequestRefusal>> {
        let runtime = self.clone();
        Box::pin(async move {
            let request = wire::decode(&request)
                .map_err(|error| RequestRefusal::Failed(error.to_string()))?;
            check_request(&caller, &request)?;
            wire::encode(&runtime.execute(request).await)
                .map_err(|error| RequestRefusal::Failed(error.to_string()))
        })
    }
}
