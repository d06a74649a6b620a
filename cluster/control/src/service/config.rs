//! The settings of the control plane that can change while the node runs.

use std::time::Duration;

use ashlar_state::PlannerSettings;

/// The rules for automatic moves of replicas. By default, only an operator or a full node causes any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HealingConfig {
    /// How long a node may be down before other nodes take its replicas and its vote. With `None`, they never do.
    pub grace: Option<Duration>,
    /// Whether utilization and ownership are balanced.
    pub rebalance: bool,
    /// The data per copyset above which a group gets a further copyset, in bytes. With `None`, it never does for its size.
    pub spread_bytes: Option<u64>,
    /// The rebuild rate of one owner in bytes per second, for estimates. `None` is unlimited.
    pub bandwidth_bytes: Option<u64>,
}

impl HealingConfig {
    pub(super) fn planner_settings(self) -> PlannerSettings {
        let heal = self.grace.is_some();
        let grace_ms = self.grace.map_or(u64::MAX, millis);
        let spread_bytes = self.spread_bytes.unwrap_or(u64::MAX);
        PlannerSettings {
            heal,
            balance: self.rebalance,
            grace_ms,
            spread_bytes,
            ..PlannerSettings::default()
        }
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
