// Paired clusters and mirrored groups. This node asks the other clusters; the browser never does.

import { awaitsActivation, mirrorActions, remoteActions } from "../actions/mirrors.js";
import { createPairingToken, enableMirror, pair } from "../actions/pairing.js";
import { may, project, use } from "../api.js";
import { h } from "../dom.js";
import { bytes, duration, words } from "../format.js";
import { List } from "../lists.js";
import {
  action,
  actions,
  card,
  explained,
  findingList,
  labelTags,
  loaded,
  note,
  objectLink,
  problemsFirst,
  table,
} from "../widgets.js";

const FINDINGS_MAX = 3;
const list = new List("groups");

/** Links to the console at an address that another cluster has supplied, if it is just a host and a port. */
function consoleLink(address) {
  if (!/^([\w.-]+|\[[\da-f:.]+\]):\d+$/i.test(address)) return address;
  return h("a", { href: `https://${address}/`, target: "_blank", rel: "noreferrer" }, address);
}

/** Lists the paired clusters. With their `mirrors`, it offers the failover of a site. */
export function remoteTable({ remotes }, mirrors) {
  const columns = {
    Cluster: (remote) => remote.name,
    Health: (remote) => explained(remote.reachable ? remote.health : "unreachable", remote.error),
    "Mirrored groups": (remote) => remote.mirrors,
    "Highest known lag": (remote) => (remote.mirrors > 0 ? duration(remote.lag_ms) : "-"),
    Console: (remote) => h("div.wrap", {}, remote.addresses.slice(0, 3).map(consoleLink)),
    Actions: mirrors && may("operator") && ((remote) => actions(remoteActions(remote, mirrors))),
  };
  return table(remotes, columns, "No cluster is paired. An admin creates a token in one cluster, and enters it in the other.");
}

function mirrorTable({ mirrors }) {
  const columns = {
    Group: (it) => [objectLink("groups", it.group), labelTags(it.labels)],
    "Role here": (it) => [
      words(it.role),
      awaitsActivation(it) && note("targets inactive"),
      it.exports.conflicts.map((conflict) => note(conflict)),
    ],
    "Other side": (it) => [it.remote, note(words(it.remote_role ?? "unknown"))],
    State: (it) => explained(it.state, it.finding?.cause),
    Lag: (it) => [duration(it.lag_ms), note(`limit ${duration(it.lag_limit_ms)}`)],
    Interval: (it) => duration(it.interval_ms),
    Transfer: (it) => (it.transfer_bytes == null ? "-" : `${bytes(it.transfer_bytes)} so far`),
    Actions: may("operator") && ((it) => actions(mirrorActions(it))),
  };
  const rows = problemsFirst(mirrors, (it) => it.state === "ok");
  const findings = list.filter(rows, "group").flatMap((it) => it.finding ?? []);
  return [list.local(rows, "group", columns, "No group is mirrored."), findingList(findings.slice(0, FINDINGS_MAX))];
}

export function sitesPage() {
  const mirrors = use("/v1/mirrors");
  return [
    !project() &&
      card(
        "Paired clusters",
        loaded(use("/v1/remotes"), (data) => remoteTable(data, mirrors.data?.mirrors ?? [])),
        action("Create pairing token", createPairingToken, { role: "admin" }),
        action("Pair with a token", pair, { role: "admin" }),
      ),
    card(
      "Mirrored groups",
      loaded(mirrors, mirrorTable),
      list.searchBox(),
      action("Mirror a group", () => enableMirror(), { role: "admin", primary: true }),
    ),
  ];
}
