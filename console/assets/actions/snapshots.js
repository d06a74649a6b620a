// The dialogs that create, restore, clone and delete snapshots.

import { prefix, request, url } from "../api.js";
import {
  caution,
  checkField,
  confirmField,
  destroys,
  lookupField,
  openDialog,
  selectField,
  textField,
} from "../dialog.js";
import { bytes, names, policy, time } from "../format.js";
import { item, menu, note, notices } from "../widgets.js";
import { backUp } from "./backups.js";
import { protectionItem, templateItem } from "./settings.js";

export function takeSnapshot(group) {
  const help = "The snapshot is crash-consistent across all volumes of the group.";
  openDialog({
    title: `Snapshot group ${group}`,
    body: () => textField("Snapshot name", "name", { help }),
    confirm: "Create snapshot",
    submit: async ({ name }) =>
      `Created ${(await request("POST", "/v1/snapshots", { name: `${group}@${name}` })).name}`,
  });
}

/** Returns the name of a volume's version in a snapshot. */
const versionOf = (snapshot, volume) => `${snapshot.name}/${volume.split("/").at(-1)}`;

const volumeField = (volumes) =>
  volumes.length > 1 &&
  selectField(
    "Volume",
    "volume",
    volumes.map((it) => [it]),
  );

/** Returns the message about a new volume. Doubts about its redundancy get a dialog, which does not fade. */
export function announceVolume({ name, redundancy }) {
  const title = `Created ${name} with ${policy(redundancy)}`;
  if (!redundancy.notes?.length) return title;
  openDialog({ title, body: () => notices(redundancy.notes) });
}

export function cloneTemplate({ name, volumes }) {
  openDialog({
    title: `Clone template ${name}`,
    body: () => [volumeField(volumes.map((it) => it.name)), textField("Name of the clone", "name", { value: prefix() })],
    confirm: "Clone",
    submit: async ({ name, volume = volumes[0].name }) =>
      announceVolume(await request("POST", "/v1/clones", { from: volume, name })),
  });
}

function clone(snapshot, volumes) {
  const help = `${snapshot.group}/NAME, or any other name for a clone in a new group.`;
  openDialog({
    title: `Clone from ${snapshot.name}`,
    body: () => [volumeField(volumes), textField("Name of the clone", "name", { help, value: prefix() })],
    confirm: "Clone",
    submit: async ({ name, volume = volumes[0] }) =>
      announceVolume(await request("POST", "/v1/clones", { from: versionOf(snapshot, volume), name })),
  });
}

function attach(snapshot, volumes) {
  const help = "Its hosts can read the snapshot at once, but not change it.";
  openDialog({
    title: `Attach ${snapshot.name} read-only`,
    body: () => [volumeField(volumes), lookupField("Target", "target", "targets", help)],
    confirm: "Attach",
    async submit({ target, volume = volumes[0] }) {
      await request("POST", url`/v1/targets/${target}/snapshots`, { volume: versionOf(snapshot, volume) });
      return `Attached ${versionOf(snapshot, volume)} to ${target}`;
    },
  });
}

/** Restores all volumes of `snapshot`, or `only` one. */
function restore(snapshot, only) {
  const volumes = only ? [only] : snapshot.volumes.map((it) => it.volume);
  const subject = only ?? snapshot.group;
  openDialog({
    title: `Restore ${only ? "volume" : "group"} ${subject}`,
    async body() {
      const current = (await request("GET", url`/v1/volumes?group=${snapshot.group}`)).volumes;
      const attached = current.filter((it) => volumes.includes(it.name) && it.attached.length > 0);
      return [
        destroys(`All writes to ${names(volumes)} that no snapshot contains`),
        note(
          `The contents and sizes return to ${snapshot.name} of ${time(snapshot.created_ms)}. `,
          "All snapshots remain, and other volumes are not affected.",
        ),
        attached.length > 0 && [
          caution(
            `Still attached: ${names(attached.map((it) => it.name))}.`,
            "A host that has a restored volume mounted corrupts it with its cached data.",
          ),
          checkField("No host has it mounted", "force", { required: true }),
        ],
        confirmField(subject),
      ];
    },
    confirm: "Restore",
    danger: true,
    async submit({ force }) {
      await request("POST", url`/v1/snapshots/${snapshot.name}/restore`, {
        force: Boolean(force),
        volume: only?.split("/").at(-1),
      });
      return `Restored ${names(volumes)} to ${snapshot.name}`;
    },
  });
}

function deleteSnapshot({ name, created_ms, volumes, clones, exclusive_bytes }) {
  openDialog({
    title: `Delete snapshot ${name}`,
    body: () => [
      destroys(`The state of ${names(volumes.map((it) => it.volume))} at ${time(created_ms)}`),
      note(
        "The volumes are not affected. ",
        clones.length > 0
          ? `Its clones remain, and retain the data that they share: ${names(clones)}.`
          : `Space to be freed: ${bytes(exclusive_bytes)}.`,
      ),
    ],
    confirm: "Delete snapshot",
    danger: true,
    submit: () => request("DELETE", url`/v1/snapshots/${name}`).then(() => `Deleted ${name}`),
  });
}

/** Returns the menu of a snapshot, on the page of its group or of one `volume`. */
export function snapshotActions(snapshot, volume) {
  const volumes = volume ? [volume] : snapshot.volumes.map((it) => it.volume);
  return menu(
    snapshot.name,
    item("Clone", () => clone(snapshot, volumes)),
    item("Attach read-only", () => attach(snapshot, volumes)),
    item("Back up", () => backUp(snapshot.name)),
    protectionItem("snapshots", snapshot),
    templateItem(snapshot),
    item(volume ? "Restore this volume" : "Restore the group", () => restore(snapshot, volume), {
      danger: true,
    }),
    !snapshot.protected && item("Delete", () => deleteSnapshot(snapshot), { danger: true }),
  );
}
