//! Tests of entities on whole nodes.
