// Modal forms. The browser's dialog element confines the focus, restores it, and closes on Escape.

import { refresh, request, role, url } from "./api.js";
import { h, patch } from "./dom.js";
import { count, duration } from "./format.js";
import { actions, copyable, empty, errorNotice, note, progress, select, toast } from "./widgets.js";

const FOLLOW_MS = 500;
const SUGGESTIONS_MAX = 20;
const UNITS = { MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 };
const INTERVALS_SECONDS = [60, 300, 900, 3600, 4 * 3600, 12 * 3600, 86400, 7 * 86400];
const PERIOD_NAMES = { 60: "minute", 3600: "hour", 86400: "day", [7 * 86400]: "week" };
const ERASURE_CODES = [[2, 1], [2, 2], [3, 2], [4, 2], [6, 2], [8, 3]];

/**
 * Opens a dialog with the result of `body`, which may be asynchronous. The form cannot be submitted before that
 * is shown. `submit` receives the values of the fields and a function that shows its progress, and returns a
 * message. Without it, the dialog only informs. `danger` marks a button that destroys something.
 */
export async function openDialog({ title, body, confirm, submit, wide, danger }) {
  const content = h("fieldset.stack", {}, empty("Loading\u2026"));
  const outcome = h("div", { role: "status" });
  const close = h("button", { type: "button", onclick: dismiss }, submit ? "Cancel" : "Close");
  const button = h(danger ? "button.primary.danger" : "button.primary", { disabled: true }, confirm);
  const heading = h("h2", {}, title);
  const form = h("form.stack", { onsubmit }, heading, content, outcome, actions(close, submit && button));
  const dialog = h(wide ? "dialog.wide" : "dialog", { "aria-label": title }, form);
  const focusField = () => (content.querySelector("input, select") ?? close).focus({ preventScroll: true });

  // The browser sends the event `close` only with its next frame, and a hidden tab draws none.
  function dismiss() {
    dialog.close();
    dialog.remove();
  }

  async function onsubmit(event) {
    event.preventDefault();
    const values = Object.fromEntries(new FormData(form));
    button.disabled = content.disabled = true;
    // Closing the dialog does not cancel a request that was sent.
    patch(close, "Close");
    close.focus();
    patch(outcome, empty("Working\u2026"));
    const show = (...state) =>
      patch(outcome, h("div.device", {}, state, note("This continues if you close the dialog.")));
    try {
      toast(await submit(values, show));
      dismiss();
    } catch (error) {
      if (!dialog.open && error.isCancelled) toast(error.message);
      else if (!dialog.open && role()) openDialog({ title, body: () => errorNotice(error) });
      patch(outcome, errorNotice(error));
      button.disabled = content.disabled = false;
      focusField();
      outcome.scrollIntoView({ block: "nearest" });
    }
    refresh();
  }

  dialog.addEventListener("close", () => dialog.remove());
  document.body.append(dialog);
  dialog.showModal();
  try {
    patch(content, await body());
    button.disabled = false;
    focusField();
    // A suggested name is usually continued.
    const { value, type } = document.activeElement;
    if (type === "text") document.activeElement.setSelectionRange(value.length, value.length);
  } catch (error) {
    patch(content, errorNotice(error));
  }
}

/** Shows `secrets`, by their labels. The API never returns them again. */
export function showSecrets(title, usage, secrets) {
  const entries = Object.entries(secrets).filter(([, text]) => text);
  const body = () => [
    h("p.notice.warn", {}, "Copy this now. It is not shown again."),
    entries.map(([label, text]) => h("div", {}, note(label), copyable(text, label))),
    note(usage),
  ];
  // The reply may arrive after the user has signed out.
  if (role()) openDialog({ title, body });
}

/**
 * Polls `path` until `describe` returns null for its reply, and returns that reply. Until then, it passes the
 * descriptions to `show`. The work goes on while a node is unavailable, and so does the polling.
 */
export async function follow(path, show, describe) {
  for (refresh(); ; await new Promise((resolve) => setTimeout(resolve, FOLLOW_MS))) {
    const reply = await request("GET", path).catch((error) => {
      if (error.status < 500) throw error;
      show(`The progress is unknown. ${error.message}`);
    });
    if (!reply) continue;
    const state = describe(reply);
    if (state === null) return reply;
    show(state);
  }
}

/** Shows the progress of an operation until it ends, and returns its last state. Throws if it fails. */
export async function followOperation({ id }, show) {
  const describe = (it) =>
    it.ended_ms == null
      ? [h("p", {}, `Operation ${id}: ${it.description}`), progress(it), it.remark && note(it.remark)]
      : null;
  const ended = await follow(url`/v1/operations/${id}`, show, describe);
  if (["done", "partial"].includes(ended.state)) return ended;
  if (ended.state !== "cancelled") throw new Error(`Cannot ${ended.description}: ${ended.failure}.`);
  throw Object.assign(new Error(`Operation ${id} was cancelled.`), { isCancelled: true });
}

function effectList(tone, heading, effects) {
  const items = effects.flat().filter(Boolean);
  const list = h(
    "ul",
    {},
    items.map((effect) => h("li", {}, effect)),
  );
  return items.length > 0 && h(`div.notice.${tone}`, {}, h("strong", {}, heading), list);
}

/** Lists what an action destroys. It comes first in its dialog. */
export const destroys = (...losses) => effectList("bad", "This permanently destroys", losses);

/** Lists the effects of an action that disrupt hosts, or that the user may not expect. */
export const caution = (...effects) => effectList("warn", "Before you continue", effects);

function field(label, control, help) {
  return h("label.field", {}, h("span", {}, label), control, help && h("small", {}, help));
}

export function textField(label, name, { help, ...attributes } = {}) {
  const defaults = { name, required: true, autocomplete: "off", autocapitalize: "off", spellcheck: "false" };
  return field(label, h("input", { ...defaults, ...attributes }), help);
}

export const selectField = (label, name, options, help, attributes) =>
  field(label, select({ name, ...attributes }, options), help);

/** Returns an optional field for a number. It is empty unless `value` is positive. */
export const numberField = (label, name, value, attributes) =>
  textField(label, name, { type: "number", min: 0, required: false, value: value || null, ...attributes });

/** Returns a list of intervals in seconds, with `seconds` selected. `ifNone` labels a choice without an interval. */
export function intervalField(label, name, seconds, ifNone) {
  const all = [...new Set([...INTERVALS_SECONDS, seconds])].filter(Boolean).sort((a, b) => a - b);
  const options = all.map((it) => [it, `Every ${PERIOD_NAMES[it] ?? duration(it * 1000)}`]);
  return field(label, select({ name }, ifNone ? [["", ifNone], ...options] : options, seconds));
}

/** Returns a field that accepts only `name`, so that data is not destroyed by a stray click or key. */
export function confirmField(name) {
  const oninput = ({ target }) => target.setCustomValidity(target.value === name ? "" : `Type ${name}`);
  return textField(["Type ", h("strong", {}, h("code", {}, name)), " to confirm"], "confirmation", {
    oninput,
  });
}

/** Returns a check box, which is off. A `required` one must be checked. */
export function checkField(label, name, { help, ...attributes } = {}) {
  const box = h("input", { type: "checkbox", name, ...attributes });
  return h("label.check", {}, box, h("span", {}, label, help && h("small", {}, help)));
}

/** Returns a field for the name of an item of the API's `list`, which suggests the names that match the input. */
export function lookupField(label, name, list, help) {
  const suggestions = h("datalist", { id: `suggested-${name}` });
  let latest;
  async function suggest(text) {
    latest = text;
    const path = url`/v1/${list}?search=${text}&limit=${SUGGESTIONS_MAX}`;
    // The name can still be typed if there are no suggestions.
    const items = (await request("GET", path).catch(() => null))?.[list] ?? [];
    if (text === latest)
      patch(
        suggestions,
        items.map((it) => h("option", { value: it.name })),
      );
  }
  suggest("");
  const oninput = ({ target }) => suggest(target.value);
  return [
    textField(label, name, { help, list: suggestions.id, placeholder: `Search ${list}`, oninput }),
    suggestions,
  ];
}

/** Returns a number with a unit, which `sizeBytes` reads. */
export function sizeField(label, help, required = true) {
  const amount = h("input", { name: "size", type: "number", min: 0, step: "any", required });
  const unit = select(
    { name: "unit", "aria-label": "Unit" },
    Object.keys(UNITS).map((name) => [name]),
    "GiB",
  );
  return field(label, h("span.joined", {}, amount, unit), help);
}

export const sizeBytes = ({ size, unit }) => Math.ceil(Number(size) * UNITS[unit]);

/** Returns the number of failure domains over which `group`, or else a new group, can be spread. */
async function failureDomainCount(group) {
  const { nodes } = await request("GET", "/v1/nodes");
  const usable = nodes.filter((node) => node.state !== "removed" && !node.draining && node.devices > 0);
  const domain = group?.failure_domain ?? "node";
  if (usable.length === 1) return usable[0].devices;
  // A group with one replica spreads over the nodes when it gets more.
  if (domain === "device" && group.replicas > 1) return usable.find((it) => it.name === group.owner)?.devices ?? 0;
  if (["node", "device"].includes(domain)) return usable.length;
  return new Set(usable.map((node) => node.labels[domain]).filter(Boolean)).size;
}

/** Returns a list of the replica counts and erasure codes that fit the cluster, which `redundancyOf` reads. */
export async function redundancyField(ifDefault, help, { group, ...attributes } = {}) {
  const domains = await failureDomainCount(group);
  const replicas = [1, 2, 3, 4].filter((n) => n <= domains).map((n) => [n, count(n, "replica")]);
  const fitting = ERASURE_CODES.filter(([data, parity]) => data + parity <= domains).map((it) => it.join("+"));
  const codes = fitting.map((code) => [code, `Erasure code ${code}`]);
  return selectField("Redundancy", "redundancy", [["", ifDefault], ...replicas, ...codes], help, attributes);
}

export const redundancyOf = (value) =>
  value.includes("+") ? { erasure_code: value } : { replicas: Number(value) || null };
