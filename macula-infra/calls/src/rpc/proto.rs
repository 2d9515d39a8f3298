//! Decisions of a provider, without IO: the concurrency limit of a procedure, and the flow control of streams.

pub(crate) mod concurrency_limit;
pub(crate) mod flow;
