// The dialogs that change targets and hosts.

import { prefix, request, url } from "../api.js";
import {
  caution,
  checkField,
  confirmField,
  destroys,
  lookupField,
  openDialog,
  selectField,
  showSecrets,
  textField,
} from "../dialog.js";
import { count, names } from "../format.js";
import { note } from "../widgets.js";

export function createTarget() {
  openDialog({
    title: "Create target",
    body: () =>
      textField("Name", "name", {
        value: prefix(),
        help: "A new target admits no host until you allow one.",
      }),
    confirm: "Create",
    submit: ({ name }) => request("POST", "/v1/targets", { name }).then(() => `Created target ${name}`),
  });
}

export function addHost() {
  openDialog({
    title: "Add host",
    body: () => [
      textField("Name", "name", { value: prefix() }),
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

export function allowHost(target) {
  openDialog({
    title: `Allow a host on ${target.name}`,
    body: () => lookupField("Host", "host", "hosts", "It gets access to all volumes of the target."),
    confirm: "Allow",
    submit: ({ host }) =>
      request("POST", url`/v1/targets/${target.name}/hosts`, { host }).then(() => `Allowed ${host}`),
  });
}

export function denyHost(target, host) {
  openDialog({
    title: `Deny ${host} on ${target.name}`,
    body: () =>
      caution(
        target.any_host
          ? "The target admits any host, so this one retains its access."
          : `Host ${host} is disconnected, and loses access to ${count(target.namespaces.length, "volume")}.`,
      ),
    confirm: "Deny",
    danger: true,
    submit: () =>
      request("DELETE", url`/v1/targets/${target.name}/hosts/${host}`).then(() => `Denied ${host}`),
  });
}

/** Says which hosts are connected to a target. */
export function connectedHosts({ name, controllers, sessions, unreported_nodes = [] }) {
  const hosts = [
    ...new Set([...controllers, ...sessions].map((it) => it.host ?? it.host_nqn ?? it.initiator)),
  ];
  const known =
    hosts.length > 0 ? `Connected to ${name}: ${names(hosts)}.` : `No host is connected to ${name}.`;
  const unknown = `The hosts of ${name} on ${names(unreported_nodes)} are unknown.`;
  return unreported_nodes.length === 0 ? known : hosts.length > 0 ? `${known} ${unknown}` : unknown;
}

/** Detaches `volume` from one of `targets`. */
export function detach(volume, targets) {
  const options = [["", "Choose\u2026"], ...targets.map((it) => [it])];
  openDialog({
    title: targets.length > 1 ? `Detach ${volume}` : `Detach ${volume} from ${targets[0]}`,
    async body() {
      const views = await Promise.all(targets.map((it) => request("GET", url`/v1/targets/${it}`)));
      return [
        caution(
          "The target's hosts lose the volume at once, with the writes that they have only cached. Unmount it first.",
          views.map(connectedHosts),
        ),
        note("The volume and its data remain."),
        targets.length > 1 && selectField("Target", "target", options, null, { required: true }),
      ];
    },
    confirm: "Detach",
    danger: true,
    async submit({ target = targets[0] }) {
      await request("DELETE", url`/v1/targets/${target}/volumes/${volume}`);
      return `Detached ${volume} from ${target}`;
    },
  });
}

export function deleteTarget({ name }) {
  let force = false;
  openDialog({
    title: `Delete target ${name}`,
    async body() {
      const target = await request("GET", url`/v1/targets/${name}`);
      const volumes = target.namespaces.map((it) => it.volume);
      force = volumes.length > 0;
      return [
        destroys(`Target ${name}, with its list of allowed hosts`),
        caution(force && [`Its hosts lose ${names(volumes)} at once.`, connectedHosts(target)]),
        note("The volumes and their data remain."),
        force && confirmField(name),
      ];
    },
    confirm: "Delete target",
    danger: true,
    async submit() {
      await request("DELETE", url`/v1/targets/${name}?force=${force}`);
      location.hash = "targets";
      return `Deleted target ${name}`;
    },
  });
}

/** Returns 96 random bits as 16 characters, which is the longest secret that Windows accepts. */
function newChapSecret() {
  const text = btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(12))));
  return text.replaceAll("+", ".").replaceAll("/", "_");
}

export function setChap({ name, chap }) {
  openDialog({
    title: `Set the CHAP secret of ${name}`,
    body: () => [
      caution("The host stays connected, but cannot log in again until you give it the new secret."),
      chap !== "mutual" && checkField("Mutual: the host also authenticates the target", "mutual"),
    ],
    confirm: "Generate secret",
    async submit({ mutual = chap === "mutual" }) {
      const body = { chap_secret: newChapSecret(), mutual_chap_secret: mutual ? newChapSecret() : null };
      const { chap_user } = await request("PUT", url`/v1/hosts/${name}/chap`, body);
      showSecrets(`CHAP credentials of ${name}`, "The page of a target has the commands for the host.", {
        "User name": chap_user,
        "Secret of the host": body.chap_secret,
        "Secret of the target": body.mutual_chap_secret,
      });
    },
  });
}

export function disableChap({ name, iqn }) {
  openDialog({
    title: `Disable CHAP for ${name}`,
    body: () => caution(`Any machine that claims the name ${iqn} can then use the volumes of this host.`),
    confirm: "Disable CHAP",
    danger: true,
    submit: () => request("DELETE", url`/v1/hosts/${name}/chap`).then(() => `Disabled CHAP for ${name}`),
  });
}

export function removeHost({ name }) {
  openDialog({
    title: `Remove host ${name}`,
    body: () => destroys(`The record of host ${name}, with its secrets and limits`),
    confirm: "Remove host",
    danger: true,
    submit: () => request("DELETE", url`/v1/hosts/${name}`).then(() => `Removed host ${name}`),
  });
}
