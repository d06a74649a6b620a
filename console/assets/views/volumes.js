// Volumes and groups, with their snapshots.

import { cloneTemplate, snapshotActions } from "../actions/snapshots.js";
import { createVolume, groupActions, isLogStructured, volumeActions } from "../actions/volumes.js";
import { may, project, url, use } from "../api.js";
import { charts } from "../charts.js";
import { h } from "../dom.js";
import { bytes, limits, names, policy } from "../format.js";
import { List } from "../lists.js";
import {
  action,
  actions,
  badge,
  card,
  explained,
  facts,
  findingList,
  labelTags,
  loaded,
  note,
  objectLink,
  spaceOf,
  table,
  tags,
  time,
  wrap,
} from "../widgets.js";
import { connectedHosts } from "./targets.js";

const SEARCH_HELP = "Name, or KEY=VALUE";
// The exclusive space of snapshots is expensive to compute.
const SNAPSHOTS_MS = 20_000;
const TARGETS_MAX = 8;
const [volumes, groupVolumes, groups, snapshots] = ["volumes", "volumes", "groups", "snapshots"].map(
  (it) => new List(it),
);

const attachments = ({ attached }) =>
  attached.length > 0 ? wrap(attached.map(({ target }) => objectLink("targets", target))) : "-";

/** Returns a function that renders a property of the group `name` from `resource`, which `find` looks up. */
function fromGroup(resource, find) {
  return (name, render) => {
    if (!resource.data && !resource.error) return "\u2026";
    const group = resource.isStale ? null : find(resource.data, name);
    return group ? render(group) : "unknown";
  };
}

const redundancy = (volume, ofGroup) => (isLogStructured(volume) ? ofGroup(volume.group, policy) : "none");
const health = (volume, ofGroup) =>
  volume.fault ? explained("unavailable", volume.fault) : ofGroup(volume.group, (it) => badge(it.health));

function volumeColumns(rows) {
  const needed = [...new Set(rows.map((volume) => volume.group))];
  const find = (data, name) => data.groups.find((group) => group.name === name);
  const ofGroup = rows.length > 0 && fromGroup(use(url`/v1/groups?names=${needed}`), find);
  return {
    Name: (volume) => objectLink("volumes", volume.name),
    Health: (volume) => health(volume, ofGroup),
    Size: (volume) => bytes(volume.size_bytes),
    Written: (volume) => spaceOf(volume, "logical_bytes"),
    Redundancy: (volume) => redundancy(volume, ofGroup),
    Node: (volume) => volume.node,
    Snapshots: (volume) => volume.snapshots,
    Targets: attachments,
    Actions: may("operator") && ((volume) => actions(volumeActions(volume))),
  };
}

function templateCard() {
  const templates = use("/v1/templates", 10_000).data?.templates ?? [];
  const columns = {
    Template: (it) => it.name,
    Created: (it) => time(it.created_ms),
    Size: (it) => bytes(it.volumes.reduce((sum, volume) => sum + volume.size_bytes, 0)),
    Actions: may("operator") && ((it) => actions(action("Clone", () => cloneTemplate(it), { subject: it.name }))),
  };
  return templates.length > 0 && card("Templates", table(templates, columns));
}

export function volumesPage() {
  const all = card(
    "All volumes",
    volumes.fetched("/v1/volumes", volumeColumns, { hasLabels: true }),
    volumes.searchBox(SEARCH_HELP),
    action("Create volume", createVolume, { primary: true }),
  );
  return [all, templateCard()];
}

/** Lists the snapshots of `group`, or those that contain its `volume`. */
function snapshotCard(group, volume) {
  const columns = () => ({
    Name: (it) => wrap(it.name, tags(["protected", "template"].filter((flag) => it[flag]))),
    Created: (it) => time(it.created_ms),
    Volumes: !volume && ((it) => it.volumes.length),
    "Exclusive space": (it) => bytes(it.exclusive_bytes),
    Clones: (it) => names(it.clones) || "-",
    Actions: may("operator") && ((it) => actions(snapshotActions(it, volume))),
  });
  const path = url`/v1/snapshots?newest_first=true&group=${group}` + (volume ? url`&volume=${volume}` : "");
  return card(
    "Snapshots",
    snapshots.fetched(path, columns, { intervalMs: SNAPSHOTS_MS }),
    snapshots.searchBox(),
  );
}

function placement({ replicas, reasons }) {
  const columns = {
    Node: (it) => it.node,
    State: (it) => badge(it.state),
    Store: (it) => `${it.store} (${it.role})`,
    "Failure domain": (it) => it.domain ?? it.node,
    "Last reported": (it) => (it.stale ? "stale" : it.complete ? "complete" : "incomplete"),
  };
  return [
    replicas.length > 0 && table(replicas, columns),
    h(
      "div",
      {},
      reasons.map((reason) => note(reason)),
    ),
  ];
}

const labels = (it) => (Object.keys(it.labels).length > 0 ? labelTags(it.labels) : "-");

function hostCard({ attached }) {
  const ofTarget = ({ target }) => [
    note("Through target ", objectLink("targets", target)),
    loaded(use(url`/v1/targets/${target}`), connectedHosts),
  ];
  return card("Connected hosts", [
    attached.length === 0 && note("None. The volume is attached to no target."),
    attached.slice(0, TARGETS_MAX).map(ofTarget),
    attached.length > TARGETS_MAX && note(`Showing the first ${TARGETS_MAX} of ${attached.length} targets.`),
  ]);
}

export function volumePage(name) {
  return loaded(use(url`/v1/volumes/${name}`), (volume) => {
    const ofGroup = fromGroup(use(url`/v1/groups/${volume.group}`), (group) => group);
    const details = facts({
      Health: health(volume, ofGroup),
      Size: bytes(volume.size_bytes),
      Written: spaceOf(volume, "logical_bytes"),
      Group: objectLink("groups", volume.group),
      Node: volume.node,
      Redundancy: redundancy(volume, ofGroup),
      Compression: ofGroup(volume.group, (group) => group.compression),
      Encrypted: volume.encrypted ? "yes" : "no",
      "Block size": bytes(volume.block_size_bytes),
      Access: volume.read_only ? "read-only" : "read and write",
      Provisioning: isLogStructured(volume) && (volume.backing.thick ? "thick" : "thin"),
      "QoS limits": limits(volume.limits),
      Deletion: Boolean(volume.protected) && "protected",
      Targets: attachments(volume),
      "Cloned from": volume.origin ?? false,
      Created: time(volume.created_ms),
      Labels: labels(volume),
    });
    return [
      card("Volume", [details, findingList(volume.findings)], volumeActions(volume, true)),
      charts(url`/v1/volumes/${name}/load`),
      hostCard(volume),
      isLogStructured(volume) && snapshotCard(volume.group, name),
      !project() && card("Placement", loaded(use(url`/v1/volumes/${name}/explanation`, 10_000), placement)),
    ];
  });
}

export function groupsPage() {
  const columns = () => ({
    Name: (group) => objectLink("groups", group.name),
    Health: (group) => badge(group.health),
    Volumes: (group) => group.volumes.length,
    Size: (group) => bytes(group.size_bytes),
    Redundancy: policy,
    Node: (group) => group.owner,
    Snapshots: (group) => group.snapshots,
    Labels: labels,
    Actions: may("operator") && ((group) => actions(groupActions(group))),
  });
  const ifEmpty = "No groups yet. A group is created with its first volume.";
  return card(
    "All groups",
    groups.fetched("/v1/groups", columns, { hasLabels: true, ifEmpty }),
    groups.searchBox(SEARCH_HELP),
  );
}

export function groupPage(name) {
  return loaded(use(url`/v1/groups/${name}`), (group) => {
    const details = facts({
      Health: badge(group.health),
      Size: bytes(group.size_bytes),
      Written: spaceOf(group, "logical_bytes"),
      "On devices": spaceOf(group, "physical_bytes"),
      Redundancy: policy(group),
      "Failure domain": group.failure_domain,
      "Device class": group.class ?? false,
      "Node selector": group.node_selector ?? false,
      Node: group.owner,
      Compression: group.compression,
      Encrypted: group.encrypted ? "yes" : "no",
      Deletion: Boolean(group.protected) && "protected",
      "Dedup domain": group.dedup ?? false,
      Labels: labels(group),
    });
    return [
      card("Group", [details, findingList(group.findings)], groupActions(group, true)),
      card(
        "Volumes",
        groupVolumes.fetched(url`/v1/volumes?group=${name}`, volumeColumns),
        groupVolumes.searchBox(),
      ),
      snapshotCard(name),
    ];
  });
}
