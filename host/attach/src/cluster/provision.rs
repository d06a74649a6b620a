//! Creation, expansion and deletion of volumes.
//!
//! A volume that takes several steps to create is named `NAME/incomplete` until a rename commits it.

use ashlar_api::{
    Backing, CloneVolumeRequest, CreateVolumeRequest, GroupView, QosLimits, UpdateVolumeRequest, VolumeView,
};
use ashlar_client::Client;
use ashlar_config::Bytes;
use ashlar_state::{Name, SnapshotVolumeName, VOLUME_BYTES_MAX};

use super::{Cluster, find_volume, publish};
use crate::error::unless;
use crate::{Error, ErrorKind, Result, Takeover, VolumeOptions};

const DEFAULT_SIZE_BYTES: u64 = 1 << 30;

/// A step that completes a new volume.
type Prepare<'a> = &'a dyn Fn(&VolumeView) -> Result<()>;

impl Cluster {
    /// Creates a volume in a group of its own, or returns the existing one. `preferred_node` gets the first
    /// replica if it can.
    ///
    /// Fails with [`ErrorKind::Exists`] if the existing volume is smaller, or has another policy or source.
    pub fn create(
        &self,
        name: &str,
        options: &VolumeOptions,
        preferred_node: Option<&str>,
    ) -> Result<VolumeView> {
        self.on_one_node(|client| Creation { client, name, options, preferred_node }.run(None))
    }

    /// Creates a volume as [`Self::create`] does, but gives it its name only after `prepare` has succeeded.
    pub fn create_prepared(
        &self,
        name: &str,
        options: &VolumeOptions,
        preferred_node: Option<&str>,
        prepare: Prepare<'_>,
    ) -> Result<VolumeView> {
        self.on_one_node(|client| Creation { client, name, options, preferred_node }.run(Some(prepare)))
    }

    /// Grows a volume to at least `size_bytes`.
    pub fn expand(&self, name: &str, size_bytes: u64) -> Result<VolumeView> {
        check_size(name, size_bytes)?;
        self.on_one_node(|client| expand(client, client.volume(name)?, size_bytes))
    }

    /// Deletes a volume if it exists, or else the remains of its interrupted creation.
    ///
    /// Fails with [`ErrorKind::InUse`] if it has snapshots, or a user that `takeover` does not displace.
    pub fn delete(&self, name: &str, takeover: Takeover) -> Result<()> {
        for name in [&incomplete_name(name), name] {
            self.volume(name)?.map_or(Ok(()), |volume| self.delete_exactly(&volume, takeover))?;
        }
        Ok(())
    }

    /// Deletes `volume`, but not another one that has taken its name while this call waited or failed over.
    pub fn delete_exactly(&self, volume: &VolumeView, takeover: Takeover) -> Result<()> {
        self.on_one_node(|client| {
            publish::vacate(client, volume, takeover)?;
            if find_volume(client, &volume.name)?.is_some_and(|found| found.id == volume.id) {
                unless(ErrorKind::NotFound, client.delete_volume(&volume.name))?;
            }
            Ok(())
        })
    }

    /// Deletes the remains of an interrupted creation, but never a complete volume.
    pub fn discard_incomplete(&self, name: &str) -> Result<()> {
        unless(ErrorKind::NotFound, self.call(|client| client.delete_volume(&incomplete_name(name))))
            .map(drop)
    }

    /// Removes all publications of a volume. Fails with [`ErrorKind::InUse`] if `takeover` does not displace one.
    pub fn vacate(&self, volume: &VolumeView, takeover: Takeover) -> Result<()> {
        self.on_one_node(|client| publish::vacate(client, volume, takeover))
    }
}

fn incomplete_name(name: &str) -> String {
    format!("{name}/incomplete")
}

fn check_size(name: &str, size_bytes: u64) -> Result<()> {
    if (1..=VOLUME_BYTES_MAX).contains(&size_bytes) {
        return Ok(());
    }
    let cause = format!("the size must be from 1 byte to {}", Bytes::new(VOLUME_BYTES_MAX));
    Err(Error::new(ErrorKind::OutOfRange, format!("give volume {name} {size_bytes} bytes"), cause))
}

fn expand(client: &Client, volume: VolumeView, size_bytes: u64) -> Result<VolumeView> {
    if volume.size_bytes >= size_bytes {
        return Ok(volume);
    }
    let request = UpdateVolumeRequest { size_bytes: Some(size_bytes), ..Default::default() };
    Ok(client.update_volume(&volume.name, &request)?)
}

/// One attempt to create a volume.
struct Creation<'a> {
    client: &'a Client,
    name: &'a str,
    options: &'a VolumeOptions,
    preferred_node: Option<&'a str>,
}

impl Creation<'_> {
    fn error(&self, kind: ErrorKind, cause: impl std::fmt::Display) -> Error {
        Error::new(kind, format!("create volume {}", self.name), cause)
    }

    fn run(&self, prepare: Option<Prepare<'_>>) -> Result<VolumeView> {
        let (client, incomplete) = (self.client, incomplete_name(self.name));
        Name::parse(self.name).map_err(|error| self.error(ErrorKind::Invalid, error))?;
        self.options.size_bytes.map_or(Ok(()), |size_bytes| check_size(self.name, size_bytes))?;
        let members =
            unless(ErrorKind::NotFound, client.group(self.name))?.map_or(Vec::new(), |it| it.volumes);
        if !members.iter().any(|member| member == self.name) {
            if members.iter().any(|member| *member != incomplete) {
                return Err(self.error(ErrorKind::Exists, "a group of that name has other volumes"));
            }
            self.check_source()?;
            if prepare.is_none() && self.options.snapshot.is_none() && members.is_empty() {
                self.allocate(self.name)?;
            } else if let Err(error) = self.complete(&incomplete, prepare) {
                // A retry resumes after an outage. The volume is attached while another host prepares it.
                if error.kind() != ErrorKind::Unavailable {
                    let _ = client.delete_volume(&incomplete);
                }
                // A concurrent call may have completed it.
                find_volume(client, self.name)?.ok_or(error)?;
            }
        }
        self.check_matches(client.volume(self.name)?, self.options.size_bytes)
    }

    fn complete(&self, incomplete: &str, prepare: Option<Prepare<'_>>) -> Result<()> {
        self.allocate(incomplete)?;
        let volume = self.check_matches(self.client.volume(incomplete)?, None)?;
        if volume.origin.is_some() != self.options.snapshot.is_some() {
            return Err(self
                .error(ErrorKind::Exists, "an interrupted request had another source")
                .hint("retry"));
        }
        let volume = expand(self.client, volume, self.options.size_bytes.unwrap_or(0))?;
        prepare.map_or(Ok(()), |prepare| prepare(&volume))?;
        let rename = UpdateVolumeRequest { name: Some(self.name.to_owned()), ..Default::default() };
        self.client.update_volume(incomplete, &rename)?;
        Ok(())
    }

    /// Checks that the snapshot, if there is one, exists and fits into the requested size.
    fn check_source(&self) -> Result<()> {
        let Some(source) = &self.options.snapshot else { return Ok(()) };
        let source =
            SnapshotVolumeName::parse(source).map_err(|error| self.error(ErrorKind::Invalid, error))?;
        let mut volumes = self.client.snapshot(&source.snapshot.to_string())?.volumes;
        if let Some(wanted) = &source.volume {
            volumes.retain(|it| it.volume.rsplit('/').next() == Some(wanted.as_str()));
        }
        match (&volumes[..], self.options.size_bytes) {
            ([volume], Some(size)) if ashlar_state::round_up_to_block(size, None) < volume.size_bytes => {
                let cause =
                    format!("{source} has {}, more than the requested size", Bytes::new(volume.size_bytes));
                Err(self.error(ErrorKind::OutOfRange, cause))
            }
            _ => Ok(()),
        }
    }

    /// Creates or clones the volume under `name`, unless that exists.
    fn allocate(&self, name: &str) -> Result<()> {
        let VolumeOptions {
            size_bytes,
            replicas,
            erasure_code,
            compression,
            dedup,
            encrypt,
            failure_domain,
            snapshot,
            ..
        } = self.options.clone();
        let (name, preferred_node) = (name.to_owned(), self.preferred_node.map(str::to_owned));
        let created = match snapshot {
            Some(from) => self.client.create_clone(&CloneVolumeRequest {
                read_only: false,
                from,
                name,
                replicas,
                erasure_code,
                compression,
                dedup,
                encrypt,
                failure_domain,
                labels: std::collections::BTreeMap::new(),
                node: None,
                preferred_node,
            }),
            None => self.client.create_volume(&CreateVolumeRequest {
                name,
                backing: Backing::Log { thick: false },
                size_bytes: size_bytes.or(Some(DEFAULT_SIZE_BYTES)),
                block_size_bytes: None,
                read_only: false,
                compression,
                replicas,
                erasure_code,
                min_replicas: None,
                failure_domain,
                lanes: None,
                dedup,
                encrypt,
                limits: QosLimits::default(),
                force: false,
                labels: std::collections::BTreeMap::new(),
                node: None,
                preferred_node,
            }),
        };
        unless(ErrorKind::Exists, created).map(drop)
    }

    fn check_matches(&self, volume: VolumeView, min_bytes: Option<u64>) -> Result<VolumeView> {
        fn differs<T: PartialEq>(wanted: &Option<T>, actual: Option<T>) -> bool {
            wanted.is_some() && *wanted != actual
        }
        let options = self.options;
        let GroupView { replicas, erasure_code, compression, dedup, failure_domain, .. } =
            self.client.group(&volume.group)?;
        let source = options.snapshot.as_deref().and_then(|source| source.split('/').next());
        let origin = volume.origin.as_deref().map(|origin| origin.trim_end_matches(" (deleted)"));
        let differences = [
            ("backing store", !volume.backing.is_log()),
            ("size", min_bytes.is_some_and(|min_bytes| volume.size_bytes < min_bytes)),
            ("replica count", differs(&options.replicas, erasure_code.is_none().then_some(replicas))),
            ("erasure code", differs(&options.erasure_code, erasure_code)),
            ("compression", differs(&options.compression, Some(compression))),
            ("dedup domain", differs(&options.dedup, dedup)),
            ("encryption setting", options.encrypt && !volume.encrypted),
            ("failure domain", differs(&options.failure_domain, Some(failure_domain))),
            ("source", differs(&source, origin)),
        ];
        match differences.iter().find(|(_, differs)| *differs) {
            Some((property, _)) => Err(self
                .error(ErrorKind::Exists, format!("it already exists with another {property}"))
                .hint("choose another name")),
            None => Ok(volume),
        }
    }
}
