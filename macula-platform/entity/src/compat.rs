//! Names of release 0.3.0 that others have replaced.

pub use crate::turn::{
    EntityTurn as EntityJob, TurnActions as JobActions, TurnOutcome as JobOutcome,
};
