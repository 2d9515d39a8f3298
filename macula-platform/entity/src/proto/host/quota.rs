//! Quotas of tenants. A host measures a tenant in the store, and adds its own changes until the next measurement.
//!
//! No counter is stored, so no commit waits for that of another entity, and no count can drift.
//!
//! A *measurement* adds up the rows of a tenant. A measurement is *fresh* for a short time, and while the host has committed no
//! more than the *slack* since. A change is *reserved* from its turn on, and *settled* when its commit or its activation ends.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::task::Poll;
use std::time::{Duration, Instant};

use crate::address::EntityAddress;
use crate::error::{EntityStoreError, Error};
use crate::rows::usage::{TenantMeasurement, signed};

/// A host measures a tenant again when it has added this fraction of the quota.
const SLACK_DIVISOR: i64 = 16;

/// Minimum time for which a measurement refuses requests.
const FRESH_MIN: Duration = Duration::from_secs(1);

/// Ratio of that time to the duration of the measurement.
const FRESH_RATIO: u32 = 10;

/// Time after which a measurement is forgotten.
const MEASUREMENT_TTL: Duration = Duration::from_secs(600);

/// Number of tenants from which only fresh measurements are kept, because clients may choose the names of tenants.
const TENANTS_MAX: usize = 65_536;

/// Fraction of the quota that a tenant has in addition, for the replies to requests that add no data.
const RESERVE_DIVISOR: i64 = 8;

/// Minimum of that reserve, in bytes.
const RESERVE_LEN_MIN: i64 = 64 << 10;

/// Limit up to which a tenant may grow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum QuotaLimit {
    Quota,
    /// The quota and its reserve. Data beyond the quota takes nothing from the reserve, so any tenant can shrink.
    Reserve,
}

/// Knowledge of the host about a change whose reservation ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CommitFate {
    Stored,
    Unknown,
}

#[derive(Debug)]
pub(super) struct TenantQuotas {
    /// Quota of each tenant in bytes; `None` if tenants have no limit.
    quota: Option<i64>,
    tenants: BTreeMap<String, TenantUsage>,
    requests: VecDeque<String>,
}

#[derive(Debug, Default)]
struct TenantUsage {
    measured: Option<LastMeasurement>,
    /// Bytes that this host has committed since the last measurement began.
    committed: i64,
    /// Bytes of this host's changes that wait for their commits.
    uncommitted: i64,
    measuring: Option<RunningMeasurement>,
    /// Entities whose turns wait for the running measurement.
    waiting: BTreeSet<EntityAddress>,
}

#[derive(Debug)]
struct LastMeasurement {
    result: Result<TenantMeasurement, EntityStoreError>,
    fresh_until: Instant,
}

#[derive(Debug)]
struct RunningMeasurement {
    began: Instant,
    /// Value of `committed` at that time. The result includes these bytes.
    included: i64,
}

impl TenantQuotas {
    pub(super) fn new(quota_kib: u64) -> Self {
        let quota = i64::try_from(quota_kib.saturating_mul(1_024)).unwrap_or(i64::MAX);
        // In the configuration, a quota of 0 means none.
        let quota = (quota > 0).then_some(quota);
        Self { quota, tenants: BTreeMap::new(), requests: VecDeque::new() }
    }

    /// Returns true if the tenant of an entity has a quota.
    pub(super) fn applies_to(&self, address: &EntityAddress) -> bool {
        self.quota.is_some() && !address.tenant().is_empty()
    }

    /// Checks whether the tenant of an entity may grow. If that is pending, a measurement has been requested.
    pub(super) fn check(
        &mut self,
        now: Instant,
        address: &EntityAddress,
        growth: i64,
        limit: QuotaLimit,
    ) -> Poll<Result<(), Error>> {
        let tenant = address.tenant();
        let Some(quota) = self.quota else { return Poll::Ready(Ok(())) };
        // A change that does not grow needs no check, and neither does an entity without a tenant.
        let Some(usage) = self.usage(address, growth.max(0)) else { return Poll::Ready(Ok(())) };

        let added = usage.committed + usage.uncommitted + growth;
        let slack = quota / SLACK_DIVISOR;
        let total = |found: &TenantMeasurement| signed(found.data_len + found.replies_len) + added;
        let allowed = |found: &TenantMeasurement| match limit {
            QuotaLimit::Quota => quota,
            QuotaLimit::Reserve => {
                let reserve = (quota / RESERVE_DIVISOR).max(RESERVE_LEN_MIN);
                quota.max(signed(found.data_len)).saturating_add(reserve)
            }
        };

        // An old measurement can allow a little growth. Only a fresh one refuses, because the tenant may have shrunk since.
        if let Some(LastMeasurement { result, fresh_until }) = &usage.measured {
            let is_fresh = now < *fresh_until && usage.committed <= slack;
            match result {
                Ok(found) if total(found) <= allowed(found) && (added <= slack || is_fresh) => {
                    return Poll::Ready(Ok(()));
                }
                Ok(found) if is_fresh => {
                    return Poll::Ready(Err(Error::Full(format!(
                        "the tenant {tenant:?} would have {} bytes, and its quota is {quota} (entities.tenant_quota_kib): \
                         delete some of its entities, or wait until its stored replies expire",
                        total(found)
                    ))));
                }
                Err(error) if is_fresh => {
                    let reason =
                        format!("cannot check the quota of the tenant {tenant:?}: {error}");
                    return Poll::Ready(Err(Error::Unavailable(reason)));
                }
                _ => {}
            }
        }

        // Only a new measurement can decide. All entities of the tenant share it.
        usage.waiting.insert(address.clone());
        if usage.measuring.is_none() {
            usage.measuring = Some(RunningMeasurement { began: now, included: usage.committed });
            self.requests.push_back(tenant.to_owned());
        }
        Poll::Pending
    }

    /// Counts a change that waits for its commit.
    pub(super) fn reserve(&mut self, address: &EntityAddress, growth: i64) {
        if let Some(usage) = self.usage(address, growth) {
            usage.uncommitted += growth;
        }
    }

    /// Counts a reserved change as ended. Without a known commit, growth counts and shrinking does not.
    pub(super) fn settle(&mut self, address: &EntityAddress, growth: i64, fate: CommitFate) {
        if let Some(usage) = self.usage(address, growth) {
            usage.uncommitted -= growth;
            // The measurement in flight may see the same change.
            let is_exact = fate == CommitFate::Stored && usage.measuring.is_none();
            usage.committed += if is_exact { growth } else { growth.max(0) };
        }
    }

    /// Returns true if the end of a measurement runs the step of an entity.
    #[cfg(any(test, feature = "harness"))]
    pub(super) fn will_wake(&self, address: &EntityAddress) -> bool {
        let usage = self.tenants.get(address.tenant());
        usage.is_some_and(|usage| usage.measuring.is_some() && usage.waiting.contains(address))
    }

    /// Returns a tenant that has to be measured.
    pub(super) fn poll_request(&mut self) -> Option<String> {
        self.requests.pop_front()
    }

    /// Takes a measurement, and returns the entities that have waited for it.
    pub(super) fn set_measured(
        &mut self,
        now: Instant,
        tenant: &str,
        result: Result<TenantMeasurement, EntityStoreError>,
    ) -> BTreeSet<EntityAddress> {
        let usage = self.tenants.entry(tenant.to_owned()).or_default();
        let Some(RunningMeasurement { began, included }) = usage.measuring.take() else {
            debug_assert!(false, "the tenant {tenant:?} was measured without a request");
            return BTreeSet::new();
        };

        let took = if result.is_ok() { now - began } else { Duration::ZERO };
        let fresh_until = now + FRESH_MIN.max(took * FRESH_RATIO);
        usage.measured = Some(LastMeasurement { result, fresh_until });

        usage.committed -= included;
        std::mem::take(&mut usage.waiting)
    }

    /// Forgets old measurements.
    pub(super) fn prune(&mut self, now: Instant) {
        let ttl = if self.tenants.len() > TENANTS_MAX { Duration::ZERO } else { MEASUREMENT_TTL };
        self.tenants.retain(|_, usage| {
            usage.measured.take_if(|last| last.fresh_until + ttl <= now);
            usage.measured.is_some() || usage.measuring.is_some() || usage.uncommitted != 0
        });
    }

    /// Returns the usage that a change of an entity counts against, if there is one.
    fn usage(&mut self, address: &EntityAddress, growth: i64) -> Option<&mut TenantUsage> {
        let counts = growth != 0 && self.applies_to(address);
        counts.then(|| self.tenants.entry(address.tenant().to_owned()).or_default())
    }
}
