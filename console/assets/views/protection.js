// Snapshot schedules and backups.

import { request, url, use } from "../api.js";
import { openDialog } from "../dialog.js";
import { bytes, duration } from "../format.js";
import {
  Filter,
  action,
  actions,
  card,
  code,
  explained,
  loaded,
  notices,
  problemsFirst,
  table,
  time,
} from "../widgets.js";

const filter = new Filter();
const timeOrNever = (ms) => (ms == null ? "never" : time(ms));

function retention(rules) {
  const periods = ["last", "hourly", "daily", "weekly"].filter((period) => rules[period] > 0);
  return (
    periods.map((period) => `${rules[period]} ${period === "last" ? "latest" : period}`).join(", ") || "all"
  );
}

function scheduleTable({ schedules }) {
  const state = (it) => (it.paused ? "paused" : it.failure ? "failed" : it.overdue ? "overdue" : "ok");
  const columns = {
    Group: (it) => it.group,
    State: (it) => explained(state(it), it.failure),
    Interval: (it) => duration(it.interval_seconds * 1000),
    Retention: (it) => retention(it.retention),
    Snapshots: (it) => it.snapshots,
    Last: (it) => timeOrNever(it.last_snapshot_ms),
    Next: (it) => (it.paused ? "-" : time(it.next_ms)),
  };
  const rows = problemsFirst(filter.apply(schedules, "group"), (it) => state(it) === "ok");
  return table(rows, columns, "None found. See ", code("ashlar schedule set"), ".");
}

function backedUpTable({ repositories }) {
  const groups = repositories.flatMap(({ name, groups }) =>
    groups.map((it) => ({ ...it, repository: name })),
  );
  const state = (it) =>
    it.error ? "failed" : it.overdue ? "overdue" : it.last_success_ms == null ? "pending" : "ok";
  const columns = {
    Group: (it) => it.group,
    State: (it) => explained(state(it), it.error),
    Repository: (it) => it.repository,
    Interval: (it) => (it.schedule ? duration(it.schedule.interval_seconds * 1000) : "not scheduled"),
    Retention: (it) => (it.schedule ? retention(it.schedule.retention) : "-"),
    "Last backup": (it) => timeOrNever(it.last_success_ms),
    Uploaded: (it) => bytes(it.last_uploaded_bytes),
  };
  const rows = problemsFirst(filter.apply(groups, "group"), (it) => state(it) === "ok");
  return table(rows, columns, "None found. See ", code("ashlar backup schedule"), ".");
}

/** Lists a repository once. It is not polled, because providers charge for requests. */
function listBackups({ name }) {
  const columns = {
    Backup: (it) => [it.name, " ", it.corrupt && explained("corrupt")],
    Created: (it) => time(it.created_ms),
    Size: (it) => bytes(it.size_bytes),
    Uploaded: (it) => bytes(it.uploaded_bytes),
  };
  openDialog({
    title: `Backups in ${name}`,
    wide: true,
    async body() {
      const { backups, warnings } = await request("GET", url`/v1/backup/repositories/${name}/backups`);
      return [
        notices(warnings),
        table(
          backups.sort((a, b) => b.created_ms - a.created_ms),
          columns,
          "No backups found.",
        ),
      ];
    },
  });
}

function repositoryTable({ repositories }) {
  const columns = {
    Name: (it) => it.name,
    Location: (it) => code(it.url),
    Encrypted: (it) => (it.encrypted ? "yes" : "no"),
    Actions: (it) =>
      actions(action("List backups", () => listBackups(it), { role: "viewer", subject: it.name })),
  };
  return table(repositories, columns, "No repositories. See ", code("ashlar backup repository add"), ".");
}

export function protectionPage() {
  const repositories = use("/v1/backup/repositories");
  return [
    actions(filter.input("Filter groups")),
    card("Snapshot schedules", loaded(use("/v1/schedules"), scheduleTable)),
    card("Backups", loaded(repositories, backedUpTable)),
    card("Backup repositories", loaded(repositories, repositoryTable)),
  ];
}
