// The tokens of the API, with the dialogs that create and revoke them.

import { request, url, use } from "../api.js";
import { caution, numberField, openDialog, selectField, showSecrets, textField } from "../dialog.js";
import { names } from "../format.js";
import { List } from "../lists.js";
import { action, actions, badge, card, loaded, note, time } from "../widgets.js";

const DAY_MS = 86_400_000;
const ROLES = [
  ["viewer", "viewer: reads everything"],
  ["monitor", "monitor: reads the status and the metrics"],
  ["operator", "operator: manages volumes, targets and hosts"],
  ["admin", "admin: may do everything"],
];
const list = new List("tokens");

function createToken() {
  openDialog({
    title: "Create token",
    async body() {
      const projects = (await request("GET", "/v1/projects")).projects.map((it) => [it.name]);
      return [
        textField("Name", "name", { help: "The event log records this name with each change." }),
        selectField("Role", "role", ROLES),
        projects.length > 0 && selectField("Confined to project", "project", [["", "None"], ...projects]),
        numberField("Expires after days", "days", null, { min: 1, placeholder: "Never" }),
      ];
    },
    confirm: "Create",
    async submit({ name, role, project, days }) {
      const body = { name, role, project: project || null, valid_for_ms: days * DAY_MS || null };
      const { token } = await request("POST", "/v1/tokens", body);
      showSecrets(`Token ${name}`, `Anyone who has this token has the role ${role}.`, { Token: token });
    },
  });
}

function revokeToken({ name }) {
  openDialog({
    title: `Revoke token ${name}`,
    body: () => [
      caution("Every person and driver that uses this token loses access to the API at once."),
      note("No data is lost, and connected hosts are not affected."),
    ],
    confirm: "Revoke",
    danger: true,
    async submit() {
      const { unconfirmed_nodes: nodes = [] } = await request("DELETE", url`/v1/tokens/${name}`);
      const rest = `. It can still read the status of these unreachable nodes: ${names(nodes)}`;
      return `Revoked ${name}${nodes.length > 0 ? rest : ""}`;
    },
  });
}

export function tokensPage() {
  const columns = {
    Name: (it) => [it.name, it.node && note(`admin.token of node ${it.node}`)],
    Role: (it) => it.role,
    Project: (it) => it.project ?? "-",
    Created: (it) => time(it.created_ms),
    Expires: (it) => (it.expired ? badge("expired") : it.expires_at_ms ? time(it.expires_at_ms) : "never"),
    Actions: (it) => actions(action("Revoke", () => revokeToken(it), { subject: it.name, danger: true })),
  };
  return card(
    "API tokens",
    loaded(use("/v1/tokens"), ({ tokens }) => list.local(tokens, "name", columns, "No tokens.")),
    list.searchBox(),
    action("Create token", createToken, { primary: true }),
  );
}
