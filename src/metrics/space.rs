//! Space and health metrics of devices, groups and volumes, computed from the same views as the API responses.

use std::collections::BTreeMap;
use std::fmt::Error;
use std::sync::{Arc, Mutex};

use ashlar_api::{DeviceState, DeviceView, GroupView, Health, VolumeView};
use ashlar_control::service::{
    Live, available_classes, device_view, group_view, last_known_usable_bytes, volume_view,
};
use ashlar_state::{DeviceClass, NodeLoad, State};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Unit;

use super::Sample;

/// The API views that contain space figures.
#[derive(Debug, Default)]
pub(super) struct Space {
    is_low: bool,
    node: NodeSpace,
    devices: Vec<DeviceView>,
    /// Each group with its id.
    groups: Vec<(String, GroupView)>,
    volumes: Vec<VolumeView>,
}

/// The figures of this node as a whole, in bytes.
#[derive(Debug, Default)]
struct NodeSpace {
    /// By the class of the node's devices.
    loads: BTreeMap<DeviceClass, NodeLoad>,
    usable_free: u64,
    /// The usable free space of the cluster, by class.
    class_free: Vec<(DeviceClass, u64)>,
    rebuilt: u64,
    rebuild_remaining: u64,
    loss_shortfall: u64,
}

impl NodeSpace {
    fn of(state: &State, live: &Live) -> Self {
        let placer = state.placer();
        let rebuilds = live.storage.rebuilds.values();
        let free = |class| last_known_usable_bytes(state, live, class).unwrap_or(0);
        Self {
            loads: state.local_devices().map(|it| (it.class, placer.class_load(it.node, it.class))).collect(),
            usable_free: free(placer.default_class()),
            class_free: available_classes(state).map(|class| (class, free(class))).collect(),
            rebuilt: live.storage.rebuilt_bytes,
            rebuild_remaining: rebuilds.map(|it| it.total_bytes.saturating_sub(it.done_bytes)).sum(),
            loss_shortfall: state.loss_shortfall().map_or(0, |(.., bytes)| bytes),
        }
    }

    fn encode(&self, encoder: &mut DescriptorEncoder<'_>) -> Result<(), Error> {
        let of_loads = |bytes: fn(&NodeLoad) -> u64| {
            self.loads.iter().map(|(class, load)| (*class, bytes(load))).collect()
        };
        let by_class: [(_, _, Vec<_>); 3] = [
            (
                "ashlar_node_usable",
                "Live data that the node's devices of the class can hold",
                of_loads(|it| it.capacity_bytes),
            ),
            (
                "ashlar_node_data",
                "Approximate live data that is assigned to the node's devices of the class",
                of_loads(|it| it.bytes.saturating_add(it.draining_bytes)),
            ),
            (
                "ashlar_class_usable_free",
                "Data that hosts can still write to new volumes of the class with the default replica count",
                self.class_free.clone(),
            ),
        ];
        for (name, help, values) in by_class {
            let kind = ConstGauge::new(0_u64).metric_type();
            let mut metrics = encoder.encode_descriptor(name, help, Some(&Unit::Bytes), kind)?;
            for (class, bytes) in values {
                ConstGauge::new(bytes).encode(metrics.encode_family(&[("class", class.as_str())])?)?;
            }
        }
        let gauges = [
            (
                "ashlar_cluster_usable_free",
                "Data that hosts can still write to new volumes with the default policy",
                self.usable_free,
            ),
            (
                "ashlar_rebuild_remaining",
                "Data left to copy for the groups of this node",
                self.rebuild_remaining,
            ),
            (
                "ashlar_loss_shortfall",
                "Space that the cluster lacks to absorb the loss of its largest node",
                self.loss_shortfall,
            ),
        ];
        for (name, help, bytes) in gauges {
            let gauge = ConstGauge::new(bytes);
            gauge.encode(encoder.encode_descriptor(
                name,
                help,
                Some(&Unit::Bytes),
                gauge.metric_type(),
            )?)?;
        }
        let rebuilt = ConstCounter::new(self.rebuilt);
        let help = "Data that this node has copied to rebuild or move replicas";
        rebuilt.encode(encoder.encode_descriptor(
            "ashlar_rebuilt",
            help,
            Some(&Unit::Bytes),
            rebuilt.metric_type(),
        )?)
    }
}

impl Space {
    pub fn of(state: &State, live: &Live) -> Self {
        let groups = state
            .local_groups()
            .map(|(name, group)| (format!("{:016x}", group.id.0), group_view(state, live, name, group)));
        Self {
            is_low: live.storage.pools.values().any(|pool| pool.is_low),
            node: NodeSpace::of(state, live),
            devices: state.local_devices().map(|device| device_view(state, live, device)).collect(),
            groups: groups.collect(),
            volumes: state
                .local_volumes()
                .filter(|it| state.catalog().is_listed(it))
                .map(|volume| volume_view(state, live, volume))
                .collect(),
        }
    }
}

/// Encodes the space figures of the current sample.
#[derive(Debug)]
pub(super) struct SpaceMetrics(pub Arc<Mutex<Sample>>);

/// Name, help and value of a gauge; `None` where it is not known.
type Row<V> = (&'static str, &'static str, fn(&V) -> Option<u64>);

const DEVICES: [Row<DeviceView>; 4] = [
    ("ashlar_device_size", "Size of the device", |device| Some(device.size_bytes)),
    (
        "ashlar_device_used",
        "Used space on the device, including space that compaction can reclaim",
        |device| device.space.used_bytes,
    ),
    ("ashlar_device_reserved", "Space on the device reserved for checkpoints and compaction", |device| {
        device.space.reserved_bytes
    }),
    ("ashlar_device_free", "Space on the device available for host writes", |device| device.space.free_bytes),
];

const GROUPS: [Row<GroupView>; 10] = [
    ("ashlar_group_logical", "Mapped data in the group's volumes, before compression", |group| {
        group.space.logical_bytes
    }),
    ("ashlar_group_stored", "Data exclusive to one of the group's volumes, after compression", |group| {
        group.space.stored_bytes
    }),
    ("ashlar_group_shared", "Other live data of the group: shared blocks, snapshots and maps", |group| {
        group.space.shared_bytes
    }),
    ("ashlar_group_compression_saved", "Space saved by compression in the group's volumes", |group| {
        group.space.compression_saved_bytes
    }),
    ("ashlar_group_deduplicated", "Mapped data of the group that is in its domain's block store", |group| {
        group.space.deduplicated_bytes
    }),
    ("ashlar_group_clone_saved", "Space saved by clones and offloaded copies within the group", |group| {
        group.space.clone_saved_bytes
    }),
    (
        "ashlar_group_overhead",
        "One copy of the group's snapshots, metadata, garbage and unfilled slots",
        |group| group.space.overhead_bytes,
    ),
    ("ashlar_group_redundancy", "Device space of the group's further replicas and parity", |group| {
        group.space.redundancy_bytes
    }),
    ("ashlar_group_physical", "Device space used by the group, including reclaimable space", |group| {
        group.space.physical_bytes
    }),
    ("ashlar_group_reserved", "Unused space reservation of the group's thick volumes", |group| {
        group.space.reserved_bytes
    }),
];

const VOLUMES: [Row<VolumeView>; 8] = [
    ("ashlar_volume_size", "Provisioned size of the volume", |volume| Some(volume.size_bytes)),
    ("ashlar_volume_logical", "Mapped data in the volume, before compression", |volume| {
        volume.space.logical_bytes
    }),
    ("ashlar_volume_stored", "Data exclusive to the volume, after compression", |volume| {
        volume.space.stored_bytes
    }),
    (
        "ashlar_volume_shared",
        "Data that the volume shares with snapshots, clones or offloaded copies",
        |volume| volume.space.shared_bytes,
    ),
    ("ashlar_volume_compression_saved", "Space saved by compression in the volume", |volume| {
        volume.space.compression_saved_bytes
    }),
    (
        "ashlar_volume_deduplicated",
        "Mapped data of the volume that is in its domain's block store",
        |volume| volume.space.deduplicated_bytes,
    ),
    ("ashlar_volume_physical", "Data exclusive to the volume, summed over all replicas", |volume| {
        volume.space.physical_bytes
    }),
    ("ashlar_volume_reserved", "Space reserved for a thick volume beyond its exclusive data", |volume| {
        volume.space.reserved_bytes
    }),
];

const DEVICE_HEALTH: [Row<DeviceView>; 1] =
    [("ashlar_device_up", "0 if the device has failed or is missing", |device| {
        (device.state != DeviceState::Removed).then_some(u64::from(device.fault.is_none()))
    })];

const GROUP_HEALTH: [Row<GroupView>; 1] =
    [("ashlar_group_health", "0 if the group is ok, 1 if degraded, 2 if unavailable", |group| {
        Some(match group.health {
            Health::Ok => 0,
            Health::Degraded => 1,
            Health::Unavailable => 2,
        })
    })];

/// Encodes `rows` for all objects of one `kind`, labelled with their names and ids.
fn encode<V>(
    encoder: &mut DescriptorEncoder<'_>,
    kind: &str,
    rows: &[Row<V>],
    unit: Option<&Unit>,
    all: &[(&str, String, &V)],
) -> Result<(), Error> {
    for (name, help, value) in rows {
        let gauge = |bytes| ConstGauge::new(bytes);
        let mut metrics = encoder.encode_descriptor(name, help, unit, gauge(0_u64).metric_type())?;
        for (name, id, view) in all {
            // Two devices may have had the same path.
            let labels = [(kind, *name), ("id", id.as_str())];
            if let Some(bytes) = value(view) {
                gauge(bytes).encode(metrics.encode_family(&labels)?)?;
            }
        }
    }
    Ok(())
}

/// Encodes the dedup domain of each group that has one, by which queries sum the groups' figures.
fn encode_domains(encoder: &mut DescriptorEncoder<'_>, groups: &[(String, GroupView)]) -> Result<(), Error> {
    let one = ConstGauge::new(1_u64);
    let help = "1 for each group of a dedup domain, as a member or as its store";
    let mut metrics =
        encoder.encode_descriptor("ashlar_group_dedup_domain", help, None, one.metric_type())?;
    for (id, group) in groups {
        let Some(domain) = &group.dedup else { continue };
        let role = if group.is_block_store { "store" } else { "member" };
        let labels = [("group", group.name.as_str()), ("id", id), ("domain", domain), ("role", role)];
        one.encode(metrics.encode_family(&labels)?)?;
    }
    Ok(())
}

impl Collector for SpaceMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let sample = self.0.lock().expect("no panic while held");
        let Space { is_low, node, devices, groups, volumes } = &sample.space;
        if sample.load.is_some() {
            let low = ConstGauge::new(u64::from(*is_low));
            let help = "1 if free space is below the configured `space.warn_below`";
            low.encode(encoder.encode_descriptor("ashlar_space_low", help, None, low.metric_type())?)?;
            node.encode(&mut encoder)?;
        }
        super::hardware::encode(&mut encoder, devices)?;
        let devices = devices.iter().map(|view| (view.path.as_str(), view.id.to_string(), view));
        let devices: Vec<_> = devices.collect();
        encode(&mut encoder, "device", &DEVICES, Some(&Unit::Bytes), &devices)?;
        encode(&mut encoder, "device", &DEVICE_HEALTH, None, &devices)?;
        encode_domains(&mut encoder, groups)?;
        let groups = groups.iter().map(|(id, view)| (view.name.as_str(), id.clone(), view));
        let groups: Vec<_> = groups.collect();
        encode(&mut encoder, "group", &GROUPS, Some(&Unit::Bytes), &groups)?;
        encode(&mut encoder, "group", &GROUP_HEALTH, None, &groups)?;
        let volumes = volumes.iter().map(|view| (view.name.as_str(), view.id.to_string(), view));
        encode(&mut encoder, "volume", &VOLUMES, Some(&Unit::Bytes), &volumes.collect::<Vec<_>>())
    }
}
