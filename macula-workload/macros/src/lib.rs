//! The attribute `macula_workload::entity`.
