// The dialogs that change volumes and groups.

import { prefix, request, url } from "../api.js";
import {
  checkField,
  confirmField,
  destroys,
  lookupField,
  openDialog,
  redundancyField,
  redundancyOf,
  selectField,
  sizeBytes,
  sizeField,
  textField,
} from "../dialog.js";
import { bytes, count, names } from "../format.js";
import { action, item, menu, note, settingsMenu } from "../widgets.js";
import { backUp } from "./backups.js";
import { enableMirror } from "./pairing.js";
import { scheduleBackups, scheduleSnapshots } from "./schedules.js";
import { protectionItem, setLimits, setRedundancy } from "./settings.js";
import { announceVolume, takeSnapshot } from "./snapshots.js";
import { connectedHosts, detach } from "./targets.js";

export const isLogStructured = (volume) => volume.backing.type === "log";

export function createVolume() {
  openDialog({
    title: "Create volume",
    body: async () => [
      textField("Name", "name", {
        value: prefix(),
        help: "NAME, or GROUP/NAME. The volumes of a group are snapshotted together.",
      }),
      sizeField("Size"),
      await redundancyField("Default", "By default that of the group, or up to 3 replicas."),
      selectField(
        "Compression",
        "compression",
        [["", "Default"], ["none"], ["lz4"], ["zstd"]],
        "By default that of the group, or none.",
      ),
      selectField(
        "Encryption",
        "encryption",
        [["", "Default"], ["encrypted"]],
        "By default that of the group, or none. Needs a master key, and cannot be changed later.",
      ),
      checkField("Thick: reserve the full size", "thick", { help: "Other volumes then cannot use up its space." }),
    ],
    confirm: "Create",
    async submit({ name, redundancy, compression, encryption, thick, ...size }) {
      const body = {
        name,
        size_bytes: sizeBytes(size),
        backing: { type: "log", thick: Boolean(thick) },
        compression: compression || null,
        ...redundancyOf(redundancy),
      };
      if (encryption) body.encrypt = true;
      return announceVolume(await request("POST", "/v1/volumes", body));
    },
  });
}

function resize({ name, size_bytes }) {
  openDialog({
    title: `Resize ${name}`,
    body: () => sizeField("New size", `Currently ${bytes(size_bytes)}. The console only grows volumes.`),
    confirm: "Resize",
    async submit(size) {
      if (sizeBytes(size) < size_bytes) {
        const hint = "shrinking discards data, and needs `ashlar volume resize --shrink`";
        throw Object.assign(new Error(`Cannot resize ${name}: it is already larger.`), { hint });
      }
      const resized = await request("PATCH", url`/v1/volumes/${name}`, { size_bytes: sizeBytes(size) });
      return `Resized ${name} to ${bytes(resized.size_bytes)}`;
    },
  });
}

function attach({ name }) {
  openDialog({
    title: `Attach ${name}`,
    body: () => lookupField("Target", "target", "targets", "Its hosts get access to the volume at once."),
    confirm: "Attach",
    async submit({ target }) {
      await request("POST", url`/v1/targets/${target}/volumes`, { volume: name });
      return `Attached ${name} to ${target}`;
    },
  });
}

const contents = ({ name, size_bytes, space }) =>
  `Volume ${name} (${bytes(size_bytes)}, of which ${bytes(space.logical_bytes)} written)`;

/** Throws unless all `volumes` are detached. Deleting is a separate decision from taking a disk away from a host. */
async function checkDetached(what, volumes) {
  const volume = volumes.find((it) => it.attached.length > 0);
  if (!volume) return;
  const target = await request("GET", url`/v1/targets/${volume.attached[0].target}`);
  const error = new Error(
    `Cannot ${what}: ${volume.name} is attached to target ${target.name}. ${connectedHosts(target)}`,
  );
  throw Object.assign(error, { impact: "nothing was changed", hint: "detach it first" });
}

/** Leaves the page of an object that no longer exists. */
function leavePage(section, name) {
  if (location.hash === url`#${section}?name=${name}`) location.hash = section;
}

function deleteVolume({ name }) {
  openDialog({
    title: `Delete volume ${name}`,
    async body() {
      const volume = await request("GET", url`/v1/volumes/${name}`);
      await checkDetached(`delete volume ${name}`, [volume]);
      if (volume.backing.type === "image") {
        return [note(`The image ${volume.backing.path} is not modified.`), confirmField(name)];
      }
      const group = await request("GET", url`/v1/groups/${volume.group}`);
      const isLast = isLogStructured(volume) && group.volumes.length === 1;
      return [
        destroys(
          contents(volume),
          isLast && `Its group ${group.name}, with ${count(group.snapshots, "snapshot")} and any schedules`,
          !isLast &&
            volume.snapshots > 0 &&
            `Its data in ${count(volume.snapshots, "snapshot")} of group ${group.name}`,
        ),
        isLogStructured(volume) && note("Clones and backups remain."),
        confirmField(name),
      ];
    },
    confirm: "Delete volume",
    danger: true,
    async submit() {
      await request("DELETE", url`/v1/volumes/${name}`);
      leavePage("volumes", name);
      return `Deleted ${name}`;
    },
  });
}

function deleteGroup({ name }) {
  openDialog({
    title: `Delete group ${name}`,
    async body() {
      const group = await request("GET", url`/v1/groups/${name}`);
      const { volumes } = await request("GET", url`/v1/volumes?group=${name}`);
      await checkDetached(`delete group ${name}`, volumes);
      const all = `${count(volumes.length, "volume")}: ${names(group.volumes)}`;
      return [
        destroys(
          volumes.length > 5 ? all : volumes.map(contents),
          `${count(group.snapshots, "snapshot")}, and any schedules of the group`,
        ),
        note("Clones in other groups and backups remain."),
        confirmField(name),
      ];
    },
    confirm: "Delete group",
    danger: true,
    async submit() {
      await request("DELETE", url`/v1/groups/${name}`);
      leavePage("groups", name);
      return `Deleted group ${name}`;
    },
  });
}

function editLabels({ name, labels }) {
  const value = Object.entries(labels)
    .map((pair) => pair.join("="))
    .join(", ");
  const help =
    "KEY=VALUE, separated by commas. Searches, backups and failovers can select groups by their labels.";
  openDialog({
    title: `Labels of group ${name}`,
    body: () => textField("Labels", "labels", { value, help, required: false }),
    confirm: "Save",
    async submit(values) {
      const change = new Map(Object.keys(labels).map((key) => [key, null]));
      for (const label of values.labels.split(",").filter((it) => it.trim())) {
        const [key, ...rest] = label.trim().split("=");
        change.set(key, rest.join("="));
      }
      if (change.size > 0)
        await request("PATCH", url`/v1/groups/${name}`, { labels: Object.fromEntries(change) });
      return `Saved the labels of ${name}`;
    },
  });
}

/** Returns the actions on a volume as a menu, or with `asButtons` as the controls of its page. */
export function volumeActions(volume, asButtons) {
  const { name, group, attached } = volume;
  const entries = [
    item("Attach", () => attach(volume)),
    attached.length > 0 &&
      item("Detach", () =>
        detach(
          name,
          attached.map((it) => it.target),
        ),
      ),
    item("Resize", () => resize(volume)),
    isLogStructured(volume) && item("Snapshot", () => takeSnapshot(group)),
    isLogStructured(volume) && item("Back up", () => backUp(group)),
  ];
  const settings = [item("QoS limits", () => setLimits("volumes", volume)), isLogStructured(volume) && groupSettings(group)];
  const deletion = !volume.protected && item("Delete", () => deleteVolume(volume), { danger: true });
  return controls(name, entries, settings.flat(), deletion, asButtons);
}

/** Like `volumeActions`, for a group. */
export function groupActions(group, asButtons) {
  const entries = [
    item("Snapshot", () => takeSnapshot(group.name)),
    item("Back up", () => backUp(group.name)),
    item("Edit labels", () => editLabels(group)),
  ];
  const settings = [...groupSettings(group.name), protectionItem("groups", group)];
  const deletion = !group.protected && item("Delete", () => deleteGroup(group), { danger: true });
  return !group.is_block_store && controls(group.name, entries, settings, deletion, asButtons);
}

const groupSettings = (group) => [
  item("Change redundancy", () => setRedundancy(group)),
  item("Schedule snapshots", () => scheduleSnapshots(group)),
  item("Schedule backups", () => scheduleBackups({ group }), { role: "admin" }),
  item("Mirror", () => enableMirror(group), { role: "admin" }),
];

/** Returns one menu, or buttons with a menu for the `settings`. */
function controls(subject, entries, settings, deletion, asButtons) {
  if (!asButtons) return menu(subject, entries, settings, deletion);
  const button = ({ label, run, danger }) => action(label, run, { subject, danger });
  return [entries.filter(Boolean).map(button), settingsMenu(subject, settings), deletion && button(deletion)];
}
