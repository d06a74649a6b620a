// The map of failure domains, nodes and devices, and drains.

import { request, url, use, useStatus } from "../api.js";
import { openDialog } from "../dialog.js";
import { h } from "../dom.js";
import { bytes, count, duration } from "../format.js";
import {
  Filter,
  action,
  actions,
  badge,
  bar,
  card,
  chooser,
  empty,
  facts,
  loaded,
  note,
  notices,
  table,
} from "../widgets.js";
import { backgroundWork } from "./activity.js";

const NODES_MAX = 100;
const filter = new Filter();
let chosenLabel = null;

function planSummary(plan) {
  const risks = {
    "Group at risk": (it) => it.group,
    "Replicas left": (it) => it.replicas_left,
    Reason: (it) => it.reason,
  };
  const moves = {
    Group: (it) => it.group,
    From: (it) => it.from ?? "-",
    To: (it) => it.to ?? "-",
    Data: (it) => bytes(it.bytes),
  };
  return [
    note("Nothing has changed yet. A drain would have these effects."),
    notices(plan.warnings),
    plan.at_risk.length > 0 && h("div.notice.warn", {}, table(plan.at_risk, risks)),
    facts({
      "Data to copy": bytes(plan.bytes),
      "Estimated time": duration(plan.duration_ms),
      "Assumed rate per node": `${bytes(plan.bandwidth_bytes)}/s`,
    }),
    table(plan.nodes, {
      Node: (it) => it.name,
      "Used now": (it) => `${it.before_percent} %`,
      Afterwards: (it) => `${it.after_percent} %`,
      Receives: (it) => bytes(it.received_bytes),
      Sends: (it) => bytes(it.sent_bytes),
    }),
    table(plan.moves, moves, "No replica would move."),
  ];
}

function drain({ name }) {
  openDialog({
    title: `Drain node ${name}`,
    wide: true,
    body: async () => planSummary(await request("GET", url`/v1/plan?change=drain&node=${name}`)),
    confirm: "Start drain",
    submit: () => request("PUT", url`/v1/nodes/${name}/drain`).then(() => `Draining node ${name}`),
  });
}

function cancelDrain({ name }) {
  openDialog({
    title: `End the drain of node ${name}`,
    body: () => note("The node will accept replicas again."),
    confirm: "End drain",
    submit: () =>
      request("DELETE", url`/v1/nodes/${name}/drain`).then(() => `Node ${name} accepts replicas again`),
  });
}

function deviceRow(device, node) {
  // The recorded state of a device remains "active" while it or its node is missing.
  const observed = node.state !== "up" ? "unknown" : device.fault ? "unavailable" : device.state;
  const used = device.space.used_bytes;
  return h("div.device", {}, [
    h("header", {}, h("code", {}, device.path), badge(device.state === "failed" ? "failed" : observed)),
    bar(`Used space of ${device.path}`, used, device.size_bytes),
    note(`Used: ${bytes(used)} of ${bytes(device.size_bytes)}`),
    node.state === "up" && device.fault && note(device.fault),
  ]);
}

function nodeCard(node) {
  const deviceRows = ({ devices }) => {
    const own = devices.filter((device) => device.node === node.name && device.state !== "removed");
    return own.length > 0 ? own.map((device) => deviceRow(device, node)) : note("No devices.");
  };
  const states = [node.state, node.draining && "draining", node.maintenance_until_ms && "maintenance"];
  const labels = Object.entries(node.labels).map(([key, value]) => `${key}=${value}`);
  const tags = [node.leader ? "leader" : node.voter && "voter", ...node.roles, ...labels].filter(Boolean);
  const [verb, open] = node.draining ? ["End drain", cancelDrain] : ["Drain", drain];
  return h("article.card", { "aria-label": `Node ${node.name}` }, [
    h("header", {}, h("h3", {}, node.name), actions(states.filter(Boolean).map(badge))),
    h(
      "div.wrap",
      {},
      tags.map((tag) => h("span.tag", {}, tag)),
    ),
    h("div.stack", {}, node.fault && notices([node.fault]), loaded(use("/v1/devices"), deviceRows)),
    h("footer", {}, [
      note(`${count(node.replicas, "replica")}, serves ${count(node.owned_groups, "group")}`),
      node.state !== "removed" && action(verb, () => open(node), { role: "admin", subject: node.name }),
    ]),
  ]);
}

function domainMap(nodes, label) {
  const nameOf = ({ labels }) => (Object.hasOwn(labels, label) ? `${label} ${labels[label]}` : `No ${label}`);
  const shown = new Set(filter.apply(nodes).slice(0, NODES_MAX));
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
    return [
      h("div.wrap", {}, grouping, filter.input("Filter nodes")),
      domainMap(status.nodes, label),
      status.rebuild && card("Rebuild", backgroundWork(status)),
    ];
  });
}
