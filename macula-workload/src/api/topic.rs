//! Topics and patterns of messages and procedures.
//!
//! ```
//! use macula_workload::topic::{Pattern, Topic};
//!
//! let light = Topic::new("home.kitchen.light")?;
//! assert!(Pattern::new("home.*.light")?.matches(&light));
//! # Ok::<(), macula_workload::topic::InvalidTopic>(())
//! ```

#[doc(inline)]
pub use macula_core::topic::{InvalidTopic, Pattern, Topic};
#[doc(no_inline)]
pub use macula_core::topic::{SEGMENTS_MAX, TOPIC_LEN_MAX};
#[doc(hidden)]
pub use macula_core::topic::{Segment, pattern_here};
