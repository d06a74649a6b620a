//! The data that would be lost with a device or a node, or by erasing a disk.
//!
//! A group counts as safe only on evidence that all its data is elsewhere. `docs/design/devices.md` lists the evidence.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::{has_usable_replicas, listing};
use crate::service::{DeviceSurvey, DiskContents, DiskSurvey, Live, LiveRedundancy};
use ashlar_api::{DataLossView, GroupLossView, LossVerdict};
use ashlar_state::{Device, ErrorCode, Group, Layout, Name, NodeId, Reason, State, Store, StoreRole};

/// Why a group would lose data, or might. The certain causes come first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Risk {
    OnlyCopy,
    LocalVolume,
    Unreplicated,
    NoCompleteCopy,
    Unreported,
    UncomparedWrites,
    Corruption,
    OutdatedCopy,
    SharedBlocks,
}

impl Risk {
    fn verdict(self) -> LossVerdict {
        if self <= Self::LocalVolume { LossVerdict::Certain } else { LossVerdict::Unknown }
    }

    fn cause(self) -> &'static str {
        match self {
            Self::OnlyCopy => "there is no other replica",
            Self::LocalVolume => "only this node can serve its pass-through and memory volumes",
            Self::Unreplicated => {
                "there is only 1 replica, and the node cannot tell what the missing device holds"
            }
            Self::NoCompleteCopy => "the other replicas or shards are incomplete, or cannot be reached",
            Self::Unreported => "no owner has the data open, so the other replicas cannot be verified",
            Self::UncomparedWrites => "this replica may have writes that a recovery of the others has missed",
            Self::Corruption => {
                "a corruption is unrepaired, and this may be the only intact copy; run `ashlar debug check`"
            }
            Self::OutdatedCopy => {
                "the disk may be an outdated copy, and no other replica is known to have the later writes"
            }
            Self::SharedBlocks => "cloned or deduplicated blocks are stored in an affected group",
        }
    }
}

const UNLISTED_GROUPS: &str = "Groups that the control state does not list may be lost, because that state was recovered or rolled back.";

/// Returns the view of a command that loses nothing.
pub(in crate::service) fn no_loss() -> DataLossView {
    let summary = "No data will be lost.".to_owned();
    DataLossView { verdict: LossVerdict::None, summary, groups: Vec::new(), token: Uuid::nil() }
}

/// Refuses a request unless its `loss`, which the caller has just assessed, is none or has the `accepted` token.
/// `hint` is the advice for a request without a token.
pub(in crate::service) fn check_accepted(
    loss: &DataLossView,
    accepted: Option<Uuid>,
    hint: &str,
) -> Result<(), Reason> {
    if loss.verdict == LossVerdict::None || accepted == Some(loss.token) {
        return Ok(());
    }
    let (cause, hint) = match accepted {
        Some(_) => (
            "the loss has changed since it was shown",
            "check `ashlar status`, and repeat the command to review the current loss",
        ),
        None => ("the loss was not accepted", hint),
    };
    let cause = format!("{cause}. {}", loss.summary.trim_end_matches('.'));
    Err(Reason::new(ErrorCode::LossNotAccepted, cause).hint(hint))
}

/// Returns true if `loss` is no greater than the `accepted` loss of the same device.
pub(in crate::service) fn is_within(loss: &DataLossView, accepted: &DataLossView) -> bool {
    let verdicts: BTreeMap<_, _> = accepted.groups.iter().map(|it| (&it.group, it.verdict)).collect();
    loss.verdict <= accepted.verdict
        && loss.groups.iter().all(|it| Some(&it.verdict) <= verdicts.get(&it.group))
}

/// Returns a hash that changes if another disk takes the place of `disk`, or if the disk becomes another device.
fn disk_token(node: NodeId, disk: &DiskSurvey, device: Option<Uuid>) -> Uuid {
    let names = [&disk.path].into_iter().chain(&disk.identity.names).chain(&disk.identity.attachment);
    names.fold(Uuid::new_v5(&device.unwrap_or_default(), &node.0.to_le_bytes()), |hash, name| {
        Uuid::new_v5(&hash, name.as_bytes())
    })
}

/// Returns the data that abandoning `device` would lose. `live` must cover all groups.
pub(in crate::service) fn device_loss(
    state: &State,
    live: &Live,
    device: &Device,
    survey: &DeviceSurvey,
) -> DataLossView {
    summarize(state, device_risks(state, live, device, survey), device.id, device.is_ahead)
}

/// Returns the data that would be lost if `disk` were used as `device`, and were an outdated copy of it. Nothing shows the
/// age of a copy, so the copy may lack all that the device holds.
pub(in crate::service) fn copy_loss(
    state: &State,
    live: &Live,
    device: &Device,
    survey: &DeviceSurvey,
    disk: &DiskSurvey,
) -> DataLossView {
    let risks = device_risks(state, live, device, survey).into_keys().map(|name| (name, Risk::OutdatedCopy));
    summarize(state, risks.collect(), disk_token(device.node, disk, Some(device.id)), device.is_ahead)
}

fn device_risks<'a>(
    state: &'a State,
    live: &Live,
    device: &Device,
    survey: &DeviceSurvey,
) -> BTreeMap<&'a Name, Risk> {
    let node = device.node;
    let is_only_device = state.devices().of_node(node).all(|it| it.id == device.id || !it.is_open());
    let risk = |group: &Group| {
        let risk = risk_without(state, live, group, node)?;
        let is_confined = group.nodes().all(|it| it == node);
        if group.policy.replicas == 1 && is_confined {
            return Some(if is_only_device || survey.groups.is_some() {
                Risk::OnlyCopy
            } else {
                Risk::Unreplicated
            });
        }
        // The node's other devices remain. An owner on another node may still count the chunks on this one.
        let is_counted = group.owner != node || !live.storage.faults.contains_key(&device.id);
        // The regular stores of a node use different devices for a segment, but any other store may use the same one.
        let is_further = |it: &&Store| it.is_on(node) && (it.node != node || it.role != StoreRole::Regular);
        let stores =
            group.layout.regular_count(node).min(1) + group.layout.stores.iter().filter(is_further).count();
        let counted = usize::from(is_counted) * stores.max(1);
        let doubted = group.nodes().filter(|it| *it != node && is_in_doubt(state, live, group, *it)).count();
        match reported_redundancy(live, group) {
            Some(it) if group.policy.replicas > 1 && it.replicas_min > counted + doubted => None,
            _ if is_only_device || !is_confined => Some(risk),
            Some(_) => Some(Risk::NoCompleteCopy),
            None => Some(Risk::Unreported),
        }
    };
    let may_hold = |group: &Group| survey.groups.as_ref().is_none_or(|groups| groups.contains(&group.id));
    let stored = state.catalog().stored_groups_of(node).filter(|(_, group)| may_hold(group));
    risks_of(state, live, node, stored, risk)
}

/// Returns the data that the forced removal of `node` would lose. `live` must cover all groups.
pub(in crate::service) fn node_loss(state: &State, live: &Live, node: NodeId) -> DataLossView {
    let catalog = state.catalog();
    let risk = |group: &Group| risk_without(state, live, group, node);
    let mut risks = risks_of(state, live, node, catalog.stored_groups_of(node), risk);
    for (name, _) in catalog.groups_of(node) {
        if catalog.volumes_of(name).any(|volume| !volume.backing.is_log()) {
            risks.entry(name).or_insert(Risk::LocalVolume);
        }
    }
    summarize(
        state,
        risks,
        Uuid::from_u128(node.0.into()),
        state.devices().of_node(node).any(|device| device.is_ahead),
    )
}

/// Returns the data that adding `disk` of `node` by force would erase.
pub(in crate::service) fn erasure_loss(
    state: &State,
    node: NodeId,
    disk: &DiskSurvey,
    contents: &DiskContents,
) -> DataLossView {
    let (verdict, finding) = match contents {
        _ if disk.is_absent => (LossVerdict::None, "does not exist yet"),
        DiskContents::Device { device, .. } => match state.devices().all().get(device) {
            Some(device) if device.is_open() => {
                (LossVerdict::None, "is a device of this cluster, and is never erased")
            }
            Some(_) => (LossVerdict::None, "was drained"),
            None => (
                LossVerdict::Unknown,
                "is an Ashlar device that this cluster does not list, so its volumes are unknown",
            ),
        },
        DiskContents::Other => (
            LossVerdict::Unknown,
            "is not an Ashlar device, so its contents are unknown; `lsblk -f` may show them. A blank disk needs no --force",
        ),
        DiskContents::Unknown => {
            (LossVerdict::Unknown, "has no readable superblock, so its contents are unknown")
        }
    };
    let effect = if verdict == LossVerdict::None { "No data on it" } else { "All data on the disk" };
    let device = if let DiskContents::Device { device, .. } = contents { Some(*device) } else { None };
    let name = state.membership().node_name(node);
    let summary = format!("{} on node {name} {finding}. {effect} will be lost.", disk.path);
    // The promise of a harmless request must not pass for consent once the same disk holds data.
    let token = if verdict == LossVerdict::None { Uuid::nil() } else { disk_token(node, disk, device) };
    DataLossView { verdict, summary, groups: Vec::new(), token }
}

/// Applies `risk` to `groups`, and adds the risk that only `node` has some acknowledged writes, or has them intact.
fn risks_of<'a>(
    state: &State,
    live: &Live,
    node: NodeId,
    groups: impl Iterator<Item = (&'a Name, &'a Group)>,
    risk: impl Fn(&Group) -> Option<Risk>,
) -> BTreeMap<&'a Name, Risk> {
    let unchecked = state.groups_with_unchecked_cuts(node);
    let risks = groups.filter_map(|(name, group)| {
        let may_differ = unchecked.contains(name) || state.divergence(group).is_some();
        let corruption = live.storage.corruptions.contains_key(&group.id).then_some(Risk::Corruption);
        Some((name, risk(group).or(may_differ.then_some(Risk::UncomparedWrites)).or(corruption)?))
    });
    risks.collect()
}

fn written_lanes(group: &Group) -> usize {
    usize::from(group.policy.lanes).saturating_sub(group.unwritten_lanes.len())
}

/// Returns the owner's report on `group`, if that covers every lane with data.
fn reported_redundancy(live: &Live, group: &Group) -> Option<LiveRedundancy> {
    live.storage.redundancy.get(&group.id).copied().filter(|it| usize::from(it.lanes) >= written_lanes(group))
}

/// Returns true if the owner of `group` may still count chunks on `node` that cannot be read.
fn is_in_doubt(state: &State, live: &Live, group: &Group, node: NodeId) -> bool {
    let has_faulty_device =
        state.devices().of_node(node).any(|it| it.is_open() && live.device_fault(it).is_some());
    !has_usable_replicas(state, live, node, group.class_on(node)) || node != group.owner && has_faulty_device
}

/// Returns the risk for `group` if all chunks on `node` are lost.
fn risk_without(state: &State, live: &Live, group: &Group, node: NodeId) -> Option<Risk> {
    // A recovered state may predate the first write.
    if written_lanes(group) == 0 && !group.is_unconfirmed {
        return None;
    }
    if group.nodes().all(|it| it == node) {
        return Some(Risk::OnlyCopy);
    }
    // The control state is no evidence: it does not record that a closed group has lost a replica with an abandoned device.
    let Some(reported) = reported_redundancy(live, group) else { return Some(Risk::Unreported) };
    let LiveRedundancy { incomplete, incomplete_shards, has_stripes, .. } = reported;
    let lost_in = |layout: &Layout| {
        let nodes = layout.nodes().filter(|it| *it == node || is_in_doubt(state, live, group, *it));
        nodes.fold(0, |mask, node| mask | layout.stores_on(node))
    };
    let is_moving = live.storage.moving.contains_key(&group.id);
    let losses = |layout, incomplete| losses_max(layout, incomplete, lost_in(layout), is_moving);
    let has_shards =
        match group.policy.erasure_code.filter(|_| !live.storage.outdated_stripes.contains_key(&group.id)) {
            _ if !has_stripes => true,
            Some(code) => losses(&group.shard_layout, incomplete_shards) <= code.parity().into(),
            // The stripes of an earlier code may be on any stores, and may have a single parity shard.
            None => {
                let is_degraded = incomplete_shards != 0 || live.storage.degraded.contains_key(&group.id);
                lost_in(&group.shard_layout).count_ones() + u32::from(is_degraded) <= 1
            }
        };
    let has_replica = losses(&group.layout, incomplete) < group.policy.replicas.into();
    (!has_replica || !has_shards).then_some(Risk::NoCompleteCopy)
}

/// Returns the highest number of stores of a copyset of `layout` that may lack data without the stores in the bit mask `lost`.
/// The owner has reported the `incomplete` stores, and whether any data `is_moving`.
fn losses_max(layout: &Layout, incomplete: u64, lost: u64, is_moving: bool) -> u32 {
    let loses_source = |store: &Store| layout.moves_to(store.number).any(|(it, _)| lost >> it.from & 1 == 1);
    let lacking = incomplete | lost | layout.mask_of(loses_source);
    // A store that leaves without a successor may be the reason that any one other store counts as complete.
    let has_successor =
        |store: &Store| layout.moves.iter().any(|it| it.from == store.number && it.to.is_some());
    let stand_ins = lost & layout.mask_of(|store| is_moving && store.is_leaving() && !has_successor(store));
    layout.copyset_masks().map(|copyset| (copyset & lacking).count_ones()).max().unwrap_or(0)
        + stand_ins.count_ones()
}

/// Adds the groups that depend on those with `risks`, and describes all of them. The token is valid only for `subject`.
fn summarize<'a>(
    state: &'a State,
    mut risks: BTreeMap<&'a Name, Risk>,
    subject: Uuid,
    is_ahead: bool,
) -> DataLossView {
    let may_lack_groups = is_ahead || !state.lists_all_groups();
    if risks.is_empty() && !may_lack_groups {
        return no_loss();
    }
    let catalog = state.catalog();
    let is_dependent = |name: &&Name| catalog.dependencies(name).keys().any(|it| risks.contains_key(it));
    for name in catalog.groups().keys().filter(is_dependent).collect::<Vec<_>>() {
        risks.entry(name).or_insert(Risk::SharedBlocks);
    }
    let mut by_risk = BTreeMap::<Risk, Vec<&Name>>::new();
    for (name, risk) in &risks {
        by_risk.entry(*risk).or_default().push(*name);
    }
    let sentences = by_risk.iter().map(|(risk, names)| {
        let verb = if risk.verdict() == LossVerdict::Certain { "will" } else { "may" };
        format!("Data of {} {verb} be lost: {}.", listing("group", names), risk.cause())
    });
    let sentences: Vec<_> = sentences.chain(may_lack_groups.then(|| UNLISTED_GROUPS.to_owned())).collect();
    let names: Vec<_> = risks.iter().map(|(name, risk)| format!("{name} {:?}", risk.verdict())).collect();
    let groups = risks.iter().map(|(name, risk)| GroupLossView {
        group: name.to_string(),
        verdict: risk.verdict(),
        cause: risk.cause().to_owned(),
    });
    DataLossView {
        verdict: by_risk.keys().next().map_or(LossVerdict::Unknown, |risk| risk.verdict()),
        summary: sentences.join(" "),
        groups: groups.collect(),
        token: Uuid::new_v5(&subject, format!("{may_lack_groups} {}", names.join(" ")).as_bytes()),
    }
}

#[cfg(test)]
mod tests {
    use ashlar_state::testing::*;
    use ashlar_state::{Action, Change, NewVolume, Placement};

    use super::*;

    /// Returns a cluster of 3 in which the first node owns `db`. A replicated `db` is thick, so its lanes exist.
    fn cluster(replicas: Option<u8>, erasure_code: Option<&str>) -> (State, Group) {
        let mut state = storage_cluster_of(3);
        let new = NewVolume {
            replicas,
            erasure_code: erasure_code.map(|code| code.parse().unwrap()),
            backing: ashlar_state::Backing::Log { thick: erasure_code.is_none() },
            ..volume_in_domain("db", "node")
        };
        let placement = Placement { node: Some(N1), reachable: [N2, N3].into(), spread: false };
        let change = Change::submit(&state, Action::CreateVolume(new), placement);
        propose(&mut state, N1, change).unwrap();
        finish_all(&mut state);
        let group = state.catalog().groups()[&name("db")].clone();
        (state, group)
    }

    fn report(group: &Group, incomplete: u64, incomplete_shards: u64) -> Live {
        let replicas_min = group.replica_nodes().count() - incomplete.count_ones() as usize;
        let has_stripes = group.policy.erasure_code.is_some();
        let mut live = Live::default();
        let redundancy =
            LiveRedundancy { lanes: 1, replicas_min, incomplete, incomplete_shards, has_stripes };
        live.storage.redundancy.insert(group.id, redundancy);
        live
    }

    #[test]
    fn only_a_complete_replica_on_a_node_that_answers_rules_a_loss_out() {
        let (state, group) = cluster(Some(3), None);
        let verdict = |live: &Live| node_loss(&state, live, N3).verdict;
        let mut live = report(&group, group.layout.stores_on(N1), 0);
        assert_eq!(verdict(&live), LossVerdict::None);
        live.unknown.insert(N2, "it is unreachable".into());
        assert_eq!(verdict(&live), LossVerdict::Unknown);

        // The owner has not noticed yet that the device with the last complete replica is missing.
        let device = state.devices().of_node(N3).next().unwrap();
        let mut live = report(&group, 7 & !group.layout.stores_on(N3), 0);
        live.storage.faults.insert(device.id, "it is missing".into());
        assert_eq!(
            device_loss(&state, &live, device, &DeviceSurvey::default()).verdict,
            LossVerdict::Unknown
        );
        let empty = DeviceSurvey { groups: Some([].into()), ..DeviceSurvey::default() };
        assert_eq!(device_loss(&state, &live, device, &empty).verdict, LossVerdict::None);
    }

    #[test]
    fn a_group_with_an_unrepaired_corruption_may_need_every_node() {
        let (state, group) = cluster(Some(3), None);
        let mut live = report(&group, 0, 0);
        live.storage.corruptions.insert(group.id, 2);
        assert_eq!(node_loss(&state, &live, N3).verdict, LossVerdict::Unknown);
    }

    #[test]
    fn a_missing_report_rules_no_loss_out() {
        let (state, _) = cluster(Some(3), None);
        assert_eq!(node_loss(&state, &Live::default(), N3).verdict, LossVerdict::Unknown);
        let device = state.devices().of_node(N1).next().unwrap();
        let loss = device_loss(&state, &Live::default(), device, &DeviceSurvey::default());
        assert_eq!(loss.verdict, LossVerdict::Unknown);
    }

    #[test]
    fn a_replica_on_a_remote_node_with_a_faulty_device_rules_no_loss_out() {
        let (state, group) = cluster(Some(3), None);
        let mut live = report(&group, 0, 0);
        for (node, verdict) in [(N2, LossVerdict::None), (N3, LossVerdict::Unknown)] {
            let device = state.devices().of_node(node).next().unwrap();
            live.storage.faults.insert(device.id, "it is missing".into());
            assert_eq!(node_loss(&state, &live, N1).verdict, verdict);
        }
    }

    #[test]
    fn an_outdated_report_rules_no_loss_out() {
        let (state, group) = cluster(Some(3), None);
        let device = state.devices().of_node(N1).next().unwrap();
        let verdict = |live: &Live| device_loss(&state, live, device, &DeviceSurvey::default()).verdict;

        // The owner still counts the replicas of nodes that have just gone silent.
        let mut live = report(&group, 0, 0);
        live.unknown.insert(N2, "it is unreachable".into());
        assert_eq!(verdict(&live), LossVerdict::None);
        live.unknown.insert(N3, "it is unreachable".into());
        assert_eq!(verdict(&live), LossVerdict::Unknown);
    }

    #[test]
    fn a_single_replica_is_lost_with_its_node() {
        let (state, group) = cluster(Some(1), None);
        let loss = |node| node_loss(&state, &report(&group, 0, 0), node);
        assert_eq!((loss(N1).verdict, loss(N2).verdict), (LossVerdict::Certain, LossVerdict::None));
        assert_eq!(loss(N1).groups[0].group, "db");
    }

    #[test]
    fn stripes_need_enough_other_shards() {
        let (state, mut group) = cluster(None, Some("2+1"));
        group.unwritten_lanes.clear();
        let risk = |lacking| {
            risk_without(&state, &report(&group, 0, group.shard_layout.stores_on(lacking)), &group, N3)
        };
        assert_eq!((risk(N3), risk(N2)), (None, Some(Risk::NoCompleteCopy)));
    }
}
