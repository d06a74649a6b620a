// Paired clusters and mirrored groups. This node asks the other clusters; the browser never does.

import { use } from "../api.js";
import { h } from "../dom.js";
import { bytes, duration, words } from "../format.js";
import { Filter, card, code, explained, loaded, note, problemsFirst, table } from "../widgets.js";

const filter = new Filter();

/** Links to the console at an address that another cluster has supplied, if it is just a host and a port. */
function consoleLink(address) {
  if (!/^([\w.-]+|\[[\da-f:.]+\]):\d+$/i.test(address)) return address;
  return h("a", { href: `https://${address}/`, target: "_blank", rel: "noreferrer" }, address);
}

export function remoteTable({ remotes }) {
  const columns = {
    Cluster: (remote) => remote.name,
    Health: (remote) => explained(remote.reachable ? remote.health : "unreachable", remote.error),
    "Mirrored groups": (remote) => remote.mirrors,
    "Highest known lag": (remote) => (remote.mirrors > 0 ? duration(remote.lag_ms) : "-"),
    Console: (remote) => h("div.wrap", {}, remote.addresses.slice(0, 3).map(consoleLink)),
  };
  return table(remotes, columns, "No cluster is paired. Start with ", code("ashlar remote token"), ".");
}

function mirrorTable({ mirrors }) {
  const columns = {
    Group: (it) => it.group,
    "Role here": (it) => words(it.role),
    "Other side": (it) => [it.remote, note(words(it.remote_role ?? "unknown"))],
    State: (it) => explained(it.state, it.detail),
    Lag: (it) => [duration(it.lag_ms), note(`limit ${duration(it.lag_limit_ms)}`)],
    Interval: (it) => duration(it.interval_ms),
    Transfer: (it) => (it.transfer_bytes == null ? "-" : `${bytes(it.transfer_bytes)} so far`),
  };
  const rows = problemsFirst(filter.apply(mirrors, "group"), (it) => it.state === "ok");
  return table(rows, columns, "None found. See ", code("ashlar mirror enable"), ".");
}

export function sitesPage() {
  return [
    card("Paired clusters", loaded(use("/v1/remotes"), remoteTable)),
    card(
      "Mirrored groups",
      loaded(use("/v1/mirrors"), mirrorTable),
      filter.input("Filter groups"),
    ),
  ];
}
