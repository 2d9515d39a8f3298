//! Items for the code that `#[entity]` writes. They are no part of the public API.

use std::fmt::Debug;
use std::ops::Deref;

pub use macula_core::supervision::actor::generated::{serde, skip_fields};

use super::call::EntityRef;

/// Kind whose references have a method for each call.
pub trait TypedCalls: Sized {
    /// Type that has these methods.
    type Calls: ?Sized;

    /// Returns a reference as that type.
    fn __calls(entity: &EntityRef<Self>) -> &Self::Calls;
}

impl<E: TypedCalls> Deref for EntityRef<E> {
    type Target = E::Calls;

    fn deref(&self) -> &E::Calls {
        E::__calls(self)
    }
}

/// Error with which the method of a request can fail.
#[diagnostic::on_unimplemented(
    message = "a request cannot fail with `{Self}`, which does not convert into `macula_workload::Error`",
    label = "return `macula_workload::Result` from this method",
    note = "to roll the request back and give the caller the `{Self}`, add `#[request(typed_error)]`",
    note = "to give the caller only its text, use `.map_err(macula_workload::Error::other)`"
)]
pub trait MethodError: Into<crate::Error> {}

#[diagnostic::do_not_recommend]
impl<T: Into<crate::Error>> MethodError for T {}

/// Converts the result of a method into that of a request.
pub fn convert_error<T>(result: Result<T, impl MethodError>) -> crate::Result<T> {
    result.map_err(Into::into)
}

/// Returns the error in the reply of a method with `#[request(typed_error)]`.
pub fn error_in<T, E: Debug>(reply: &Result<T, E>) -> Option<&dyn Debug> {
    reply.as_ref().err().map(|error| -> &dyn Debug { error })
}
