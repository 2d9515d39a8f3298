//! Actors and messages that compile with each set of ractor's features.
//!
//! Cargo enables a feature for all users of a crate, and offers no test for the features of a dependency. Two features
//! change ractor's traits: `async-trait` boxes the futures of `Actor`, and `cluster` removes the implementation of
//! `Message` for all types. Each also adds an export, so this module detects them by name resolution.
//!
//! An actor of a Macula library implements [`PlainActor`], and gets ractor's trait from `impl_actor!`. Its message type
//! implements [`LocalMessage`]. `.ci/ractor-features` checks both.

mod detection;

use ractor::{ActorProcessingErr, ActorRef, Message, State, SupervisionEvent};

pub(crate) use detection::async_trait::call_handle;
pub use detection::async_trait::selected_actor_impl;
pub use detection::cluster::LocalMessage;

/// ractor's `Actor` as it is without the feature `async-trait`, with the same defaults.
pub trait PlainActor: Sized + Send + Sync + 'static {
    /// Type of the messages.
    type Msg: Message;
    /// State of one incarnation.
    type State: State;
    /// Input of the start.
    type Arguments: State;

    /// Creates the state.
    fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        arguments: Self::Arguments,
    ) -> impl Future<Output = Result<Self::State, ActorProcessingErr>> + Send;

    /// Runs before the first message.
    fn post_start(
        &self,
        _myself: ActorRef<Self::Msg>,
        _state: &mut Self::State,
    ) -> impl Future<Output = Result<(), ActorProcessingErr>> + Send {
        async { Ok(()) }
    }

    /// Handles a message.
    fn handle(
        &self,
        _myself: ActorRef<Self::Msg>,
        _message: Self::Msg,
        _state: &mut Self::State,
    ) -> impl Future<Output = Result<(), ActorProcessingErr>> + Send {
        async { Ok(()) }
    }

    /// Handles an event of a linked or monitored actor. By default, the end of that actor stops this one.
    fn handle_supervisor_evt(
        &self,
        myself: ActorRef<Self::Msg>,
        event: SupervisionEvent,
        _state: &mut Self::State,
    ) -> impl Future<Output = Result<(), ActorProcessingErr>> + Send {
        async move {
            if matches!(
                event,
                SupervisionEvent::ActorTerminated(..) | SupervisionEvent::ActorFailed(..)
            ) {
                myself.stop(None);
            }
            Ok(())
        }
    }

    /// Runs after a graceful stop.
    fn post_stop(
        &self,
        _myself: ActorRef<Self::Msg>,
        _state: &mut Self::State,
    ) -> impl Future<Output = Result<(), ActorProcessingErr>> + Send {
        async { Ok(()) }
    }
}

/// Implements ractor's `Actor` for a [`PlainActor`]: `impl_actor!(Echo)`, or `impl_actor!([A: Actor] Wrapper<A>)`.
///
/// Without `async-trait`, each method returns the future of the plain method itself, so a message costs nothing more.
#[doc(hidden)]
#[macro_export]
macro_rules! impl_actor {
    ([$($generics:tt)*] $actor:ty $(where $($bounds:tt)*)?) => {
        $crate::selected_actor_impl! {
            [impl<$($generics)*> $crate::ractor::Actor for $actor $(where $($bounds)*)?]
            pre_start(arguments: Self::Arguments) -> Self::State;
            post_start(state: &mut Self::State) -> ();
            handle(message: Self::Msg, state: &mut Self::State) -> ();
            handle_supervisor_evt(event: $crate::ractor::SupervisionEvent, state: &mut Self::State) -> ();
            post_stop(state: &mut Self::State) -> ();
        }
    };
    ($actor:ty) => {
        $crate::impl_actor!([] $actor);
    };
}

/// Output of `impl_actor!` without `async-trait`.
#[doc(hidden)]
#[macro_export]
macro_rules! unboxed_actor_impl {
    ([$($header:tt)*] $($method:ident($($name:ident: $input:ty),*) -> $output:ty;)*) => {
        $($header)* {
            type Msg = <Self as $crate::PlainActor>::Msg;
            type State = <Self as $crate::PlainActor>::State;
            type Arguments = <Self as $crate::PlainActor>::Arguments;

            $(#[inline]
            fn $method(
                &self,
                myself: $crate::ractor::ActorRef<Self::Msg>,
                $($name: $input),*
            ) -> impl Future<Output = ::std::result::Result<$output, $crate::ractor::ActorProcessingErr>> + Send {
                $crate::PlainActor::$method(self, myself, $($name),*)
            })*
        }
    };
}

/// Output of `impl_actor!` with `async-trait`.
#[doc(hidden)]
#[macro_export]
macro_rules! boxed_actor_impl {
    ([$($header:tt)*] $($method:ident($($name:ident: $input:ty),*) -> $output:ty;)*) => {
        #[$crate::ractor::async_trait]
        $($header)* {
            type Msg = <Self as $crate::PlainActor>::Msg;
            type State = <Self as $crate::PlainActor>::State;
            type Arguments = <Self as $crate::PlainActor>::Arguments;

            $(async fn $method(
                &self,
                myself: $crate::ractor::ActorRef<Self::Msg>,
                $($name: $input),*
            ) -> ::std::result::Result<$output, $crate::ractor::ActorProcessingErr> {
                $crate::PlainActor::$method(self, myself, $($name),*).await
            })*
        }
    };
}
