//! Which volumes a driver may touch.

use ashlar_api::VolumeView;
use ashlar_client::Client;

use super::Cluster;
use super::provision::incomplete_name;
use crate::error::unless;
use crate::{Error, ErrorKind, Result, VolumeOptions};

/// The label of a group that names the driver to which its volumes belong.
pub const OWNER_LABEL: &str = "ashlar.io/owner";

/// A driver's share of a cluster.
///
/// It consists of the groups whose [`OWNER_LABEL`] names the driver. A group without that label belongs to it if its
/// name has the driver's prefix, unless that is empty.
#[derive(Clone, Debug)]
pub struct Owner {
    cluster: Cluster,
    label: String,
    prefix: String,
}

impl Owner {
    /// Creates the share of a `driver`. Its label is `DRIVER` with its default prefix, and otherwise `DRIVER:PREFIX`.
    pub fn new(cluster: Cluster, driver: &str, prefix: &str, default_prefix: &str) -> Self {
        let label = if prefix == default_prefix { driver.to_owned() } else { format!("{driver}:{prefix}") };
        Self { cluster, label, prefix: prefix.to_owned() }
    }

    /// Returns the value of [`OWNER_LABEL`] for the remains of a deleted volume, which selectors of the driver's
    /// volumes must not match.
    pub fn deleted_label(&self) -> String {
        format!("{}/deleted", self.label)
    }

    /// Returns true if the driver has created `volume`, or was given it.
    pub fn owns(&self, volume: &VolumeView) -> Result<bool> {
        Ok(match volume.labels.get(OWNER_LABEL) {
            Some(label) => *label == self.label || *label == self.deleted_label(),
            None => !self.prefix.is_empty() && volume.group.starts_with(&self.cluster.qualify(&self.prefix)?),
        })
    }

    /// Fails with [`ErrorKind::Conflict`] unless the driver owns `volume`.
    pub fn check(&self, volume: &VolumeView) -> Result<()> {
        if self.owns(volume)? { Ok(()) } else { Err(self.foreign(ErrorKind::Conflict, volume)) }
    }

    /// Returns the driver's volumes.
    pub fn volumes(&self) -> Result<Vec<VolumeView>> {
        let mut owned = Vec::new();
        for volume in self.cluster.call(Client::volumes)?.volumes {
            if self.owns(&volume)? {
                owned.push(volume);
            }
        }
        Ok(owned)
    }

    /// Fails with [`ErrorKind::Exists`] if another owner has the volume `name`, is creating it, or has the group that it would join.
    pub fn check_name(&self, name: &str) -> Result<()> {
        let names = match name.split_once('/') {
            Some((group, _)) => {
                let group = unless(ErrorKind::NotFound, self.cluster.call(|client| client.group(group)))?;
                // All volumes of a group have the same owner.
                group.into_iter().flat_map(|it| it.volumes).take(1).collect()
            }
            None => vec![name.to_owned(), incomplete_name(name)],
        };
        for name in names {
            if let Some(volume) = self.cluster.volume(&name)?
                && !self.owns(&volume)?
            {
                return Err(self.foreign(ErrorKind::Exists, &volume));
            }
        }
        Ok(())
    }

    /// Returns `options` with the label that makes a new volume the driver's.
    pub fn mark(&self, mut options: VolumeOptions) -> VolumeOptions {
        options.labels.insert(OWNER_LABEL.to_owned(), self.label.clone());
        options
    }

    fn foreign(&self, kind: ErrorKind, volume: &VolumeView) -> Error {
        let command = format!("ashlar group label {} {OWNER_LABEL}={}", volume.group, self.label);
        Error::new(kind, format!("use volume {}", volume.name), "it does not belong to this driver")
            .impact("it is unchanged")
            .hint(format!("to let the driver use and delete it, run `{command}`"))
    }
}
