//! Reads of the output of jobs, which go to the node of a worker and not to the owner of its queue.
//!
//! The service of entities carries these reads, so the access rules of a queue cover its output. The crate of jobs defines
//! their encoding.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use macula_core::identity::NodeId;

use crate::address::EntityAddress;
use crate::error::Error;
use crate::runtime::{EntityRuntime, EntityRuntimeInternals as _, JobOutputSource};
use crate::service::request;
use crate::wire::{Request, Response};

/// Sets the handler of the reads that come to this node.
pub fn serve_job_output(runtime: &EntityRuntime, source: Arc<dyn JobOutputSource>) {
    *runtime.0.job_output.write() = Some(source);
}

/// Sends a read to a node, which may be this one.
///
/// # Errors
///
/// [`Error::Forbidden`] without the right to the queue, and [`Error::Unavailable`] without a response.
pub async fn read_job_output(
    runtime: &EntityRuntime,
    node: NodeId,
    queue: &EntityAddress,
    read: Bytes,
    timeout: Duration,
) -> Result<Bytes, Error> {
    runtime.check_access(queue)?;
    match Box::pin(request(runtime, node, Request::JobOutput(queue.clone(), read), timeout)).await {
        Response::Done(result) => result,
        Response::Refused(error) => Err(error),
        _ => Err(Error::Unavailable(format!("the worker {} does not respond", node.short()))),
    }
}
