// The map of failure domains, nodes and devices.

import * as dialogs from "../actions/nodes.js";
import { use, useStatus } from "../api.js";
import { h } from "../dom.js";
import { bytes, count, latency, time } from "../format.js";
import { List } from "../lists.js";
import {
  actions,
  badge,
  bar,
  card,
  chooser,
  empty,
  findingList,
  item,
  loaded,
  menu,
  note,
  notices,
  progress,
  spaceOf,
  tags,
} from "../widgets.js";
import { backgroundWork } from "./activity.js";

const NODES_MAX = 100;
const list = new List("nodes");
let chosenLabel = null;

const adminItem = (label, open, subject, danger) =>
  item(label, () => open(subject), { role: "admin", danger });

function deviceMenu(device) {
  const isInService = ["active", "failed"].includes(device.state);
  return menu(
    device.path,
    isInService && [
      device.fault && adminItem("Reopen", dialogs.reopenDevice, device),
      adminItem("Replace", dialogs.replaceDevice, device),
      adminItem("Drain", dialogs.drainDevice, device),
    ],
    device.state === "removed"
      ? adminItem("Remove from the list", dialogs.forgetDevice, device)
      : device.fault && adminItem("Abandon", dialogs.abandonDevice, device, true),
  );
}

function nodeMenu(node) {
  return menu(
    `node ${node.name}`,
    node.state === "up" && node.roles.includes("storage") && adminItem("Add disk", dialogs.addDevice, node),
    node.maintenance_until_ms
      ? adminItem("End maintenance", dialogs.endMaintenance, node)
      : adminItem("Start maintenance", dialogs.startMaintenance, node),
    node.draining
      ? adminItem("End drain", dialogs.cancelDrain, node)
      : adminItem("Drain", dialogs.drain, node),
  );
}

function drainProgress({ operation }) {
  const { data, isStale } = use(`/v1/operations/${operation}`, 2000);
  return progress(isStale ? {} : data);
}

function hardwareNotes({ hardware, io }) {
  const known = (value, describe) => value != null && describe(value);
  const lines = [
    [hardware.model, known(hardware.serial, (it) => `serial ${it}`)],
    [
      known(hardware.wear_percent, (it) => `${it} % worn`),
      known(hardware.temperature_celsius, (it) => `${it} \u00b0C`),
      known(hardware.media_errors, (it) => count(it, "media error")),
    ],
    io ? [`${bytes(io.written_bytes)} written`, `${latency(io.writes.recent_ns / 1000)} per write`, count(io.errors, "I/O error")] : [],
  ];
  return lines.map((parts) => parts.some(Boolean) && note(parts.filter(Boolean).join(", ")));
}

function deviceRow(device, node) {
  // The recorded state of a device remains "active" while it or its node is missing.
  const observed = node.state !== "up" ? "unknown" : device.fault ? "unavailable" : device.state;
  const state = { failed: "failed", removed: "drained" }[device.state] ?? observed;
  const used = device.space.used_bytes ?? device.last_known?.space.used_bytes;
  const usage = [
    bar(`Used space of ${device.path}`, used, device.size_bytes),
    note(`Class ${device.class}, size ${bytes(device.size_bytes)}, used `, spaceOf(device, "used_bytes")),
  ];
  return h("div.device", {}, [
    h(
      "header",
      {},
      h("code", {}, device.path),
      actions(badge(state), node.state === "up" && deviceMenu(device)),
    ),
    device.state === "removed"
      ? note("It may be unplugged.")
      : device.operation
        ? drainProgress(device)
        : usage,
    hardwareNotes(device),
    node.state === "up" && device.fault && note(device.fault),
  ]);
}

function nodeCard(node) {
  const deviceRows = ({ devices }) => {
    const own = devices.filter((device) => device.node === node.name);
    return own.length > 0 ? own.map((device) => deviceRow(device, node)) : note("No devices.");
  };
  const states = [node.state, node.draining && "draining", node.maintenance_until_ms && "maintenance"];
  const labels = Object.entries(node.labels).map(([key, value]) => `${key}=${value}`);
  const traits = [node.leader ? "leader" : node.voter && "voter", ...node.roles, ...labels].filter(Boolean);
  return h("article.card", { "aria-label": `Node ${node.name}` }, [
    h(
      "header",
      {},
      h("h3", {}, node.name),
      actions(states.filter(Boolean).map(badge), node.state !== "removed" && nodeMenu(node)),
    ),
    tags(traits),
    h("div.stack", {}, node.fault && notices([node.fault]), loaded(use("/v1/devices"), deviceRows)),
    h("footer", {}, [
      note(`${count(node.replicas, "replica")}, serves ${count(node.owned_groups, "group")}`),
      node.down_since_ms && note(`Down since ${time(node.down_since_ms)}`),
      node.maintenance_until_ms && note(`In maintenance until ${time(node.maintenance_until_ms)}`),
    ]),
  ]);
}

function domainMap(nodes, label) {
  const nameOf = ({ labels }) => (Object.hasOwn(labels, label) ? `${label} ${labels[label]}` : `No ${label}`);
  const shown = new Set(list.filter(nodes).slice(0, NODES_MAX));
  const domain = ([name, members]) => {
    const up = members.filter((node) => node.state === "up").length;
    const cards = members.filter((node) => shown.has(node)).map(nodeCard);
    const header = h("header", {}, h("h2", {}, name), note(`${up} of ${members.length} up`));
    const selector = cards.length > 1 ? "section.domain.wide" : "section.domain";
    return cards.length > 0 && h(selector, {}, header, h("div.map", {}, cards));
  };
  const domains = [...Map.groupBy(nodes, label ? nameOf : () => "All nodes")];
  return [
    h("div.map", {}, domains.sort(([a], [b]) => a.localeCompare(b)).map(domain)),
    shown.size < nodes.length && empty(`Showing ${shown.size} of ${nodes.length} nodes.`),
  ];
}

export function nodesPage() {
  // Unlike /v1/nodes, the status is available without a quorum.
  return loaded(useStatus(), (status) => {
    const labels = [...new Set(status.nodes.flatMap((node) => Object.keys(node.labels)))].sort();
    const label = ["", ...labels].includes(chosenLabel) ? chosenLabel : (labels[0] ?? "");
    const options = ["", ...labels].map((name) => [name, `Failure domain: ${name || "node"}`]);
    const grouping = chooser("Failure domain", options, label, (value) => (chosenLabel = value));
    const findings = status.findings.filter((it) => ["node", "device"].includes(it.subject.kind));
    return [
      h("div.wrap", {}, grouping, list.searchBox()),
      domainMap(status.nodes, label),
      status.rebuild && card("Rebuild", backgroundWork(status)),
      findings.length > 0 && card("Findings", findingList(findings)),
    ];
  });
}
