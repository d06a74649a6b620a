// The dialogs that pair clusters, and that begin and end the mirroring of a group.

import { request, url } from "../api.js";
import {
  caution,
  checkField,
  confirmField,
  intervalField,
  lookupField,
  openDialog,
  selectField,
  showSecrets,
  textField,
} from "../dialog.js";
import { note, time } from "../widgets.js";

const pairingFields = () => [
  textField("Name of the other cluster", "name"),
  textField("Addresses of this cluster", "addresses", {
    required: false,
    help: "HOST:PORT of the API as the other cluster reaches it, separated by commas. By default those of all nodes.",
  }),
];

const pairingOf = ({ name, addresses }) => ({ name, addresses: addresses.split(/[\s,]+/).filter(Boolean) });

export function createPairingToken() {
  openDialog({
    title: "Create pairing token",
    body: pairingFields,
    confirm: "Create",
    async submit(values) {
      const { token, expires_at_ms } = await request("POST", "/v1/pairing-tokens", pairingOf(values));
      const usage = [`In the console of ${values.name}, choose "Pair with a token" before `, time(expires_at_ms), "."];
      showSecrets(`Pairing token for ${values.name}`, usage, { "Pairing token": token });
    },
  });
}

export function pair() {
  openDialog({
    title: "Pair with a token",
    body: () => [pairingFields(), textField("Pairing token", "token", { help: "Created in the other cluster." })],
    confirm: "Pair",
    async submit(values) {
      await request("POST", "/v1/remotes", { ...pairingOf(values), token: values.token.trim() });
      return `Paired with ${values.name}`;
    },
  });
}

export function unpair(name) {
  openDialog({
    title: `Unpair cluster ${name}`,
    body: () => note(`Cluster ${name} loses its access to this cluster. No data is lost.`),
    confirm: "Unpair",
    danger: true,
    submit: () => request("DELETE", url`/v1/remotes/${name}`).then(() => `Unpaired ${name}`),
  });
}

/** Mirrors the group `chosen`, or asks for a group. For an existing `mirror`, changes the interval. */
export function enableMirror(chosen, mirror) {
  openDialog({
    title: chosen ? `Mirror group ${chosen}` : "Mirror a group",
    async body() {
      const { remotes } = await request("GET", "/v1/remotes");
      if (remotes.length === 0) {
        throw Object.assign(new Error("No cluster is paired."), { hint: "pair one on the Sites page" });
      }
      const help = "Without them, hosts that authenticate are refused after a failover until you set new secrets.";
      return [
        !chosen && lookupField("Group", "group", "groups"),
        !mirror && selectField("To cluster", "remote", remotes.map((it) => [it.name])),
        intervalField("Send the changes", "interval", mirror ? mirror.interval_ms / 1000 : 300),
        !mirror && checkField("Copy the secrets of the group's hosts", "secrets", { help }),
      ];
    },
    confirm: mirror ? "Save" : "Start mirroring",
    async submit({ group = chosen, remote = mirror.remote, interval, secrets }) {
      const body = { group, remote, interval_ms: Math.round(interval * 1000), copy_secrets: secrets && true };
      await request("POST", "/v1/mirrors", body);
      return `Mirroring ${group} to ${remote}`;
    },
  });
}

export function disableMirror({ group, remote, role, snapshot }) {
  const isReplica = ["replica", "promoting"].includes(role);
  const ofReplica = snapshot
    ? "The group keeps the data of the last complete snapshot, which lacks the primary's later writes."
    : "The group is deleted here, because no copy is complete.";
  openDialog({
    title: `Stop mirroring ${group}`,
    body: () => [
      caution(`To mirror ${group} again, all its data must be copied.`, isReplica && ofReplica),
      note(`${isReplica ? `Cluster ${remote} keeps its data` : "No data is lost"}. Stop the mirror in ${remote} too.`),
      confirmField(group),
    ],
    confirm: "Stop mirroring",
    danger: true,
    submit: () => request("DELETE", url`/v1/mirrors/${group}`).then(() => `Stopped mirroring ${group}`),
  });
}
