//! The differences between two configurations, divided by whether a running node can apply them.

use std::collections::BTreeSet;
use std::path::Path;

use crate::{Backend, Config, Device};

/// The name of a key, and whether its value differs.
type Comparison = (&'static str, bool);

/// Compares fields whose paths equal the names of their keys.
macro_rules! compare {
    ($old:ident, $new:ident: $($table:ident $(.$key:ident)+),+ $(,)?) => {
        vec![$((
            concat!(stringify!($table) $(, ".", stringify!($key))+),
            $old.$table$(.$key)+ != $new.$table$(.$key)+,
        )),+]
    };
}

impl Config {
    /// Returns the keys that differ in `new`, and that a running node can apply.
    pub fn reloadable_changes(&self, new: &Self) -> Vec<&'static str> {
        changed(reloadable(self, new))
    }

    /// Returns the keys that differ in `new`, and that take effect only at startup.
    pub fn restart_changes(&self, new: &Self) -> Vec<&'static str> {
        changed(fixed(self, new))
    }
}

fn changed(keys: Vec<Comparison>) -> Vec<&'static str> {
    keys.into_iter().filter_map(|(key, differs)| differs.then_some(key)).collect()
}

fn reloadable(old: &Config, new: &Config) -> Vec<Comparison> {
    let mut keys = compare!(old, new:
        node.labels, node.roles, repair.automatic, repair.grace, repair.bandwidth, placement.rebalance,
        placement.spread_size,

        security.master_key_file, security.master_key_command, log.level,
    );
    keys.push(("device", old.devices != new.devices));
    keys
}

fn fixed(old: &Config, new: &Config) -> Vec<Comparison> {
    let mut keys = compare!(old, new:
        node.name, node.data, reactors.cores, reactors.numa_node, reactors.pin, reactors.spin,
        memory.buffers, memory.map_cache, memory.dedup_index, scrub.rate, scrub.period,
        nvmeof.listen, nvmeof.discovery, nvmeof.rdma_listen,
        nvmeof.advertise, nvmeof.referrals, nvmeof.limits.max_connections,
        nvmeof.limits.max_connections_per_host, nvmeof.limits.max_controllers,
        nvmeof.limits.max_handshakes_per_address, nvmeof.limits.handshake_timeout,
        nvmeof.limits.io_queues, nvmeof.limits.queue_depth, nvmeof.limits.max_transfer, iscsi.listen,
        iscsi.advertise, iscsi.limits.max_connections, iscsi.limits.max_sessions,
        iscsi.limits.max_sessions_per_host, iscsi.limits.max_logins_per_address,
        iscsi.limits.login_timeout, iscsi.limits.queue_depth, api.listen, api.names, cluster.listen,
        api.certificate_file, api.key_file, cluster.certificate_lifetime,
        cluster.advertise, cluster.peers, cluster.encrypt_data, cluster.max_version, placement.follow_hosts,
        placement.follow_after, repair.device_timeout, log.format, vhost.directory, vhost.max_sockets,
        vhost.require_prealloc, targets.prefix,
    );
    keys.push(("space.warn_below", old.space.warn_below_percent != new.space.warn_below_percent));
    keys.push(("device.backend", passthrough_paths(old) != passthrough_paths(new)));
    keys
}

fn passthrough_paths(config: &Config) -> BTreeSet<&Path> {
    let allows_passthrough = |device: &&Device| matches!(device, Device::Path { backend: Backend::Auto, .. });
    config.devices.iter().filter(allows_passthrough).map(Device::path).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::keys::{DEVICE, PATHS, keys_of};

    #[test]
    fn every_key_is_classified_once() {
        let config = Config::default();
        let compared = [reloadable(&config, &config), fixed(&config, &config)].concat();
        for path in PATHS.iter().filter(|path| !path.starts_with(DEVICE)) {
            let count = compared.iter().filter(|(name, _)| name == path).count();
            assert_eq!(count, usize::from(keys_of(path).is_empty()), "{path}");
        }
    }
}
