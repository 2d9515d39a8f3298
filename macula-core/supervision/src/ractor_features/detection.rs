//! Items that depend on ractor's features, which name resolution detects.
//!
//! Each feature has a module with a call of `cfg_select!`. With the feature, that name is the macro of the prelude, which
//! takes the first arm. Without the feature, an import shadows it with `second_arm!`. The imports rest on three rules of
//! the language:
//!
//! - An import succeeds if it finds the name in any namespace. So each probe defines the name in another namespace.
//! - An import by name shadows a glob, but only in the namespaces in which it finds something.
//! - A call `name!` skips attributes of that name.

#![allow(unused, clippy::wildcard_imports, reason = "ractor's features select among the imports")]

// With a plain `true`, the macro of the prelude would warn that the second arm is unreachable.
macro_rules! second_arm {
    (not(false) => { $($with:tt)* } _ => { $($without:tt)* }) => { $($without)* };
}

/// ractor's attribute `async_trait` and its module `serialization`, or a fallback for each that is absent.
mod exports {
    pub(crate) use self::fallback::*;
    pub(crate) use self::probe::{async_trait, serialization};

    mod probe {
        pub(crate) use ::ractor::*;

        pub(crate) mod async_trait {}
        #[expect(non_upper_case_globals, reason = "the name is that of ractor's module")]
        pub(crate) const serialization: () = ();
    }

    mod fallback {
        pub(crate) use second_arm as async_trait;

        pub(crate) mod serialization {
            pub(crate) use second_arm as without_cluster;
        }
    }
}

pub(super) mod async_trait {
    use ::ractor::{Actor, ActorProcessingErr, ActorRef};

    use super::exports::async_trait as cfg_select;

    cfg_select! {
        not(false) => {
            pub use crate::boxed_actor_impl as selected_actor_impl;

            /// Calls `Actor::handle`. The boxed future has a lifetime that a caller could not return as `impl Future`.
            pub(crate) async fn call_handle<A: Actor>(
                actor: &A,
                myself: ActorRef<A::Msg>,
                message: A::Msg,
                state: &mut A::State,
            ) -> Result<(), ActorProcessingErr> {
                actor.handle(myself, message, state).await
            }
        }
        _ => {
            pub use crate::unboxed_actor_impl as selected_actor_impl;

            /// Calls `Actor::handle`. A caller can return the future as `impl Future` with each set of features.
            #[inline]
            pub(crate) fn call_handle<A: Actor>(
                actor: &A,
                myself: ActorRef<A::Msg>,
                message: A::Msg,
                state: &mut A::State,
            ) -> impl Future<Output = Result<(), ActorProcessingErr>> + Send {
                actor.handle(myself, message, state)
            }
        }
    }
}

mod cluster_probe {
    pub(crate) use super::exports::serialization::*;

    pub(crate) mod without_cluster {}
}

pub(super) mod cluster {
    use super::cluster_probe::without_cluster as cfg_select;

    cfg_select! {
        not(false) => {
            pub use ::ractor::Message as LocalMessage;
        }
        _ => {
            /// Message of one of Macula's actors. With ractor's feature `cluster`, this name is ractor's `Message`.
            ///
            /// The type must not have both `Serialize` and `Deserialize`, because ractor's `blanket_serde` covers those.
            pub trait LocalMessage {}
        }
    }
}
