//! Decisions about calls by name, without IO: provider selection, retries, hedged requests and circuit
//! breakers.

pub(crate) mod attempts;
pub(crate) mod balance;
mod breaker;
#[cfg(any(test, feature = "turmoil"))]
mod bug;
mod latency;
pub(crate) mod load_balancer;

#[cfg(test)]
mod tests;
