// Snapshot schedules and backups.

import { backUp, backupActions } from "../actions/backups.js";
import { addRepository, removeRepository } from "../actions/repositories.js";
import { scheduleBackups, scheduleSnapshots, unscheduleBackups, unscheduleSnapshots } from "../actions/schedules.js";
import { groupActions } from "../actions/volumes.js";
import { may, url, use } from "../api.js";
import { bytes, count, duration, names, policy } from "../format.js";
import { List } from "../lists.js";
import {
  action,
  actions,
  badge,
  card,
  code,
  explained,
  item,
  loaded,
  menu,
  notices,
  objectLink,
  problemsFirst,
  table,
  time,
} from "../widgets.js";

const [schedules, backedUp, backups] = ["schedules", "groups", "backups"].map((it) => new List(it));
const withoutCopy = new List("groups");
const timeOrNever = (ms) => (ms == null ? "never" : time(ms));

function retention(rules) {
  const periods = ["last", "hourly", "daily", "weekly", "monthly"].filter((period) => rules[period] > 0);
  return (
    periods.map((period) => `${rules[period]} ${period === "last" ? "latest" : period}`).join(", ") || "all"
  );
}

function scheduleTable() {
  const state = (it) => (it.paused ? "paused" : it.failure ? "failed" : it.overdue ? "overdue" : "ok");
  const columns = {
    Group: (it) => objectLink("groups", it.group),
    State: (it) => explained(state(it), it.failure),
    Interval: (it) => duration(it.interval_seconds * 1000),
    Retention: (it) => retention(it.retention),
    Snapshots: (it) => it.snapshots,
    Last: (it) => timeOrNever(it.last_snapshot_ms),
    Next: (it) => (it.paused ? "-" : time(it.next_ms)),
    Actions: may("operator") && ((it) => actions(scheduleMenu(it))),
  };
  return schedules.fetched("/v1/schedules", () => columns);
}

const scheduleMenu = ({ group }) =>
  menu(
    `snapshots of ${group}`,
    item("Edit schedule", () => scheduleSnapshots(group)),
    item("Remove schedule", () => unscheduleSnapshots(group)),
  );

const backedUpMenu = (row) =>
  menu(
    `backups of ${row.group} in ${row.repository}`,
    item(row.own_schedule ? "Edit schedule" : "Add schedule", () => scheduleBackups(row), { role: "admin" }),
    row.own_schedule && item("Remove schedule", () => unscheduleBackups(row)),
  );

function withoutCopyTable() {
  const columns = () => ({
    Group: (it) => objectLink("groups", it.name),
    Volumes: (it) => names(it.volumes, 3),
    Size: (it) => bytes(it.size_bytes),
    Redundancy: policy,
    Snapshots: (it) => it.snapshots,
    Actions: may("operator") && ((it) => actions(groupActions(it))),
  });
  const ifEmpty = "Every group has a backup or a mirror.";
  return withoutCopy.fetched("/v1/groups?without_copy=true", columns, { ifEmpty, hasLabels: true });
}

function backedUpTable({ repositories }) {
  const groups = repositories.flatMap(({ name, groups }) =>
    groups.map((it) => ({ ...it, repository: name })),
  );
  const state = (it) =>
    it.error
      ? "failed"
      : it.damaged_backups > 0
        ? "damaged"
        : it.overdue
          ? "overdue"
          : it.last_success_ms == null
            ? "pending"
            : "ok";
  const columns = {
    Group: (it) => objectLink("groups", it.group),
    State: (it) =>
      explained(
        state(it),
        it.error ?? (it.damaged_backups > 0 && count(it.damaged_backups, "damaged backup")),
      ),
    Repository: (it) => objectLink("protection", it.repository),
    Interval: (it) => (it.schedule ? duration(it.schedule.interval_seconds * 1000) : "not scheduled"),
    Retention: (it) => (it.schedule ? retention(it.schedule.retention) : "-"),
    "Last backup": (it) => timeOrNever(it.last_success_ms),
    Uploaded: (it) => bytes(it.last_uploaded_bytes),
    Actions: may("operator") && ((it) => actions(backedUpMenu(it))),
  };
  const rows = problemsFirst(groups, (it) => state(it) === "ok");
  return backedUp.local(rows, "group", columns, "No group is backed up yet.");
}

function repositoryTable({ repositories }) {
  const columns = {
    Name: (it) => objectLink("protection", it.name),
    Location: (it) => code(it.url),
    Encrypted: (it) => (it.encrypted ? "yes" : "no"),
    "Old backups": (it) => (it.append_only ? "never deleted by this cluster" : "expire by schedule"),
    Groups: (it) => it.groups.length,
    Actions:
      may("admin") && ((it) => actions(action("Remove", () => removeRepository(it), { subject: it.name, danger: true }))),
  };
  return table(repositories, columns, "No repositories yet.");
}

export function protectionPage() {
  const repositories = use("/v1/backup/repositories", 10_000);
  return [
    card(
      "Backup repositories",
      loaded(repositories, repositoryTable),
      action("Add repository", addRepository, { role: "admin" }),
    ),
    card(
      "Backups",
      loaded(repositories, backedUpTable),
      backedUp.searchBox(),
      action("Schedule backups", () => scheduleBackups(), { role: "admin" }),
      action("Back up", () => backUp(), { primary: true }),
    ),
    card("Snapshot schedules", scheduleTable(), schedules.searchBox(), action("Schedule snapshots", () => scheduleSnapshots())),
    card("Without a backup or a mirror", withoutCopyTable(), withoutCopy.searchBox()),
  ];
}

/** Lists the backups of a repository. That is repeated only after a change, because providers charge for requests. */
export function repositoryPage(name) {
  const listing = use(url`/v1/backup/repositories/${name}/backups`, Infinity);
  const columns = {
    Backup: (it) => it.name,
    State: (it) => badge(it.corrupt ? "damaged" : it.verification_failed ? "failed" : "ok"),
    Created: (it) => time(it.created_ms),
    Verified: (it) => (it.verification_failed ? "failed" : timeOrNever(it.verified_ms)),
    Size: (it) => bytes(it.size_bytes),
    Uploaded: (it) => bytes(it.uploaded_bytes),
    Actions: may("operator") && ((it) => actions(backupActions(name, it))),
  };
  const list = (data) => [
    notices(data.warnings),
    backups.local(
      data.backups.toSorted((a, b) => b.created_ms - a.created_ms),
      "name",
      columns,
      "No backups yet.",
    ),
  ];
  const reload = action("Refresh", () => listing.expire(), { role: "viewer" });
  return card("Backups", loaded(listing, list), backups.searchBox(), reload);
}
