// The dialogs that change QoS limits, the redundancy of a group, and the protection from deletion.

import { request, url } from "../api.js";
import { caution, confirmField, numberField, openDialog, redundancyField, redundancyOf } from "../dialog.js";
import { h, patch } from "../dom.js";
import { count, policy } from "../format.js";
import { item, note } from "../widgets.js";

const MIB = 2 ** 20;

/** Changes the limits of a volume or a host. `list` is "volumes" or "hosts". */
export function setLimits(list, { name, limits = {} }) {
  const placeholder = "Unlimited";
  openDialog({
    title: `QoS limits of ${name}`,
    body: () => [
      numberField("IOPS", "iops", limits.iops_max, { placeholder }),
      numberField("Bandwidth in MiB/s", "bandwidth", limits.bandwidth_max_bytes / MIB, { placeholder, step: "any" }),
      note("The limits apply at once, to reads and writes together."),
    ],
    confirm: "Save",
    async submit({ iops, bandwidth }) {
      const change = { iops_max: Number(iops), bandwidth_max_bytes: Math.ceil(bandwidth * MIB) };
      await request("PATCH", url`/v1/${list}/${name}`, { limits: change });
      return `Saved the limits of ${name}`;
    },
  });
}

const toleratedFailures = ({ erasure_code: code, replicas }) => (code ? Number(code.split("+")[1]) : replicas - 1);

export function setRedundancy(name) {
  openDialog({
    title: `Redundancy of group ${name}`,
    async body() {
      const group = await request("GET", url`/v1/groups/${name}`);
      const warning = h("div.stack", {});
      function onchange({ target }) {
        const before = toleratedFailures(group);
        const after = target.value ? toleratedFailures(redundancyOf(target.value)) : before;
        const effect = `The data will survive ${count(after, "failure")} instead of ${before}.`;
        patch(warning, after < before && [caution(effect), confirmField(name)]);
      }
      const help = `Currently ${policy(group)}. The data is converted in the background, and stays online.`;
      return [await redundancyField("Choose\u2026", help, { group, onchange, required: true }), warning];
    },
    confirm: "Change",
    async submit({ redundancy }) {
      const changed = await request("PATCH", url`/v1/groups/${name}`, redundancyOf(redundancy));
      return `Group ${name} is changing to ${policy(changed)}`;
    },
  });
}

/** Returns the menu entry that turns a property on or off. `on` and `off` each have a label and an explanation. */
function toggle(name, path, isOn, { on, off, role }) {
  const [label, explanation] = isOn ? off : on;
  const submit = () => request(isOn ? "DELETE" : "PUT", path).then(() => `Changed ${name}`);
  const dialog = { title: `${label}: ${name}`, body: () => note(explanation), confirm: label, submit };
  return item(label, () => openDialog(dialog), { role });
}

/** Returns the menu entry for the protection of a group or a snapshot. `list` is "groups" or "snapshots". */
export const protectionItem = (list, { name, protected: isProtected }) =>
  toggle(name, url`/v1/${list}/${name}/protection`, isProtected, {
    on: ["Protect from deletion", `No person or driver can delete ${name} until deletion is allowed again.`],
    off: ["Allow deletion", `Every operator, driver and schedule can delete ${name} again.`],
  });

export const templateItem = ({ name, template }) =>
  toggle(name, url`/v1/templates/${name}`, template, {
    on: ["Offer as template", "Every project can clone this snapshot, and thereby read all its data."],
    off: ["Withdraw template", "Projects can no longer clone this snapshot. Existing clones remain."],
    role: "admin",
  });
