// The dialogs that add and remove backup repositories.

import { request, url } from "../api.js";
import { caution, checkField, confirmField, numberField, openDialog, selectField, textField } from "../dialog.js";
import { h, patch } from "../dom.js";
import { copyable, note } from "../widgets.js";

const pair = (...fields) => h("div.columns", {}, fields);

const s3Fields = () => [
  pair(
    textField("Endpoint", "endpoint", { required: false, placeholder: "That of AWS" }),
    textField("Region", "region", { required: false, placeholder: "us-east-1" }),
  ),
  pair(
    textField("Access key ID", "access_key_id"),
    textField("Secret access key", "secret_access_key", { type: "password", autocomplete: "new-password" }),
  ),
];

const KEY_FIELDS = {
  none: () => [],
  existing: () => textField("Key", "key", { pattern: "[0-9a-fA-F]{64}", help: "64 hexadecimal digits." }),
  // The key is shown before the request, so that no backup can depend on a key that nobody has seen.
  new() {
    const digits = [...crypto.getRandomValues(new Uint8Array(32))].map((it) => it.toString(16).padStart(2, "0"));
    const help = "If the cluster is lost, nobody can restore the backups without this key.";
    return [
      copyable(digits.join(""), "the key"),
      checkField("I have stored the key outside this cluster", "key", { value: digits.join(""), required: true, help }),
    ];
  },
};

export function addRepository() {
  const access = h("div.stack", {});
  const encryption = h("div.stack", {});
  const oninput = ({ target }) => patch(access, target.value.trim().startsWith("s3://") && s3Fields());
  const onchange = ({ target }) => encryption.replaceChildren(...[KEY_FIELDS[target.value]()].flat());
  const modes = [["none", "None"], ["new", "With a new key"], ["existing", "With an existing key"]];
  const help = "s3://BUCKET/PREFIX, or file:///DIRECTORY for a directory that all nodes share.";
  openDialog({
    title: "Add repository",
    body: () => [
      textField("Name", "name"),
      textField("Location", "location", { help, oninput }),
      access,
      pair(
        selectField("Encryption", "encryption", modes, null, { onchange }),
        numberField("MiB/s per job", "bandwidth", null, { step: "any", placeholder: "Unlimited" }),
      ),
      encryption,
      checkField("Create the repository if there is none", "create"),
      checkField("Append-only", "append_only", { help: "This cluster never deletes or prunes backups there." }),
    ],
    confirm: "Add",
    async submit({ name, location, endpoint, region, access_key_id, secret_access_key, key, bandwidth, create, append_only }) {
      const added = await request("POST", "/v1/backup/repositories", {
        name,
        create: Boolean(create),
        location: {
          url: location.trim(),
          endpoint: endpoint?.trim() || null,
          region: region?.trim() || null,
          credentials: access_key_id ? { access_key_id, secret_access_key } : null,
          key,
          // Without the field, a repository that is added again keeps its setting.
          append_only: append_only ? true : undefined,
          bytes_per_second: Math.round(bandwidth * 2 ** 20) || null,
        },
      });
      return `Added ${added.append_only ? "append-only " : ""}repository ${name}`;
    },
  });
}

export function removeRepository({ name, encrypted }) {
  openDialog({
    title: `Remove repository ${name}`,
    body: () => [
      caution(
        "The cluster forgets the schedules of this repository, and deletes the snapshots that it retains for the next backups.",
        encrypted && "The cluster forgets the encryption key. Without your own copy of the key, all these backups are lost.",
      ),
      note("The backups remain in the repository, and the volumes are not affected."),
      confirmField(name),
    ],
    confirm: "Remove repository",
    danger: true,
    submit: () => request("DELETE", url`/v1/backup/repositories/${name}`).then(() => `Removed repository ${name}`),
  });
}
