// The dialogs that schedule snapshots and backups.

import { request, url } from "../api.js";
import { caution, intervalField, lookupField, numberField, openDialog, selectField } from "../dialog.js";
import { h } from "../dom.js";
import { count } from "../format.js";
import { note } from "../widgets.js";
import { listRepositories } from "./backups.js";

const PERIODS = { last: "Latest", hourly: "Hourly", daily: "Daily", weekly: "Weekly", monthly: "Monthly" };

function retentionFields(noun, rules) {
  const fields = Object.entries(PERIODS).map(([name, label]) => numberField(label, name, rules[name]));
  return h("fieldset.field", {}, h("legend", {}, `${noun} to retain`), h("div.counts", {}, fields));
}

const retentionOf = (values) =>
  Object.fromEntries(Object.keys(PERIODS).map((name) => [name, Number(values[name])]));

async function findSchedule(group) {
  const { schedules } = await request("GET", url`/v1/schedules?search=${group}`);
  return schedules.find((it) => it.group === group);
}

/** A dialog that did not show the present schedule must not replace it, because its retention deletes data. */
const alreadyScheduled = (group) =>
  Object.assign(new Error(`Group ${group} has such a schedule already.`), {
    impact: "nothing was changed",
    hint: "edit the schedule in its row on the Protection page",
  });

/** Sets the snapshot schedule of the group `chosen`. Without it, asks for a group. */
export function scheduleSnapshots(chosen) {
  openDialog({
    title: chosen ? `Schedule snapshots of ${chosen}` : "Schedule snapshots",
    async body() {
      const present = chosen && (await findSchedule(chosen));
      return [
        caution(
          present?.snapshots > 0 &&
            `The schedule has ${count(present.snapshots, "snapshot")}. Those that the new rules do not retain are deleted.`,
        ),
        !chosen && lookupField("Group", "group", "groups"),
        intervalField("Take a snapshot", "interval", present?.interval_seconds ?? 3600),
        retentionFields("Snapshots", present?.retention ?? { hourly: 24, daily: 7 }),
        note("Only the newest snapshot of an hour, day, week or month is retained. Use Latest to retain those between."),
      ];
    },
    confirm: "Save",
    async submit({ group = chosen, interval, ...counts }) {
      if (!chosen && (await findSchedule(group))) throw alreadyScheduled(group);
      const body = { interval_seconds: Number(interval), retention: retentionOf(counts) };
      await request("PUT", url`/v1/groups/${group}/schedule`, body);
      return `Scheduled snapshots of ${group}`;
    },
  });
}

/** Schedules backups. A row of the backups has all three fields; a missing group or repository is asked for. */
export function scheduleBackups({ group: chosen, repository: fixed, own_schedule: present } = {}) {
  openDialog({
    title: chosen ? `Schedule backups of ${chosen}` : "Schedule backups",
    body: async () => [
      caution(present && "Scheduled backups that the new rules do not retain are deleted."),
      !chosen && lookupField("Group", "group", "groups"),
      !fixed && selectField("Repository", "repository", (await listRepositories()).map((it) => [it.name])),
      intervalField("Back up", "interval", present?.interval_seconds ?? 86400),
      intervalField("Download and verify one backup", "verify", present?.verify_interval_seconds, "Never"),
      retentionFields("Backups", present?.retention ?? {}),
      note("Without a number, all backups are retained."),
    ],
    confirm: "Save",
    async submit({ group = chosen, repository = fixed, interval, verify, ...counts }) {
      const groups = (await listRepositories()).find((it) => it.name === repository)?.groups ?? [];
      if (!present && groups.some((it) => it.group === group && it.own_schedule)) throw alreadyScheduled(group);
      await request("PUT", url`/v1/backup/repositories/${repository}/schedules/${group}`, {
        interval_seconds: Number(interval),
        verify_interval_seconds: Number(verify) || null,
        retention: retentionOf(counts),
      });
      return `Scheduled backups of ${group}`;
    },
  });
}

function unschedule(noun, group, path) {
  openDialog({
    title: `Remove the ${noun} schedule of ${group}`,
    body: () => note(`No data is lost: the existing ${noun}s remain.`),
    confirm: "Remove schedule",
    submit: () => request("DELETE", path).then(() => `Removed the ${noun} schedule of ${group}`),
  });
}

export const unscheduleSnapshots = (group) => unschedule("snapshot", group, url`/v1/groups/${group}/schedule`);

export const unscheduleBackups = ({ group, repository }) =>
  unschedule("backup", group, url`/v1/backup/repositories/${repository}/schedules/${group}`);
