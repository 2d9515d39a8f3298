//! Code that exists only for voters of release 0.1.0.

use std::collections::BTreeMap;

use macula_platform::kv::command::LeaseId;
use macula_platform::kv::{Error, Kv};

/// Returns the keys of each lease that has some. A leader of release 0.1.0 cannot list its leases.
pub(super) async fn keys_by_lease(kv: &Kv) -> Result<BTreeMap<LeaseId, Vec<String>>, Error> {
    let mut pages = kv.prefix("");
    let mut leases = BTreeMap::<LeaseId, Vec<String>>::new();
    while let Some(page) = pages.next().await? {
        for (key, item) in page.items {
            if let Some(lease) = item.lease {
                leases.entry(lease).or_default().push(String::from_utf8_lossy(&key).into_owned());
            }
        }
    }
    Ok(leases)
}
