// The overview: health, warnings, capacity, data reduction and host I/O.

import { use, useStatus } from "../api.js";
import { charts } from "../charts.js";
import { h } from "../dom.js";
import { bytes, count, ratio } from "../format.js";
import { badge, bar, card, facts, link, loaded, note, notices, problemsFirst, table } from "../widgets.js";
import { backgroundWork, eventTable } from "./activity.js";
import { remoteTable } from "./sites.js";

const WARNINGS_MAX = 20;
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

function summary(status, isStale) {
  const { health, nodes, leader, capacity, space, counts, warnings } = status;
  const singlePoints = status.single_points_of_failure.map((line) => note(line));
  const [tone, word] = isStale ? ["plain", "Unknown"] : HEALTH[health];
  const members = nodes.filter((node) => node.state !== "removed");
  const up = members.filter((node) => node.state === "up");
  const used = capacity.used_bytes;
  const tiles = [
    card("Health", [
      figure(word, tone),
      note(
        `${up.length} of ${count(members.length, "node")} up, ${leader ? `leader ${leader}` : "no leader"}`,
      ),
    ]),
    card("Used capacity", [
      figure([bytes(used), " ", h("small", {}, `of ${bytes(capacity.device_bytes)}`)]),
      bar("Used capacity", used, capacity.device_bytes),
    ]),
    card("Data reduction", [figure(reduction(space)), note(`Host data: ${bytes(space.logical_bytes)}`)]),
    card("Volumes", [
      figure(counts.volumes),
      note(`${bytes(capacity.provisioned_bytes)} provisioned, ${count(counts.snapshots, "snapshot")}`),
    ]),
  ];
  const rest =
    warnings.length > WARNINGS_MAX && note(`${warnings.length - WARNINGS_MAX} more; see "ashlar status".`);
  return [
    h("div.tiles", {}, tiles),
    warnings.length > 0 && card("Warnings", [notices(warnings.slice(0, WARNINGS_MAX)), rest]),
    singlePoints.length > 0 && card("Single points of failure", singlePoints),
  ];
}

function spaceFacts({ space, capacity }) {
  return facts({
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

export function overviewPage() {
  const status = useStatus();
  const remotes = use("/v1/remotes", 10_000);
  const details = [
    card("Space", loaded(status, spaceFacts)),
    card("Nodes", loaded(status, nodeTable), link("#nodes", "All nodes")),
  ];
  const hasRemotes = remotes.error || remotes.data?.remotes.length > 0;
  const sections = [
    loaded(status, (data) => [
      summary(data, status.isStale),
      data.rebuild && card("Rebuild", backgroundWork(data)),
    ]),
    charts(),
    h("div.columns", {}, details),
    hasRemotes && card("Paired clusters", loaded(remotes, remoteTable), link("#sites", "Mirrors")),
    card("Recent events", loaded(use("/v1/events?limit=5"), eventTable), link("#events", "All events")),
  ];
  return sections.map((section) => h("div.stack", {}, section));
}
