//! The state against a model, and clients of whole groups in virtual time.

mod availability;
mod backups;
mod batches;
mod candidates;
mod changing;
mod clients;
mod clusters;
mod discovery;
mod histories;
mod lease_timers;
mod leases;
mod linear;
mod live_maps;
mod maps;
mod presence;
mod readers;
mod refusals;
mod reserved;
mod retries;
mod rights;
mod scripted;
mod sizes;
mod states;
mod storm;
mod ttls;
mod watches;
