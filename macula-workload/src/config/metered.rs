//! Defaults of a node on a metered link.

use macula_core::settings::{DAY, MINUTE, secs};

use super::sections::Config;

/// Replaces the defaults of the keys that are not set, if `node.metered` is.
pub(super) fn apply_metered(config: &mut Config) {
    if !config.runtime.metered {
        return;
    }
    let Config { membership, transport, pool, dht, sources, .. } = config;
    let idle_timeout = if sources.get("transport.idle_timeout").is_some() {
        transport.idle_timeout
    } else {
        MINUTE
    };

    // Each of the six neighbours is heard within 24 s, and many NATs forget a silent flow after 30 s.
    let defaults = [
        ("membership.probe_interval", &mut membership.probe_interval, secs(4)),
        ("membership.sync_interval", &mut membership.sync_interval, MINUTE * 10),
        ("membership.reconnect_interval", &mut membership.reconnect_interval, MINUTE * 2),
        ("transport.keep_alive", &mut transport.keep_alive, secs(25).min(idle_timeout / 2)),
        ("transport.idle_timeout", &mut transport.idle_timeout, MINUTE),
        ("pool.lifetime", &mut pool.lifetime, DAY),
        ("dht.provider_ttl_max", &mut dht.limits.provider_ttl_max, DAY),
    ];
    for (key, value, default) in defaults {
        if sources.get(key).is_none() {
            *value = default;
        }
    }
}

#[cfg(test)]
mod tests {
    use macula_core::settings::secs;

    use super::Config;

    #[test]
    fn metered_changes_only_keys_that_are_not_set() {
        let sets = ["node.metered=true", "transport.keep_alive=3s"].map(str::to_owned);
        let config = Config::load(None, [], &sets).unwrap();
        assert_eq!(config.membership.probe_interval, secs(4));
        assert_eq!(config.transport.keep_alive, secs(3));
        let sets = ["node.metered=true", "transport.idle_timeout=10s"].map(str::to_owned);
        assert_eq!(Config::load(None, [], &sets).unwrap().transport.keep_alive, secs(5));
    }
}
