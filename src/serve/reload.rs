//! Applies a changed configuration file to the running node.

use std::fmt::Display;

use ashlar_config::{Config, LoadError};
use ashlar_daemon::NodeHandle;
use ashlar_daemon::master_keys::KeyReader;
use ashlar_state::{Action, ApiError, NodeChange};
use futures_lite::future::block_on;

use super::log::LevelHandle;
use super::{Options, control_config, failed, node_name};

/// Tracks the configuration that is in effect.
pub(super) struct Reloader<'a> {
    /// The configuration at startup, which is in effect for the keys that need a restart.
    started: &'a Config,
    /// The last accepted configuration, which is in effect for the other keys.
    current: Config,
    options: &'a Options,
    node: &'a NodeHandle,
    key_reader: KeyReader,
    level: LevelHandle,
}

impl<'a> Reloader<'a> {
    pub fn new(
        started: &'a Config,
        options: &'a Options,
        node: &'a NodeHandle,
        key_reader: KeyReader,
        level: LevelHandle,
    ) -> Self {
        Self { started, current: started.clone(), options, node, key_reader, level }
    }

    /// Reloads the file and logs the result. Returns a status line for the service manager.
    pub fn reload(&mut self) -> String {
        let Some(file) = &self.options.config_file else {
            return failure(["the node was started without --config"]);
        };
        let mut config = match Config::load(file) {
            Ok(config) => config,
            Err(LoadError::Unreadable(_, cause)) => return failure([format!("{}: {cause}", file.display())]),
            Err(LoadError::Invalid(error)) => {
                let causes = error.diagnostics.iter();
                return failure(
                    causes.map(|it| format!("{}:{}:{}: {}", error.file, it.line, it.column, it.message)),
                );
            }
        };
        if let Some(data) = &self.options.data {
            config.node.data.clone_from(data);
        }
        if let Err(ApiError { request, cause, impact, .. }) = self.apply(&config) {
            let separator = if impact.is_empty() { "" } else { "; " };
            return failure([format!("cannot {request}: {cause}{separator}{impact}")]);
        }
        let applied = self.current.reloadable_changes(&config).join(", ");
        tracing::info!(applied, "configuration reloaded");
        self.current = config;
        let keys = self.started.restart_changes(&self.current).join(", ");
        if keys.is_empty() {
            return "serving".to_owned();
        }
        tracing::warn!(keys, "restart the node to apply these changed keys");
        format!("serving; restart to apply {keys}")
    }

    /// Applies the reloadable keys. The steps that can fail come first, so that a failure applies none of the rest.
    fn apply(&mut self, config: &Config) -> Result<(), ApiError> {
        let control = &self.node.control;
        let wanted = control_config(config, &node_name(config)?, config.api.listen)?;
        // Unchanged values need no quorum, and must not undo `ashlar node set`.
        let before = &self.current.node;
        let labels =
            wanted.labels.into_iter().filter(|(key, value)| before.labels.get(key.as_str()) != Some(value));
        let change = NodeChange {
            roles: wanted.roles.filter(|_| before.roles != config.node.roles),
            labels: labels.map(|(key, value)| (key, Some(value))).collect(),
            ..NodeChange::default()
        };
        if change != NodeChange::default() {
            block_on(control.submit(Action::UpdateNode { node: control.state().local_node(), change }))?;
        }
        self.key_reader
            .configure(&config.security)
            .map_err(|error| failed("start the master key thread", &error))?;
        control.set_healing_config(wanted.healing);
        self.level.set(config.log.level);
        self.node.reload(config.clone());
        Ok(())
    }
}

/// Logs why a reload failed, and returns the status line.
fn failure(causes: impl IntoIterator<Item = impl Display>) -> String {
    for cause in causes {
        tracing::error!("cannot reload the configuration, so the previous one remains in effect: {cause}");
    }
    "serving; the last reload failed".to_owned()
}
