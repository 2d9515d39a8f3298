//! Direction of a deploy: the version to which shards move.
//!
//! The target is the version of the host that has started last, unless that start is a restart in the deploy of another
//! version. After a restart, the host's version has no more hosts than it once had, and the other version has lost none.
//!
//! The target does not depend on the assignments, so no move of a shard changes it.

use crate::placement::table::{HostEntry, KindTable};

/// Returns the version that is being started; `None` if all hosts leave.
pub(super) fn target_version(table: &KindTable) -> Option<&str> {
    let staying = table.staying().map(|(_, host)| host);
    let order = |host: &&HostEntry| (host.offer.start, host.joined);
    let last = staying.clone().max_by_key(order)?;
    let rival = staying.filter(|host| host.offer.version != last.offer.version).max_by_key(order);

    // The deploy of the rival continues if the last version has not grown since the rival's start, and the rival has not shrunk.
    let continues = |rival: &&HostEntry| {
        let [own, other] = [last, *rival].map(|host| host.offer.start);
        let (_, grown_at) = own.peak;
        let hosts = table.staying().filter(|(_, host)| host.offer.version == rival.offer.version);
        grown_at < other.revision && hosts.count() >= other.hosts
    };
    Some(&rival.filter(continues).unwrap_or(last).offer.version)
}
