// Operations with their progress, and the event log.

import { lostData } from "../actions/backups.js";
import { may, project, request, url, use, useStatus } from "../api.js";
import { caution, openDialog } from "../dialog.js";
import { h, redraw } from "../dom.js";
import { count, duration } from "../format.js";
import { List } from "../lists.js";
import {
  action,
  actions,
  badge,
  card,
  chooser,
  explained,
  loaded,
  note,
  progress,
  table,
  time,
} from "../widgets.js";

const SEVERITIES = [
  ["info", "All events"],
  ["warning", "Warnings and errors"],
  ["error", "Errors"],
];

const CANCELLABLE = ["backup", "restore", "verify_backup", "prune_backups", "check", "optimize", "flatten"];

const operationList = new List("operations");
let severity = "info";
// The value of `before` for each page after the first, up to the one that is shown.
let cursors = [];

/** Shows the rebuild and the scrub of a status report. */
export function backgroundWork({ rebuild, scrub }) {
  const rows = [
    rebuild && {
      ...rebuild,
      name: [`Copying ${rebuild.groups ? count(rebuild.groups, "group") : "data"}`, ...rebuild.causes].join(", "),
    },
    scrub?.running && { ...scrub, name: "Scrub" },
  ];
  const columns = {
    Task: (it) => it.name,
    Progress: progress,
    "Time left": (it) => duration(it.remaining_ms),
  };
  return table(rows.filter(Boolean), columns, "No rebuild, move or scrub is reported.");
}

function cancel({ id, kind, description }) {
  openDialog({
    title: `Cancel operation ${id}`,
    body: () =>
      caution(
        `This stops: ${description}.`,
        kind === "restore" && "The volumes restored so far are deleted.",
      ),
    confirm: "Stop operation",
    danger: true,
    submit: () => request("DELETE", url`/v1/operations/${id}`).then(() => `Cancelling operation ${id}`),
  });
}

function operationTable({ operations }) {
  const isRunning = (it) => it.ended_ms == null;
  const rows = operations.toSorted((a, b) => isRunning(b) - isRunning(a) || b.id - a.id);
  const columns = {
    Number: (it) => it.id,
    Operation: (it) => it.description,
    Node: (it) => it.nodes.join(", "),
    State: (it) => explained(it.state, it.loss ? lostData(it.loss).join("; ") : (it.failure ?? it.remark)),
    Progress: (it) =>
      isRunning(it) ? progress(it) : h("span.nowrap", {}, `took ${duration(it.ended_ms - it.started_ms)}`),
    Started: (it) => time(it.started_ms),
    Actions:
      may("operator") &&
      ((it) =>
        actions(
          isRunning(it) &&
            CANCELLABLE.includes(it.kind) &&
            action("Cancel", () => cancel(it), { subject: `operation ${it.id}` }),
        )),
  };
  return operationList.local(rows, "description", columns, "No recent operations.");
}

export function operationsPage() {
  return [
    !project() && card("Rebuilds, moves and scrubs", loaded(useStatus(), backgroundWork)),
    card("Operations", loaded(use("/v1/operations", 2000), operationTable), operationList.searchBox()),
  ];
}

export function eventTable({ events }) {
  const columns = {
    Time: (event) => time(event.time_ms),
    Severity: (event) => badge(event.severity),
    Event: ({ message, evicted_before: evicted }) => [
      message,
      evicted > 0 && note(`The log no longer has the ${count(evicted, "event")} before this one.`),
    ],
    Token: (event) => event.actor ?? "-",
    Node: (event) => event.node ?? "-",
  };
  return table(events, columns, "No events.");
}

export function eventsPage() {
  const events = use(
    `/v1/events?limit=50&severity=${severity}${cursors.length ? `&before=${cursors.at(-1)}` : ""}`,
  );
  const older = events.data?.next_before;
  const pager = (label, next) => {
    const turn = () => {
      cursors = next;
      redraw();
    };
    return action(label, turn, { role: "viewer" });
  };
  return card(
    "Event log",
    loaded(events, eventTable),
    chooser("Severity", SEVERITIES, severity, (value) => ([severity, cursors] = [value, []])),
    cursors.length > 0 && pager("Newer", cursors.slice(0, -1)),
    older != null && pager("Older", [...cursors, older]),
  );
}
