// The components that several pages share.

import { may } from "./api.js";
import { h, redraw } from "./dom.js";
import * as format from "./format.js";

const ROWS_MAX = 200;
const TONES = {
  good: ["ok", "up", "active", "done"],
  busy: ["running", "waiting", "draining", "maintenance", "initializing", "switching"],
  warn: ["degraded", "warning", "lagging", "overdue", "paused", "both_primary"],
  bad: ["unavailable", "unreachable", "failed", "error", "split_brain", "corrupt"],
};

/** Shows a state as a word with a colour. */
export function badge(state) {
  const tone = Object.keys(TONES).find((name) => TONES[name].includes(state)) ?? "neutral";
  return h(`span.badge.${tone}`, {}, format.words(state ?? "unknown"));
}

export const note = (...text) => h("p.note", {}, text);
export const code = (text) => h("code", {}, text);
export const link = (href, text) => h("a", { href }, text);
export const empty = (...text) => h("p.empty", {}, text);
export const time = (ms) => h("span.nowrap", {}, format.time(ms));
export const notices = (texts) => texts.map((text) => h("p.notice.warn", {}, text));

/** Shows a state with its optional explanation. */
export const explained = (state, detail) => [badge(state), detail && note(detail)];

/** Returns a button if the user has `role`. `subject` tells buttons with the same label apart. */
export function action(label, onclick, { role = "operator", subject, primary } = {}) {
  const name = subject ? `${label} ${subject}` : label;
  const attributes = { type: "button", onclick, "aria-label": name, "data-key": name };
  return may(role) && h(primary ? "button.primary" : "button", attributes, label);
}

export const actions = (...buttons) => h("div.actions", {}, buttons);

export function card(title, body, ...controls) {
  const header = h("header", {}, h("h2", {}, title), actions(controls));
  return h("section.card", { "aria-label": title }, header, body);
}

export function errorNotice({ message, impact, hint }) {
  const details = [impact && `Impact: ${impact}.`, hint && `Hint: ${hint}.`].filter(Boolean);
  return h(
    "div.notice.bad",
    { role: "alert" },
    [message, ...details].map((text) => h("p", {}, text)),
  );
}

/** Renders a resource's data. Marks it if it is stale, and never shows a failed request as an empty list. */
export function loaded(resource, render) {
  const { data, error, isStale, receivedMs } = resource;
  if (!data) return error ? errorNotice(error) : empty("Loading\u2026");
  const age = `Stale: last updated at ${format.time(receivedMs)}. ${error?.message ?? ""}`;
  return [
    h("p.notice.warn", { hidden: !isStale }, isStale && age),
    h(isStale ? "div.stack.stale" : "div.stack", {}, render(data)),
  ];
}

/** Shows `rows`. `columns` maps each heading to a function that renders a cell. */
export function table(rows, columns, ...ifEmpty) {
  if (rows.length === 0) return empty(ifEmpty);
  const entries = Object.entries(columns);
  const heading = ([name]) => h("th", { scope: "col", "data-label": name }, h("span", {}, name));
  const row = (item) =>
    entries.map(([name, cell]) => h("td", { "data-label": name }, h("div", {}, cell(item))));
  const body = h(
    "tbody",
    {},
    rows.slice(0, ROWS_MAX).map((item) => h("tr", {}, row(item))),
  );
  return [
    h("div.table", {}, h("table", {}, h("thead", {}, h("tr", {}, entries.map(heading))), body)),
    rows.length > ROWS_MAX && note(`Showing the first ${ROWS_MAX} of ${rows.length}.`),
  ];
}

/** Sorts the items that are not ok to the front, so that a truncated table does not hide them. */
export const problemsFirst = (items, isOk) => items.toSorted((a, b) => isOk(a) - isOk(b));

/** Shows pairs of a name and a value. */
export function facts(pairs) {
  const pair = ([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value));
  return h("dl", {}, Object.entries(pairs).map(pair));
}

/** Shows a fraction as a bar, which is hatched if the fraction is unknown. */
export function bar(label, value, max) {
  if (value == null || max == null) return h("div.unknown-bar", {});
  return h("progress", { "aria-label": label, value, max: max || 1 });
}

/** Shows the progress of a task. Its total is 0 until it has been determined. */
export function progress({ done_bytes: done, total_bytes: total }) {
  const text = done == null ? "unknown" : `${format.bytes(done)} of ${format.bytes(total || null)}`;
  return [bar("Progress", done, total || null), note(text)];
}

/** A search box that retains its text between renderings. */
export class Filter {
  #text = "";

  input(label) {
    const oninput = (event) => {
      this.#text = event.target.value;
      redraw();
    };
    return h("input", {
      type: "search",
      placeholder: label,
      "aria-label": label,
      value: this.#text,
      oninput,
    });
  }

  apply(items, key = "name") {
    return items.filter((item) => item[key].toLowerCase().includes(this.#text.trim().toLowerCase()));
  }
}

/** Returns a drop-down list of [value, text] pairs. */
export function select(attributes, options, current) {
  const option = ([value, text = value]) => h("option", { value, selected: value === current }, text);
  return h("select", attributes, options.map(option));
}

/** Returns a drop-down list that changes what a page shows. */
export function chooser(label, options, current, choose) {
  const onchange = (event) => {
    choose(event.target.value);
    redraw();
  };
  return select({ "aria-label": label, onchange }, options, current);
}
