// The dialogs that change nodes and their devices.

import { request, url } from "../api.js";
import {
  checkField,
  confirmField,
  destroys,
  follow,
  followOperation,
  openDialog,
  selectField,
  sizeBytes,
  sizeField,
  textField,
} from "../dialog.js";
import { h, patch } from "../dom.js";
import { bytes, count, duration, names } from "../format.js";
import { code, facts, note, notices, table } from "../widgets.js";

const HOUR_MS = 3_600_000;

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

/** Names the hosts that would lose their only path if node `name` stopped, and has the user accept that. */
async function solePaths(name) {
  const { paths, unreported_nodes: silent } = await request("GET", url`/v1/nodes/${name}/sole-paths`);
  const columns = {
    Host: (it) => it.host ?? code(it.initiator),
    Target: (it) => it.target,
    Reason: (it) => it.reason,
  };
  const heading = h("strong", {}, `These hosts lose their only path when ${name} stops`);
  return [
    silent.length > 0 && notices([`The connections through ${names(silent)} are unknown.`]),
    paths.length > 0
      ? [
          h("div.notice.bad", {}, heading, table(paths, columns)),
          checkField("I accept that these hosts lose access", "accepted", { required: true }),
        ]
      : !silent.includes(name) && note(`No connected host depends on ${name} alone.`),
  ];
}

export function drain({ name }) {
  openDialog({
    title: `Drain node ${name}`,
    wide: true,
    body: () =>
      Promise.all([
        solePaths(name),
        request("GET", url`/v1/plan?change=drain&node=${name}`).then(planSummary),
      ]),
    confirm: "Start drain",
    submit: () => request("PUT", url`/v1/nodes/${name}/drain`).then(() => `Draining node ${name}`),
  });
}

export function cancelDrain({ name }) {
  openDialog({
    title: `End the drain of node ${name}`,
    body: () => note("The node will accept replicas again."),
    confirm: "End drain",
    submit: () =>
      request("DELETE", url`/v1/nodes/${name}/drain`).then(() => `Node ${name} accepts replicas again`),
  });
}

export function startMaintenance({ name, owned_groups }) {
  const periods = [1, 2, 4, 8, 24, 72].map((hours) => [hours * HOUR_MS, duration(hours * HOUR_MS)]);
  openDialog({
    title: `Maintenance of node ${name}`,
    wide: true,
    body: async () => [
      await solePaths(name),
      note(
        `The node hands over the groups that it serves (${owned_groups}), and may then be stopped. Its replicas are not `,
        "rebuilt elsewhere until the maintenance ends, so its groups have one less while it is down.",
      ),
      selectField("Duration", "duration", periods),
      checkField("Accept an outage", "force", {
        help: "Proceed even if stopping the node would cost the quorum, or make a group unavailable.",
      }),
    ],
    confirm: "Start maintenance",
    async submit(values, show) {
      const body = { duration_ms: Number(values.duration), force: Boolean(values.force) };
      await request("PUT", url`/v1/nodes/${name}/maintenance`, body);
      // With an outage, some groups have nowhere to go.
      if (body.force) return `Node ${name} is in maintenance`;
      const left = (it) =>
        it.maintenance_until_ms && it.owned_groups > 0
          ? `Handing over: ${count(it.owned_groups, "group")} left`
          : null;
      const node = await follow(url`/v1/nodes/${name}`, show, left);
      return node.maintenance_until_ms
        ? `Node ${name} may be stopped`
        : `The maintenance of ${name} has ended`;
    },
  });
}

export function endMaintenance({ name }) {
  openDialog({
    title: `End the maintenance of node ${name}`,
    body: () =>
      note("The node may serve groups again. If it is down, its replicas will be rebuilt elsewhere."),
    confirm: "End maintenance",
    submit: () =>
      request("DELETE", url`/v1/nodes/${name}/maintenance`).then(() => `Node ${name} is in service`),
  });
}

function diskFields(node) {
  const warning = h("div.stack", {});
  const loss =
    "All partitions, file systems and other data on the new disk, unless it is a device of this node";
  const onchange = ({ target }) => patch(warning, target.checked && [destroys(loss), confirmField(node)]);
  const help = `On node ${node}: a block device such as /dev/disk/by-id/NAME, a file, or pci:ADDRESS.`;
  return [
    textField("Path of the new disk", "path", { help }),
    sizeField("Size", "Only to create a file that does not exist.", false),
    checkField("Erase the disk if it contains data", "erase", { onchange }),
    warning,
  ];
}

function add(node, { path, erase, ...size }) {
  const body = { node, path: path.trim(), force: Boolean(erase), size_bytes: sizeBytes(size) || null };
  return request("POST", "/v1/devices", body);
}

export function addDevice({ name }) {
  openDialog({
    title: `Add a disk to node ${name}`,
    body: () => diskFields(name),
    confirm: "Add disk",
    submit: (values) => add(name, values).then((it) => `Added ${it.path}: ${bytes(it.size_bytes)}`),
  });
}

/** Drains a device, or removes its entry if it is drained or `force` abandons it. Returns a message. */
async function remove({ id, path }, show, force = false) {
  const operation = await request("DELETE", url`/v1/devices/${id}?force=${force}`);
  if (!operation) return `Removed ${path}`;
  await followOperation(operation, show);
  return `${path} is drained, and may be unplugged`;
}

const drainNote = ({ path, space, fault }) =>
  note(
    fault ? `All data on ${path} that is still readable` : `The data on ${path} (${bytes(space.used_bytes)})`,
    " moves to the node's other devices while the volumes stay online. The disk is then closed, and not erased.",
  );

export function replaceDevice(device) {
  // A retry after a failed drain must not add the disk again.
  let added = null;
  openDialog({
    title: `Replace ${device.path}`,
    body: () => [drainNote(device), diskFields(device.node)],
    confirm: "Add and drain",
    async submit(values, show) {
      if (added?.path !== values.path.trim()) added = await add(device.node, values);
      if (added.id === device.id) return `${device.path} is in service`;
      return remove(device, show).catch((error) => {
        throw Object.assign(error, { impact: `${added.path} was added, but ${device.path} is not drained` });
      });
    },
  });
}

export function drainDevice(device) {
  openDialog({
    title: `Drain ${device.path}`,
    body: () => drainNote(device),
    confirm: "Drain",
    submit: (_, show) => remove(device, show),
  });
}

export function forgetDevice(device) {
  openDialog({
    title: `Remove ${device.path} from the list`,
    body: () => note("It holds no data. If the node's configuration file lists it, delete it there first."),
    confirm: "Remove",
    submit: (_, show) => remove(device, show),
  });
}

export function abandonDevice(device) {
  openDialog({
    title: `Abandon ${device.path}`,
    body: () => [
      destroys(`All data on ${device.path} of node ${device.node} that has no replica on another device`),
      note("Use this only for a disk that can be neither drained nor reconnected."),
      confirmField(device.node),
    ],
    confirm: "Abandon disk",
    danger: true,
    submit: (_, show) => remove(device, show, true),
  });
}
