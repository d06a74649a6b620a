// The overview of the cluster or of a project: free space, health, findings and host I/O.

import { project, url, use, useStatus } from "../api.js";
import { charts } from "../charts.js";
import { h } from "../dom.js";
import { bytes, count, ratio } from "../format.js";
import {
  age,
  badge,
  bar,
  card,
  facts,
  findingList,
  link,
  loaded,
  note,
  objectLink,
  problemsFirst,
  table,
} from "../widgets.js";
import { backgroundWork, eventTable } from "./activity.js";
import { remoteTable } from "./sites.js";

const FINDINGS_MAX = 20;
const NODES_MAX = 6;
const HEALTH = {
  ok: ["good", "Healthy"],
  degraded: ["warn", "Degraded"],
  unavailable: ["bad", "Unavailable"],
};

const figure = (text, tone = "plain") => h(`p.figure.${tone}`, {}, text);

/** Returns logical data per stored byte, before redundancy. Thin provisioning does not count. */
function reduction(space) {
  const saved = [space.compression_saved_bytes, space.deduplicated_bytes, space.clone_saved_bytes];
  if ([space.logical_bytes, ...saved].some((value) => value == null)) return "unknown";
  if (space.logical_bytes === 0) return "No data";
  return ratio(space.logical_bytes / saved.reduce((rest, value) => rest - value, space.logical_bytes));
}

function healthTile({ health, nodes, leader }, isStale) {
  const [tone, word] = isStale ? ["plain", "Unknown"] : HEALTH[health];
  const members = nodes.filter((node) => node.state !== "removed");
  const up = members.filter((node) => node.state === "up");
  const detail = `${up.length} of ${count(members.length, "node")} up, ${leader ? `leader ${leader}` : "no leader"}`;
  return card("Health", [figure(word, tone), note(detail)]);
}

function findingCard({ findings, omitted_findings: omitted = [] }) {
  const more = omitted.reduce((sum, it) => sum + it.count, Math.max(findings.length - FINDINGS_MAX, 0));
  const rest = more > 0 && note(`${more} more; see "ashlar status".`);
  return findings.length > 0 && card("Findings", [findingList(findings.slice(0, FINDINGS_MAX)), rest]);
}

const share = (used, total) => figure([bytes(used), " ", h("small", {}, `of ${bytes(total)}`)]);
const ageNote = ({ last_known: last }) => last && h("p.note.old", {}, age(last.age_ms));

function freeSpaceTile({ capacity, last_known: last }) {
  const [now, withAll] = [capacity.usable_free_bytes, last?.usable_free_bytes];
  const own = Object.entries(capacity.classes ?? {}).filter(([name]) => !["any", "flash"].includes(name));
  const classes = own.length > 1 ? own : [];
  const onClass = classes.length > 0 ? ` on ${capacity.default_class}` : "";
  return card("Usable free space", [
    figure(bytes(now)),
    note(`For new volumes with ${count(capacity.default_replicas, "replica")}${onClass}`),
    ...classes.map(([name, it]) => note(`${name}: ${bytes(it.usable_free_bytes)} with ${count(it.default_replicas, "replica")}`)),
    withAll != null && h("p.note.old", {}, `${bytes(withAll)} with all nodes, ${age(last.age_ms)}`),
  ]);
}

function summary(status, isStale) {
  const { capacity, counts, last_known: last } = status;
  const singlePoints = status.single_points_of_failure.map((line) => note(line));
  const used = capacity.used_bytes ?? last?.used_bytes;
  const tiles = [
    freeSpaceTile(status),
    healthTile(status, isStale),
    card("Raw capacity used", [
      share(used, capacity.device_bytes),
      bar("Share of the raw capacity", used, capacity.device_bytes),
      capacity.used_bytes == null && ageNote(status),
    ]),
    card("Volumes", [
      figure(counts.volumes.toLocaleString("en")),
      note(`${bytes(capacity.provisioned_bytes)} provisioned, ${count(counts.snapshots, "snapshot")}`),
    ]),
  ];
  return [
    h("div.tiles", {}, tiles),
    findingCard(status),
    singlePoints.length > 0 && card("Single points of failure", singlePoints),
  ];
}

function spaceFacts({ space: current, capacity, last_known: last }) {
  const space = last?.space ?? current;
  return facts({
    "Data reduction": reduction(space),
    "Host data": bytes(space.logical_bytes),
    "Saved by compression": bytes(space.compression_saved_bytes),
    "Saved by deduplication": bytes(space.deduplicated_bytes),
    "Saved by clones": bytes(space.clone_saved_bytes),
    "Snapshots and overhead": bytes(space.overhead_bytes),
    "Replicas and parity": bytes(space.redundancy_bytes),
    "On devices": bytes(space.physical_bytes),
    // The API sums this over the nodes that have reported.
    Reclaimable: bytes(capacity.used_bytes == null ? null : capacity.reclaimable_bytes),
  });
}

function nodeTable({ nodes }) {
  return table(problemsFirst(nodes, (node) => node.state === "up").slice(0, NODES_MAX), {
    Node: (node) => node.name,
    State: (node) => badge(node.state),
    Devices: (node) => node.devices,
    Replicas: (node) => node.replicas,
    Capacity: (node) => bytes(node.device_bytes),
  });
}

function projectSummary(status, own) {
  const { quota_bytes: quota, charged_bytes: charged } = own;
  const left = card("Quota left", [
    figure(quota == null ? "No quota" : bytes(Math.max(quota - charged, 0))),
    note(`Pool space for project ${own.name}, with replicas`),
  ]);
  const charge = card(
    "Charged",
    quota == null ? figure(bytes(charged)) : [share(charged, quota), bar("Share of the quota", charged, quota)],
  );
  const volumes = card("Provisioned", [
    figure(bytes(own.provisioned_bytes)),
    note(`${bytes(own.stored_bytes)} stored, with snapshots`),
  ]);
  const limits = facts({
    Volumes: `${own.volumes} of ${own.objects_max}`,
    Snapshots: `${own.snapshots} of ${own.snapshots_max}`,
    Targets: `${own.targets} of ${own.objects_max}`,
    Hosts: `${own.hosts} of ${own.objects_max}`,
  });
  const health = healthTile(status.data ?? { nodes: [] }, status.isStale);
  return [
    h("div.tiles", {}, left, health, charge, volumes),
    status.data && findingCard(status.data),
    card("Objects", limits),
    status.data && shareCard(status.data),
  ];
}

function shareCard({ shares, counts }) {
  const columns = {
    Share: (it) => objectLink("volumes", it.volume),
    "Served by": (it) => (it.server ?? "nobody") + (it.is_challenged ? " (not answering)" : ""),
    Members: (it) => it.members,
  };
  const more = counts.shares > shares?.length && note(`Showing the first ${shares.length} of ${counts.shares} shares.`);
  return Boolean(shares) && card("Shares", [table(shares, columns), more]);
}

const recentEvents = () =>
  card("Recent events", loaded(use("/v1/events?limit=5"), eventTable), link("#events", "All events"));

export function overviewPage() {
  const status = useStatus();
  if (project()) {
    return [
      loaded(use(url`/v1/projects/${project()}`), (own) => projectSummary(status, own)),
      recentEvents(),
    ];
  }
  const remotes = use("/v1/remotes", 10_000);
  const details = [
    card("Space", loaded(status, spaceFacts), status.data && ageNote(status.data)),
    card("Nodes", loaded(status, nodeTable), link("#nodes", "All nodes")),
  ];
  const hasRemotes = remotes.error || remotes.data?.remotes.length > 0;
  const sections = [
    loaded(status, (data) => [
      summary(data, status.isStale),
      data.rebuild && card("Rebuild", backgroundWork(data)),
      shareCard(data),
    ]),
    charts("/v1/load/history"),
    h("div.columns", {}, details),
    hasRemotes && card("Paired clusters", loaded(remotes, remoteTable), link("#sites", "Mirrors")),
    recentEvents(),
  ];
  return sections.map((section) => h("div.stack", {}, section));
}
