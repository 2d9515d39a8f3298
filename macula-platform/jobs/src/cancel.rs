//! Cancellation of a job by a program, or by the commit of an entity.

use macula_platform_entity::{
    EntityMessage, EntityRuntime, EntityRuntimeInternals as _, Error, TurnActions,
};

use crate::arrival;
use crate::client::address;
use crate::operator::QueueRef;
use crate::wire::{CANCEL_JOB_PREFIX, Request, TIMEOUT};

impl QueueRef {
    /// Cancels a job, whether it waits or runs. Returns false if the job has ended before, also as a dead letter.
    ///
    /// After true, the job ends as cancelled, and an entity that waits for it gets an error. A running job ends when its
    /// [handler](crate::JobContext::cancelled) has ended, and may have had its effects. This method does not wait for that.
    ///
    /// # Errors
    ///
    /// Those of each method.
    #[doc(alias("abort", "kill"))]
    pub async fn cancel(&self, id: &str) -> Result<bool, Error> {
        let job = self.number_of(id)?;
        let to = address(None, &self.name)?;
        let cancel = || self.send(Request::Cancel { job });
        arrival::ask(&self.jobs, &to, job, TIMEOUT, cancel).await
    }
}

/// Adds the cancellation of a job to the commit of an entity. Programs call the method of their context.
///
/// # Errors
///
/// [`Error::Invalid`] or [`Error::Forbidden`].
pub fn cancel_from_entity(
    entities: &EntityRuntime,
    actions: &mut TurnActions,
    id: &str,
) -> Result<(), Error> {
    let (queue, number) = id.rsplit_once('-').unwrap_or_default();
    let Ok(number) = number.parse::<u64>() else {
        return Err(Error::Invalid(format!("{id:?} is no id of a job: use that of `enqueue`")));
    };
    let to = address(None, queue)?;
    entities.check_access(&to)?;

    let name = format!("{CANCEL_JOB_PREFIX}{number}");
    actions.tell(to, EntityMessage { name, ..Request::Empty.message() })
}
