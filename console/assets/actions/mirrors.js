// The dialogs that fail over mirrored groups, singly or a whole site at once.

import { project, request, url } from "../api.js";
import { caution, checkField, confirmField, follow, openDialog, selectField, textField } from "../dialog.js";
import { h, patch } from "../dom.js";
import { count, duration, names } from "../format.js";
import { bar, item, menu, note, notices } from "../widgets.js";
import { disableMirror, enableMirror, unpair } from "./pairing.js";

// The number of commands in flight.
const CONCURRENCY = 4;
// How long a group may be unable to proceed before it is reported. Covers the failover of a node.
const STALL_MS = 30_000;
const FLOWING = ["ok", "initializing", "lagging", "switching"];

const groupsOf = (mirrors) => names(mirrors.map((it) => it.group));
const stepsDown = (it) => ["handing_over", "demoting"].includes(it.role) && FLOWING.includes(it.state);
const highestLag = (mirrors) => duration(Math.max(...mirrors.map((it) => it.lag_ms ?? NaN)));

/** Returns true if a primary has targets that a promotion would activate. */
export const awaitsActivation = ({ role, exports }) =>
  role === "primary" && exports.inactive_targets.length + exports.detached_from.length > 0;

function activationNotes(mirrors) {
  const all = (field) => [...new Set(mirrors.flatMap((it) => it.exports[field]))];
  const targets = [...new Set([...all("inactive_targets").map((it) => it.name), ...all("detached_from")])];
  const locked = all("hosts_without_secrets");
  return [
    note(
      targets.length > 0
        ? `Activates these targets, with their hosts: ${names(targets)}.`
        : "There are no targets to activate.",
    ),
    locked.length > 0 && notices([`These hosts are refused until you set their secrets: ${names(locked)}.`]),
  ];
}

// Each change of role: the mirrors that it applies to, its dialog, its command, and how its progress shows.
const CHANGES = [
  {
    verb: "Fail over",
    applies: (it) => it.role === "primary",
    describe: (mirrors, remote) => [
      caution(`The volumes of ${groupsOf(mirrors)} are detached here. Stop their applications first.`),
      note(
        `A final snapshot goes to ${remote}, and the two sides exchange their roles. No write is lost. `,
        `Then activate the targets in the console of ${remote}.`,
      ),
    ],
    command: () => ({ command: "failover", detach: true }),
    role: "replica",
    isProceeding: stepsDown,
    done: "Failed over",
  },
  {
    verb: "Promote",
    applies: (it) => it.role !== "primary",
    describe: (mirrors, remote) => [
      caution(
        `Promoted here: ${groupsOf(mirrors)}.`,
        `Writes that ${remote} has not mirrored will be missing (highest lag: ${highestLag(mirrors)}).`,
        `The hosts of ${remote} must have stopped, or the two sites will diverge.`,
      ),
      activationNotes(mirrors),
    ],
    fields: (remote) => checkField(`Proceed even if ${remote} may still be a primary`, "force"),
    command: ({ force }) => ({ command: "promote", force: Boolean(force) }),
    role: "primary",
    isProceeding: (it) => it.role === "promoting" && it.state !== "failed",
    done: "Promoted",
  },
  {
    verb: "Activate",
    applies: awaitsActivation,
    isHarmless: true,
    describe: activationNotes,
    command: () => ({ command: "promote" }),
    role: "primary",
    isProceeding: () => false,
    done: "Activated the targets of",
  },
  {
    verb: "Demote",
    applies: (it) => it.role === "suspended" || (it.role === "primary" && it.remote_role === "primary"),
    describe: (mirrors, remote) =>
      caution(
        `The volumes of ${groupsOf(mirrors)} are detached here, and overwritten with the data of ${remote}.`,
      ),
    fields: (remote) =>
      checkField(`Discard writes that ${remote} lacks`, "discard", { help: "A snapshot retains them." }),
    command: ({ discard }) => ({ command: "demote", discard: Boolean(discard), detach: true }),
    role: "replica",
    isProceeding: stepsDown,
    done: "Demoted",
  },
];

const send = (group, command) => request("POST", url`/v1/mirrors/${group}/commands`, command);

/** Applies `change` to each group, and waits for all. The failure of one does not stop the others. */
async function changeRoles(change, groups, values, show) {
  const [queue, pending, problems] = [[...groups], new Map(), []];
  const state = (done) => [
    h("p", {}, `${done} of ${count(groups.length, "group")} done`),
    bar("Progress", done, groups.length),
  ];
  show(state(0));
  async function sender() {
    for (let group; (group = queue.shift());) {
      await send(group, change.command(values)).then(
        () => pending.set(group, performance.now()),
        (error) =>
          problems.push([error.message, error.hint && `Hint: ${error.hint}.`].filter(Boolean).join(" ")),
      );
    }
  }
  await Promise.all(Array.from({ length: CONCURRENCY }, sender));
  let changed = 0;
  await follow("/v1/mirrors", show, ({ mirrors }) => {
    const byGroup = new Map(mirrors.map((it) => [it.group, it]));
    for (const [group, proceededMs] of pending) {
      const mirror = byGroup.get(group);
      if (mirror?.role === change.role) {
        pending.delete(group);
        changed++;
        if (change.role === "primary")
          problems.push(...mirror.exports.conflicts.map((it) => `${group}: ${it}.`));
      } else if (mirror && change.isProceeding(mirror)) {
        pending.set(group, performance.now());
      } else if (performance.now() - proceededMs > STALL_MS) {
        pending.delete(group);
        problems.push(
          `${group} has not completed, and continues when it can. ${mirror?.finding?.cause ?? "Its role has changed."}`,
        );
      }
    }
    return pending.size > 0 ? state(changed) : null;
  });
  if (problems.length === 0) return `${change.done} ${names(groups, 3)}`;
  const error = new Error(`${changed} of ${count(groups.length, "group")} completed, with these problems:`);
  throw Object.assign(error, { problems });
}

/** Opens the dialog of `change` for one `group`, or for the groups that are mirrored with `remote`. */
function openChange(change, remote, group) {
  let selected = [];
  openDialog({
    title: group ? `${change.verb} group ${group}` : `${change.verb} the groups mirrored with ${remote}`,
    async body() {
      const { mirrors } = await request("GET", "/v1/mirrors");
      const all = mirrors.filter(
        (it) => it.remote === remote && (!group || it.group === group) && change.applies(it),
      );
      if (all.length === 0) throw new Error("No group has a role to which this applies.");
      const labelled = all.flatMap((it) => Object.entries(it.labels).map((pair) => [pair.join("="), it]));
      const byLabel = Map.groupBy(labelled, ([label]) => label);
      const effects = h("div.stack", {});
      const choose = (label) => {
        selected = label ? byLabel.get(label).map(([, it]) => it) : all;
        patch(effects, change.describe(selected, remote));
      };
      choose("");
      const option = (label) => [label, `${label} (${count(byLabel.get(label).length, "group")})`];
      const options = [
        ["", `All (${count(all.length, "group")})`],
        ...[...byLabel.keys()].sort().map(option),
      ];
      return [
        !group &&
          selectField("Groups", "label", options, null, { onchange: ({ target }) => choose(target.value) }),
        effects,
        change.fields?.(remote),
        !change.isHarmless && confirmField(group ?? remote),
      ];
    },
    confirm: change.verb,
    danger: !change.isHarmless,
    submit: (values, show) =>
      changeRoles(
        change,
        selected.map((it) => it.group),
        values,
        show,
      ),
  });
}

function testFailover({ group }) {
  openDialog({
    title: `Test the failover of ${group}`,
    body: () => [
      note("Clones the last complete snapshot into a new group, while mirroring continues."),
      textField("Name of the new group", "name", { value: `${group}-test` }),
    ],
    confirm: "Clone",
    async submit({ name }) {
      const { volumes } = await request("POST", url`/v1/mirrors/${group}/test`, { group: name });
      return `Created ${names(volumes, 3)}`;
    },
  });
}

function simpleCommand(group, verb, command, effect) {
  openDialog({
    title: `${verb} the mirror of ${group}`,
    body: () => note(effect),
    confirm: verb,
    submit: () => send(group, { command }).then(() => `The mirror of ${group} will ${verb.toLowerCase()}`),
  });
}

/** Returns the menu entries of the changes that apply to any of `mirrors`. A project cannot change roles. */
function changeItems(mirrors, suffix, remote, group) {
  const entry = (change) =>
    item(change.verb + suffix, () => openChange(change, remote, group), { danger: !change.isHarmless });
  return project() ? [] : CHANGES.filter((change) => mirrors.some(change.applies)).map(entry);
}

export function remoteActions({ name }, mirrors) {
  return menu(
    `cluster ${name}`,
    changeItems(
      mirrors.filter((it) => it.remote === name),
      " groups",
      name,
    ),
    item("Unpair", () => unpair(name), { role: "admin", danger: true }),
  );
}

export function mirrorActions(mirror) {
  const { group, role, remote, state } = mirror;
  const simple = (verb, ...rest) => item(verb, () => simpleCommand(group, verb, ...rest));
  return menu(
    group,
    role === "primary" && simple("Synchronize", "sync", `Sends the current contents to ${remote} now.`),
    role === "replica" && item("Test failover", () => testFailover(mirror)),
    !project() &&
      (state === "paused"
        ? simple("Resume", "resume", "Transfers continue, unless the other side is paused.")
        : simple("Pause", "pause", "The lag grows until you resume it.")),
    role === "primary" && item("Change interval", () => enableMirror(group, mirror), { role: "admin" }),
    changeItems([mirror], "", remote, group),
    item("Stop mirroring", () => disableMirror(mirror), { danger: true }),
  );
}
