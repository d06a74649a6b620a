// Targets, hosts and connection instructions.

import { request, url, use } from "../api.js";
import { choiceField, openDialog, textField, toast } from "../dialog.js";
import { h } from "../dom.js";
import { bytes, duration } from "../format.js";
import {
  Filter,
  action,
  card,
  chooser,
  code,
  facts,
  link,
  loaded,
  note,
  notices,
  table,
} from "../widgets.js";

const targetFilter = new Filter();
const hostFilter = new Filter();
let chosenSystem = null;

function createTarget() {
  openDialog({
    title: "Create target",
    body: () => textField("Name", "name", { help: "A new target admits no host until you allow one." }),
    confirm: "Create",
    submit: ({ name }) => request("POST", "/v1/targets", { name }).then(() => `Created target ${name}`),
  });
}

function addHost() {
  openDialog({
    title: "Add host",
    body: () => [
      textField("Name", "name"),
      textField("Host NQN", "nqn", {
        required: false,
        help: "For NVMe/TCP. On Linux, see /etc/nvme/hostnqn.",
      }),
      textField("Initiator IQN", "iqn", {
        required: false,
        help: "For iSCSI. On Linux, see /etc/iscsi/initiatorname.iscsi.",
      }),
    ],
    confirm: "Add",
    async submit({ name, nqn, iqn }) {
      await request("POST", "/v1/hosts", { name, nqn: nqn.trim() || null, iqn: iqn.trim() || null });
      return `Added host ${name}`;
    },
  });
}

function allowHost(target) {
  openDialog({
    title: `Allow a host on ${target.name}`,
    async body() {
      const { hosts } = await request("GET", "/v1/hosts");
      const options = hosts.filter(({ name }) => !target.hosts.includes(name)).map(({ name }) => [name]);
      if (options.length === 0) throw new Error("There is no further host. Add one on the Targets page.");
      return choiceField("Host", "host", options, "It gets access to all volumes of the target.");
    },
    confirm: "Allow",
    submit: ({ host }) =>
      request("POST", url`/v1/targets/${target.name}/hosts`, { host }).then(() => `Allowed ${host}`),
  });
}

const allowed = (target) => (target.any_host ? "any host" : target.hosts.join(", ") || "no host");

function nvmeKeys({ dhchap, tls, rotating }) {
  const method = dhchap?.bidirectional ? "bidirectional DH-HMAC-CHAP" : "DH-HMAC-CHAP";
  return [dhchap && method, tls && "TLS", rotating && "rotating"].filter(Boolean).join(", ") || "none";
}

export function targetsPage() {
  const targetColumns = {
    Name: (target) => link(url`#targets?name=${target.name}`, target.name),
    NQN: (target) => code(target.nqn),
    Volumes: (target) => target.namespaces.length,
    "Allowed hosts": allowed,
    Connections: (target) =>
      target.unreported_nodes?.length ? `at least ${target.connections}` : target.connections,
  };
  const hostColumns = {
    Name: (host) => host.name,
    NQN: (host) => code(host.nqn ?? "-"),
    IQN: (host) => code(host.iqn ?? "-"),
    CHAP: (host) => host.chap,
    "NVMe keys": nvmeKeys,
    Targets: (host) => host.targets.join(", ") || "-",
  };
  return [
    card(
      "All targets",
      loaded(use("/v1/targets"), ({ targets }) =>
        table(targetFilter.apply(targets), targetColumns, "No targets found."),
      ),
      targetFilter.input("Filter targets"),
      action("Create target", createTarget, { primary: true }),
    ),
    card(
      "Hosts",
      loaded(use("/v1/hosts"), ({ hosts }) => table(hostFilter.apply(hosts), hostColumns, "No hosts found.")),
      hostFilter.input("Filter hosts"),
      action("Add host", addHost),
    ),
  ];
}

function step({ description, commands }) {
  const text = commands.join("\n");
  const copy = () =>
    navigator.clipboard
      .writeText(text)
      .then(
        () => "Copied",
        () => "The browser refused to copy",
      )
      .then(toast);
  const button = action("Copy", copy, { role: "viewer", subject: `commands: ${description}` });
  return h(
    "div",
    {},
    note(description),
    commands.length > 0 && h("div.commands", {}, h("pre", {}, text), button),
  );
}

function instructions({ nvme, iscsi, notes }) {
  const systems = [...nvme.map((it) => ({ ...it, heading: `NVMe/TCP: ${it.heading}` })), ...iscsi];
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

function connectedHosts({ controllers, sessions, unreported_nodes = [] }) {
  const columns = {
    Host: (it) => it.host ?? code(it.host_nqn ?? it.initiator),
    Protocol: (it) => ("tsih" in it ? "iSCSI" : "NVMe/TCP"),
    "Connected for": (it) => duration(it.age_ms),
  };
  return [
    notices(
      unreported_nodes.map((node) => `The hosts on node ${node} are unknown, because it does not report.`),
    ),
    table([...controllers, ...sessions], columns, "None reported."),
  ];
}

export function targetPage(name) {
  const help = use(url`/v1/targets/${name}/connect-help`, 10_000);
  const columns = {
    Volume: (it) => link(url`#volumes?name=${it.volume}`, it.volume),
    "Namespace and LUN": (it) => it.nsid,
    Size: (it) => bytes(it.size_bytes),
  };
  return loaded(use(url`/v1/targets/${name}`), (target) => [
    card(
      "Target",
      facts({
        NQN: code(target.nqn),
        IQN: code(target.iqn),
        "Allowed hosts": allowed(target),
        TLS: target.tls,
      }),
      action("Allow host", () => allowHost(target)),
    ),
    h("div.columns", {}, [
      card("Attached volumes", table(target.namespaces, columns, "Attach one on the Volumes page.")),
      card("Connected hosts", connectedHosts(target)),
    ]),
    card("Connect a host", loaded(help, instructions)),
  ]);
}
