// The dialogs that create, restore, verify and delete backups.

import { request, url } from "../api.js";
import {
  caution,
  checkField,
  confirmField,
  destroys,
  followOperation,
  lookupField,
  openDialog,
  redundancyField,
  redundancyOf,
  selectField,
  textField,
} from "../dialog.js";
import { bytes, names, time } from "../format.js";
import { item, menu, note } from "../widgets.js";

async function runJob(repository, job, show) {
  return followOperation(await request("POST", url`/v1/backup/repositories/${repository}/jobs`, job), show);
}

/** Returns the repositories. Throws if there is none. */
export async function listRepositories() {
  const { repositories } = await request("GET", "/v1/backup/repositories");
  if (repositories.length > 0) return repositories;
  const hint = "an admin adds one on the Protection page";
  throw Object.assign(new Error("There is no backup repository."), { hint });
}

/** Backs up `source`, which is a group or a snapshot. Without it, asks for a group. */
export function backUp(source) {
  openDialog({
    title: source ? `Back up ${source.includes("@") ? "snapshot" : "group"} ${source}` : "Back up a group",
    async body() {
      const repositories = await listRepositories();
      return [
        !source && lookupField("Group", "group", "groups"),
        selectField(
          "Repository",
          "repository",
          repositories.map((it) => [it.name]),
        ),
        checkField("Full backup", "full", {
          help: "Upload all data, not only the changes since the last backup.",
        }),
      ];
    },
    confirm: "Back up",
    async submit({ repository, full, group = source }, show) {
      const done = await runJob(repository, { type: "create", source: group, full: Boolean(full) }, show);
      return `Backed up ${group}: ${bytes(done.transferred_bytes)} uploaded`;
    },
  });
}

/** Describes the data that a restore has replaced by zeros, one line per volume. */
export function lostData({ volumes, volume_count }) {
  const range = (it) => `${it.offset_bytes} to ${it.offset_bytes + it.length_bytes}`;
  const lines = volumes.map(
    (it) => `${it.volume} lacks ${bytes(it.lost_bytes)}, in the byte ranges ${names(it.ranges.map(range))}`,
  );
  return volume_count > volumes.length
    ? [...lines, `${volume_count - volumes.length} more volumes lack data`]
    : lines;
}

function restore(repository, { name, created_ms, size_bytes, corrupt }) {
  const [group] = name.split("@");
  const help = "By default that of the original group, like its other settings.";
  openDialog({
    title: `Restore backup ${name}`,
    body: async () => [
      note(
        `Creates a new group with the data of ${time(created_ms)} (${bytes(size_bytes)}). Nothing is overwritten.`,
      ),
      textField("Name of the new group", "to", { value: `${group}-restored` }),
      await redundancyField("As backed up", help),
      corrupt && [
        caution("This backup needs a damaged object, so a complete restore will fail."),
        checkField("Restore damaged data as zeros", "skip", {
          help: "The lost ranges are listed afterwards.",
        }),
      ],
    ],
    confirm: "Restore",
    async submit({ to, redundancy, skip }, show) {
      const job = {
        type: "restore",
        backup: name,
        to,
        skip_damaged: Boolean(skip),
        ...redundancyOf(redundancy),
      };
      const { loss } = await runJob(repository, job, show);
      if (!loss) return `Restored ${name} to group ${to}`;
      throw Object.assign(new Error(`Group ${to} was restored with lost data:`), {
        problems: lostData(loss),
      });
    },
  });
}

function verify(repository, { name }) {
  openDialog({
    title: `Verify backup ${name}`,
    body: () => note("Downloads all data of the backup, and checks it. The provider may charge for that."),
    confirm: "Verify",
    submit: (_, show) =>
      runJob(repository, { type: "verify", backup: name }, show).then(() => `${name} is intact`),
  });
}

function deleteBackup(repository, { name, created_ms }) {
  const [group] = name.split("@");
  openDialog({
    title: `Delete backup ${name}`,
    body: () => [
      destroys(`The backup of group ${group} from ${time(created_ms)} in repository ${repository}`),
      note("The other backups are not affected."),
      confirmField(group),
    ],
    confirm: "Delete backup",
    danger: true,
    submit: (_, show) =>
      runJob(repository, { type: "delete", backup: name }, show).then(() => `Deleted ${name}`),
  });
}

export const backupActions = (repository, backup) =>
  menu(
    backup.name,
    item("Restore", () => restore(repository, backup)),
    item("Verify", () => verify(repository, backup)),
    item("Delete", () => deleteBackup(repository, backup), { role: "admin", danger: true }),
  );
