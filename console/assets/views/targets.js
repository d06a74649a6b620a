// Targets, hosts and connection instructions.

import { setLimits } from "../actions/settings.js";
import {
  addHost,
  allowHost,
  createTarget,
  deleteTarget,
  denyHost,
  detach,
  disableChap,
  removeHost,
  setChap,
} from "../actions/targets.js";
import { may, url, use } from "../api.js";
import { h } from "../dom.js";
import { bytes, duration, limits, names } from "../format.js";
import { List } from "../lists.js";
import {
  action,
  actions,
  card,
  chooser,
  code,
  copyable,
  facts,
  item,
  loaded,
  menu,
  note,
  notices,
  objectLink,
  table,
} from "../widgets.js";

const [targets, hosts, namespaces] = ["targets", "hosts", "volumes"].map((it) => new List(it));
let chosenSystem = null;

const allowed = (target) => (target.any_host ? "any host" : names(target.hosts) || "no host");

function nvmeKeys({ dhchap, tls, rotating }) {
  const method = dhchap?.bidirectional ? "bidirectional DH-HMAC-CHAP" : "DH-HMAC-CHAP";
  return [dhchap && method, tls && "TLS", rotating && "rotating"].filter(Boolean).join(", ") || "none";
}

export function targetsPage() {
  const targetColumns = {
    Name: (target) => objectLink("targets", target.name),
    NQN: (target) => code(target.nqn),
    Volumes: (target) => target.namespaces.length,
    "Allowed hosts": allowed,
    Connections: (target) =>
      target.unreported_nodes?.length ? `at least ${target.connections}` : target.connections,
    Actions:
      may("operator") &&
      ((target) =>
        actions(
          menu(
            `target ${target.name}`,
            item("Allow host", () => allowHost(target)),
            item("Delete", () => deleteTarget(target), { danger: true }),
          ),
        )),
  };
  const hostColumns = {
    Name: (host) => host.name,
    NQN: (host) => code(host.nqn ?? "-"),
    IQN: (host) => code(host.iqn ?? "-"),
    CHAP: (host) => host.chap,
    "NVMe keys": nvmeKeys,
    Limits: (host) => limits(host.limits),
    Targets: (host) => names(host.targets) || "-",
    Actions:
      may("operator") &&
      ((host) =>
        actions(
          menu(
            `host ${host.name}`,
            host.iqn && item("Set CHAP secret", () => setChap(host)),
            host.chap !== "none" && item("Disable CHAP", () => disableChap(host), { danger: true }),
            item("QoS limits", () => setLimits("hosts", host)),
            item("Remove", () => removeHost(host), { danger: true }),
          ),
        )),
  };
  return [
    card(
      "All targets",
      targets.fetched("/v1/targets", () => targetColumns),
      targets.searchBox(),
      action("Create target", createTarget, { primary: true }),
    ),
    card(
      "Hosts",
      hosts.fetched("/v1/hosts", () => hostColumns),
      hosts.searchBox(),
      action("Add host", addHost),
    ),
  ];
}

const step = ({ description, commands }) =>
  h("div", {}, note(description), commands.length > 0 && copyable(commands.join("\n"), `commands: ${description}`));

function instructions({ nvme, iscsi, vhost, notes }) {
  const title = (it) => (it.name.endsWith("-rdma") ? it.heading : `NVMe/TCP: ${it.heading}`);
  const systems = [...nvme.map((it) => ({ ...it, heading: title(it) })), ...iscsi, ...vhost];
  const system = systems.find(({ heading }) => heading === chosenSystem) ?? systems[0];
  const options = systems.map(({ heading }) => [heading]);
  return [
    system &&
      h(
        "div",
        {},
        chooser("Host system", options, system.heading, (value) => (chosenSystem = value)),
      ),
    notices(notes),
    system?.steps.map(step),
  ];
}

/** Lists the hosts that are connected to a target. */
export function connectedHosts({ controllers, sessions, vhost_devices = [], unreported_nodes = [] }) {
  const columns = {
    Host: (it) => it.host ?? code(it.host_nqn ?? it.initiator),
    Protocol: (it) => ("queues" in it ? "vhost-user-blk" : "tsih" in it ? "iSCSI" : it.rdma ? "NVMe/RDMA" : "NVMe/TCP"),
    "Connected for": (it) => duration(it.age_ms),
  };
  return [
    notices(
      unreported_nodes.map((node) => `The hosts on node ${node} are unknown, because it does not report.`),
    ),
    table([...controllers, ...sessions, ...vhost_devices], columns, "None reported."),
  ];
}

export function targetPage(name) {
  const help = use(url`/v1/targets/${name}/connect-help`, 10_000);
  const button = (label, subject, run) => actions(action(label, run, { subject }));
  const columns = {
    Volume: (it) =>
      it.volume.includes("@")
        ? [it.volume, " ", h("span.tag", {}, "read-only snapshot")]
        : objectLink("volumes", it.volume),
    "Namespace and LUN": (it) => it.nsid,
    Size: (it) => bytes(it.size_bytes),
    Actions: may("operator") && ((it) => button("Detach", it.volume, () => detach(it.volume, [name]))),
  };
  return loaded(use(url`/v1/targets/${name}`), (target) => {
    const hostColumns = {
      Host: (host) => host,
      Actions: may("operator") && ((host) => button("Deny", host, () => denyHost(target, host))),
    };
    const anyHost = target.any_host && "Any host may connect.";
    return [
      card(
        "Target",
        facts({
          NQN: code(target.nqn),
          IQN: code(target.iqn),
          TLS: target.tls,
          Access: target.read_only ? "read-only" : "read and write",
        }),
        action("Delete", () => deleteTarget(target), { subject: name, danger: true }),
      ),
      card(
        "Attached volumes",
        namespaces.local(target.namespaces, "volume", columns, "Attach one on the Volumes page."),
        namespaces.searchBox(),
      ),
      h("div.columns", {}, [
        card(
          "Allowed hosts",
          [
            anyHost && target.hosts.length > 0 && note(anyHost),
            table(target.hosts, hostColumns, anyHost || "No host may connect."),
          ],
          action("Allow host", () => allowHost(target)),
        ),
        card("Connected hosts", connectedHosts(target)),
      ]),
      card("Connect a host", loaded(help, instructions)),
    ];
  });
}
