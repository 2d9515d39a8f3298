//! Tests of entities in simulated clusters.
