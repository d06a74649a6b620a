// The dialogs that change nodes and their devices.

import { request, url } from "../api.js";
import {
  checkField,
  confirmField,
  follow,
  followOperation,
  openDialog,
  selectField,
  sizeBytes,
  sizeField,
  textField,
} from "../dialog.js";
import { h } from "../dom.js";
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
  const help = `On node ${node}: a block device such as /dev/disk/by-id/NAME, a file, or pci:ADDRESS.`;
  return [
    textField("Path of the new disk", "path", { help }),
    sizeField("Size", "Only to create a file that does not exist.", false),
    checkField("Erase the disk if it contains data", "erase", { help: "A second dialog asks you to confirm that." }),
  ];
}

const diskOf = (node, { path, erase, ...size }) => ({
  node,
  path: path.trim(),
  force: Boolean(erase),
  size_bytes: sizeBytes(size) || null,
});

const mayLose = (loss) => Boolean(loss) && loss.verdict !== "none";

/** Shows the cluster's own statement of the data that an action loses. */
const lossNotice = (loss) => loss && h(`p.notice.${mayLose(loss) ? "bad" : "good"}`, {}, loss.summary);

/** Calls `run` at once if no data is lost, and otherwise from a second dialog that states the `losses`. */
function confirmLosses(title, node, losses, run, show) {
  if (!losses.some(mayLose)) return run(show);
  openDialog({
    title,
    body: () => [losses.filter(mayLose).map(lossNotice), confirmField(node)],
    confirm: "Accept the loss",
    danger: true,
    submit: (_, showThere) => run(showThere),
  });
}

const withWarning = (message, warning) => (warning ? `${message}. ${warning}` : message);

export function addDevice({ name }) {
  openDialog({
    title: `Add a disk to node ${name}`,
    body: () => diskFields(name),
    confirm: "Add disk",
    async submit(values) {
      const disk = diskOf(name, values);
      const erasure = disk.force && (await request("GET", url`/v1/disks/${disk.path}/loss?node=${name}`));
      const body = { ...disk, accept_loss: erasure ? erasure.token : null };
      const add = () =>
        request("POST", "/v1/devices", body).then((it) => withWarning(`Added ${it.path}: ${bytes(it.size_bytes)}`, it.warning));
      return confirmLosses(`Erase ${disk.path}`, name, [erasure], add);
    },
  });
}

export function reopenDevice({ id, node, path }) {
  const title = `Reopen ${path}`;
  openDialog({
    title,
    body: () => [
      note("The node uses the disk again, with its data. Another disk at that path is refused, and not changed."),
      textField("Path of the disk", "path", { value: path, help: `Where the disk is now, on node ${node}.` }),
    ],
    confirm: "Reopen",
    async submit(values) {
      const disk = values.path.trim();
      const loss = await request("GET", url`/v1/disks/${disk}/loss?node=${node}&keep_contents=true`);
      const body = { path: disk, accept_loss: loss.token };
      const reopen = () => request("POST", url`/v1/devices/${id}/reopen`, body).then((it) => `${it.path} is in service`);
      return confirmLosses(title, node, [loss], reopen);
    },
  });
}

/** Drains a device, or removes its entry if it is drained or is abandoned with the `accepted` loss. Returns a message. */
async function remove({ id, path }, show, accepted) {
  const query = accepted ? url`?force=true&accept_loss=${accepted.token}` : "";
  const operation = await request("DELETE", url`/v1/devices/${id}` + query);
  if (!operation) return `Removed ${path}`;
  await followOperation(operation, show);
  return `${path} is drained, and may be unplugged`;
}

const drainNote = ({ path, space, fault }) =>
  note(
    fault ? `All data on ${path} that is still readable` : `The data on ${path} (${bytes(space.used_bytes)})`,
    " moves to the node's other devices while the volumes stay online. The disk is then closed, and not erased.",
  );

export function replaceDevice({ id, node, path }) {
  const title = `Replace ${path}`;
  const send = (body) => request("POST", url`/v1/devices/${id}/replace`, body);
  openDialog({
    title,
    body: () => [
      note(
        "The data is copied from the old disk, or else rebuilt from other replicas, while the volumes stay online. ",
        "If any data would be lost, you are asked first.",
      ),
      diskFields(node),
    ],
    confirm: "Replace",
    async submit(values, show) {
      const disk = diskOf(node, values);
      const { loss, erasure, warning } = await send({ ...disk, dry_run: true });
      async function replace(showProgress) {
        const { operation } = await send({ ...disk, accept_loss: loss.token, accept_erasure: erasure?.token });
        if (operation != null) await followOperation({ id: operation }, showProgress);
        return withWarning(`Replaced ${path} by ${disk.path}`, warning);
      }
      return confirmLosses(title, node, [loss, erasure], replace, show);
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
  let shown;
  openDialog({
    title: `Abandon ${device.path}`,
    async body() {
      shown = (await request("GET", url`/v1/devices/${device.id}/loss`)).loss;
      return [
        lossNotice(shown),
        note("Use this only for a disk that can be neither drained nor reconnected."),
        confirmField(device.node),
      ];
    },
    confirm: "Abandon disk",
    danger: true,
    submit: (_, show) => remove(device, show, shown),
  });
}
