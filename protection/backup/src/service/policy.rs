//! The policy that a backup records, and the group that a restore makes of it.

use ashlar_state::{
    ApiErrorKind, Backing, DedupRole, Group, Labels, Name, NewVolume, ProjectName, QosLimits, RestoreOptions,
    STRIPED_BYTES_MIN, State, VolumeId, VolumeName,
};
use uuid::Uuid;

use crate::format::{Layout, Manifest, Volume};
use crate::{Error, Result};

pub(super) fn layout_of(group: &Group) -> Layout {
    let policy = group.policy;
    Layout {
        replicas: policy.erasure_code.is_none().then_some(policy.replicas),
        erasure_code: policy.erasure_code,
        min_replicas: (!policy.avoids_single_copy).then_some(policy.min_replicas),
        failure_domain: group.failure_domain.clone(),
        class: group.class,
        node_selector: group.node_selector.clone(),
        lanes: policy.lanes,
        dedup: group.dedup.as_ref().map(|role| role.domain().clone()),
    }
}

/// Returns true if the group `to`, restored from `original`, would be in the same project as `domain`, or both in none.
fn is_same_project(state: &State, domain: &Name, original: &Name, to: &Name) -> bool {
    let prefix = |name: &Name| ProjectName::of(name.as_str());
    let is_free = |name: &Name| state.tenancy().project_of(name.as_str()).is_none();
    // A new prefix counts as a project, because a cluster that replaces a lost one may not have its projects yet.
    prefix(domain) == prefix(to) || (prefix(original) == prefix(to) && is_free(domain) && is_free(to))
}

/// The settings of a restored group: those of the backup, unless the options say otherwise.
pub(crate) struct Blueprint {
    /// The request for the first volume, apart from the volume's own settings.
    group: NewVolume,
    thick: Option<bool>,
    has_limits: bool,
    /// Notes on the settings that were dropped although no option asked for that.
    pub remarks: Vec<String>,
}

impl Blueprint {
    pub fn new(state: &State, manifest: &Manifest, to: &Name, options: &RestoreOptions) -> Result<Self> {
        let encrypt = options.encrypt.unwrap_or(manifest.encrypted);
        if manifest.encrypted && encrypt && state.master_keys().current().is_none() {
            let cause = "the original group was encrypted, but this cluster has no master key; \
                         configure one, or restore with --no-encrypt";
            return Err(Error::Refused(ApiErrorKind::Conflict, cause.into()));
        }
        let layout = manifest.layout.as_ref();
        let mut remarks = Vec::new();
        if layout.is_none() {
            remarks.push(
                "the backup does not record its replicas, so the defaults of a new group apply".to_owned(),
            );
        }
        let original = layout.map_or((None, None), |it| (it.replicas, it.erasure_code));
        let (replicas, erasure_code) = match (options.replicas, options.erasure_code) {
            (None, None) => original,
            requested => requested,
        };
        let failure_domain = options.failure_domain.clone().or(layout.map(|it| it.failure_domain.clone()));
        // A minimum that suited another redundancy could stop all writes at the first failure.
        let unchanged = layout.filter(|it| {
            (replicas, erasure_code) == original && failure_domain.as_ref() == Some(&it.failure_domain)
        });
        // The lane count otherwise follows from the first volume, and every volume needs a stripe in each lane.
        let may_stripe = manifest.volumes.iter().all(|it| it.size_bytes >= STRIPED_BYTES_MIN);

        let mut dedup = layout.and_then(|it| it.dedup.clone()).filter(|_| !options.no_dedup);
        // A domain reveals which blocks its other groups have, and is either wholly encrypted or not at all.
        let is_own = |domain: &Name| is_same_project(state, domain, &manifest.group, to);
        if let Some(domain) = dedup.take_if(|it| !is_own(it) || encrypt != manifest.encrypted) {
            let other = if is_own(&domain) { "encryption" } else { "project" };
            remarks.push(format!(
                "the group is in no dedup domain, because the original one has another {other}"
            ));
        }

        let mut labels = if options.no_labels { Labels::default() } else { manifest.labels.clone() }.to_map();
        // Drivers recognize their groups by such labels, and must not take a copy for the original.
        if *to != manifest.group
            || state.catalog().group_by_id(manifest.summary.origin.group).is_some_and(|(name, _)| name != to)
        {
            let count = labels.len();
            labels.retain(|key, _| !key.contains('/'));
            if labels.len() < count {
                remarks.push("as a copy, the group lacks the labels with a / in their key".to_owned());
            }
        }
        labels.extend(options.labels.to_map());

        let name = VolumeName::parse(to.as_str()).map_err(|error| Error::invalid(error.to_string()))?;
        let group = NewVolume {
            compression: Some(options.compression.unwrap_or(manifest.compression)),
            replicas,
            erasure_code,
            min_replicas: options.min_replicas.or(unchanged.and_then(|it| it.min_replicas)),
            failure_domain,
            class: options.class.or(layout.map(|it| it.class)),
            node_selector: options
                .node_selector
                .clone()
                .or_else(|| layout.filter(|_| !options.any_node)?.node_selector.clone()),
            lanes: layout.map(|it| it.lanes).or((!may_stripe).then_some(1)),
            dedup: dedup.map(DedupRole::Participant),
            encrypt,
            labels: labels.try_into().map_err(|error| Error::invalid(format!("{error}")))?,
            ..NewVolume::thin(VolumeId(Uuid::nil()), name)
        };
        Ok(Self { group, thick: options.thick, has_limits: !options.no_limits, remarks })
    }

    /// Returns the request that creates `volume`, and with the first one its group.
    pub fn volume(&self, volume: &Volume, is_first: bool) -> NewVolume {
        let id = VolumeId(Uuid::new_v4());
        let name = volume.name.clone();
        let base = if is_first { self.group.clone() } else { NewVolume::thin(id, name.clone()) };
        NewVolume {
            id,
            name,
            backing: Backing::Log { thick: self.thick.unwrap_or(volume.thick) },
            size_bytes: Some(volume.size_bytes),
            block_size_bytes: Some(volume.block_size_bytes),
            limits: if self.has_limits { volume.limits } else { QosLimits::default() },
            encrypt: self.group.encrypt,
            ..base
        }
    }

    /// Adds to the refusal of `new` what it asked for, and the options that change that.
    pub fn explain(new: &NewVolume, error: Error) -> Error {
        let mut settings = Vec::new();
        settings.extend(new.replicas.map(|count| format!("a replica count of {count} (--replicas)")));
        settings.extend(new.erasure_code.map(|code| format!("the erasure code {code} (--ec or --replicas)")));
        settings.extend(
            new.min_replicas.filter(|it| *it > 1).map(|it| format!("a minimum of {it} (--min-replicas)")),
        );
        settings.extend(
            new.failure_domain.as_ref().map(|it| format!("the failure domain {it} (--failure-domain)")),
        );
        settings.extend(new.class.map(|class| format!("the device class {class} (--class)")));
        settings.extend(
            new.node_selector
                .as_ref()
                .map(|it| format!("the node selector {it} (--node-selector or --any-node)")),
        );
        settings
            .extend(new.dedup.as_ref().map(|it| format!("the dedup domain {} (--no-dedup)", it.domain())));
        settings.extend(
            (new.backing == Backing::Log { thick: true }).then(|| "thick volumes (--thin)".to_owned()),
        );
        let explained = |cause: String| {
            format!(
                "{cause}. A restore keeps the policy unless an option changes it, here {}",
                settings.join(", ")
            )
        };
        match error {
            _ if settings.is_empty() => error,
            // No policy avoids a quota or another limit.
            Error::Refused(ApiErrorKind::Limit, _) | Error::Corrupt(_) => error,
            Error::Refused(kind, cause) => Error::Refused(kind, explained(cause)),
            Error::Unavailable(cause) => Error::Unavailable(explained(cause)),
        }
    }
}
