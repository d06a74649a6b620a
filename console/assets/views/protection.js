// Snapshot schedules and backups.

import { backUp, backupActions } from "../actions/backups.js";
import { may, url, use } from "../api.js";
import { bytes, count, duration } from "../format.js";
import { List } from "../lists.js";
import {
  action,
  actions,
  badge,
  card,
  code,
  explained,
  loaded,
  notices,
  objectLink,
  problemsFirst,
  table,
  time,
} from "../widgets.js";

const [schedules, backedUp, backups] = ["schedules", "groups", "backups"].map((it) => new List(it));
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
  };
  const ifEmpty = ["No schedules yet. See ", code("ashlar schedule set"), "."];
  return schedules.fetched("/v1/schedules", () => columns, { ifEmpty });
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
  };
  const rows = problemsFirst(groups, (it) => state(it) === "ok");
  return backedUp.local(rows, "group", columns, "No group is backed up yet.");
}

function repositoryTable({ repositories }) {
  const columns = {
    Name: (it) => objectLink("protection", it.name),
    Location: (it) => code(it.url),
    Encrypted: (it) => (it.encrypted ? "yes" : "no"),
    Groups: (it) => it.groups.length,
  };
  return table(repositories, columns, "No repositories. See ", code("ashlar backup repository add"), ".");
}

export function protectionPage() {
  const repositories = use("/v1/backup/repositories", 10_000);
  return [
    card("Backup repositories", loaded(repositories, repositoryTable)),
    card(
      "Backups",
      loaded(repositories, backedUpTable),
      backedUp.searchBox(),
      action("Back up", () => backUp(), { primary: true }),
    ),
    card("Snapshot schedules", scheduleTable(), schedules.searchBox()),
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
