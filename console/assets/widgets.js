// The components that several pages share.

import { may, url } from "./api.js";
import { h, patch, redraw } from "./dom.js";
import * as format from "./format.js";

const ROWS_MAX = 200;
const TOAST_MS = 6000;
const TONES = {
  good: ["ok", "up", "active", "done"],
  busy: ["running", "waiting", "cancelling", "draining", "maintenance", "initializing", "switching"],
  warn: ["degraded", "warning", "lagging", "overdue", "paused", "both_primary", "partial"],
  bad: ["unavailable", "unreachable", "failed", "error", "split_brain", "damaged"],
};

let toastTimer;

export function toast(text) {
  const element = document.getElementById("toast");
  patch(element, text);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => patch(element, null), TOAST_MS);
}

/** Shows a state as a word with a colour. */
export function badge(state) {
  const tone = Object.keys(TONES).find((name) => TONES[name].includes(state)) ?? "neutral";
  return h(`span.badge.${tone}`, {}, format.words(state ?? "unknown"));
}

export const note = (...text) => h("p.note", {}, text);
export const code = (text) => h("code", {}, text);
export const link = (href, text) => h("a", { href }, text);
/** Links to the page of one object in `section`. */
export const objectLink = (section, name) => link(url`#${section}?name=${name}`, name);
export const wrap = (...children) => h("div.wrap", {}, children);
export const tags = (texts) => wrap(texts.map((text) => h("span.tag", {}, text)));
export const labelTags = (labels = {}) => tags(Object.entries(labels).map((pair) => pair.join("=")));
export const empty = (...text) => h("p.empty", {}, text);
export const time = (ms) => h("span.nowrap", {}, format.time(ms));
export const notices = (texts) => texts.map((text) => h("p.notice.warn", {}, text));

/** Shows a state with its optional explanation. */
export const explained = (state, detail) => [badge(state), detail && note(detail)];

/** Returns a button if the user has `role`. `subject` tells buttons with the same label apart. */
export function action(label, onclick, { role = "operator", subject, primary, danger } = {}) {
  const name = subject ? `${label} ${subject}` : label;
  const attributes = { type: "button", onclick, "aria-label": name, "data-key": name };
  return may(role) && h(primary ? "button.primary" : danger ? "button.bad" : "button", attributes, label);
}

export const actions = (...buttons) => h("div.actions", {}, buttons);

/** Shows commands or a secret, with a button that copies the text. */
export function copyable(text, subject) {
  async function copy() {
    try {
      await navigator.clipboard.writeText(text);
      toast("Copied");
    } catch {
      toast("The browser refused to copy");
    }
  }
  return h("div.commands", {}, h("pre", {}, text), action("Copy", copy, { role: "viewer", subject }));
}

/** Shows each finding with its code, its consequences and its remedies. */
export function findingList(findings = []) {
  const remedy = ({ text, commands }, index) => [
    h("p", {}, h("strong", {}, index === 0 ? "Remedy: " : "Or: "), text),
    commands.length > 0 && copyable(commands.map(format.commandLine).join("\n"), `commands: ${text}`),
  ];
  return findings.map((finding) =>
    h(`article.finding.notice.${finding.severity === "unavailable" ? "bad" : "warn"}`, {}, [
      h("header", {}, h("strong", {}, finding.cause), wrap(code(finding.code), badge(finding.severity))),
      finding.detail && h("p", {}, `Detail: ${finding.detail}`),
      finding.impact.length > 0 && h("p", {}, finding.impact.join(" ")),
      finding.remedies.map(remedy),
    ]),
  );
}

/** Describes an entry of `menu`. It is omitted unless the user has `role`. */
export const item = (label, run, { role = "operator", danger } = {}) => may(role) && { label, run, danger };

/** Returns a button that opens a list of further actions on `subject`, if the user may perform any. */
export const menu = (subject, ...entries) => menuButton("button.more", "\u2026", subject, entries);

/** Like `menu`, for a place among buttons that have labels. */
export const settingsMenu = (subject, entries) => menuButton("button", "Settings \u25be", `settings of ${subject}`, entries);

function menuButton(selector, text, subject, entries) {
  const items = entries.flat().filter(Boolean);
  const label = `Actions for ${subject}`;
  const onclick = ({ currentTarget }) => openMenu(currentTarget, label, items);
  const attributes = {
    type: "button",
    onclick,
    "aria-label": label,
    "aria-haspopup": "menu",
    "data-key": label,
  };
  return items.length > 0 && h(selector, attributes, text);
}

// The menu is outside the rendered page, so that a refresh cannot change the object that it acts on.
function openMenu(opener, label, items) {
  const close = () => {
    list.hidePopover();
    opener.focus();
  };
  const buttons = items.map(({ label, run, danger }) => {
    const onclick = () => {
      close();
      run();
    };
    return h(danger ? "button.bad" : "button", { role: "menuitem", "aria-label": label, onclick }, label);
  });
  function onkeydown(event) {
    const at = buttons.indexOf(document.activeElement);
    const next = { ArrowDown: at + 1, ArrowUp: at - 1, Home: 0, End: -1 }[event.key];
    if (next !== undefined) buttons.at(next % buttons.length).focus();
    else if (["Tab", "Escape"].includes(event.key)) close();
    else return;
    event.preventDefault();
  }
  const list = h("div.menu", { popover: true, role: "menu", "aria-label": label, onkeydown }, buttons);
  list.addEventListener("toggle", ({ newState }) => newState === "closed" && list.remove());
  (opener.closest("dialog") ?? document.body).append(list);
  list.showPopover();
  const { top, right, bottom } = opener.getBoundingClientRect();
  const fitsBelow = bottom + list.offsetHeight + 8 < innerHeight;
  list.style.top = `${scrollY + (fitsBelow ? bottom + 4 : Math.max(top - list.offsetHeight - 4, 0))}px`;
  list.style.left = `${scrollX + Math.max(right - list.offsetWidth, 4)}px`;
  buttons[0].focus({ preventScroll: true });
}

export function card(title, body, ...controls) {
  const header = h("header", {}, h("h2", {}, title), actions(controls));
  return h("section.card", { "aria-label": title }, header, body);
}

/** Shows an error, which may list `problems`. */
export function errorNotice({ message, problems = [], impact, hint, code: errorCode }) {
  const details = [impact && `Impact: ${impact}.`, hint && `Hint: ${hint}.`].filter(Boolean);
  return h("div.notice.bad", { role: "alert" }, [
    h("p", {}, message),
    problems.length > 0 &&
      h(
        "ul",
        {},
        problems.slice(0, ROWS_MAX).map((text) => h("li", {}, text)),
      ),
    details.map((text) => h("p", {}, text)),
    typeof errorCode === "string" && note("Details: ", code(`ashlar explain ${errorCode}`)),
  ]);
}

/** Says how old a last known figure is. */
export const age = (ms) => (ms == null ? "last known" : `as of ${format.duration(ms)} ago`);

/** Shows a field of an object's `space`. If that is unknown, shows the last known value with its age. */
export function spaceOf({ space, last_known: last }, field) {
  if (space[field] != null || last?.space[field] == null) return format.bytes(space[field]);
  return [format.bytes(last.space[field]), " ", h("small.nowrap", {}, `(${age(last.age_ms)})`)];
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

/** Shows `rows`. `columns` maps each heading to a function that renders a cell, or to false to omit it. */
export function table(rows, columns, ...ifEmpty) {
  if (rows.length === 0) return empty(ifEmpty);
  const entries = Object.entries(columns).filter(([, cell]) => cell);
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

/** Shows pairs of a name and a value, except those whose value is false. */
export function facts(pairs) {
  const pair = ([name, value]) => h("div", {}, h("dt", {}, name), h("dd", {}, value));
  return h(
    "dl",
    {},
    Object.entries(pairs)
      .filter(([, value]) => value !== false)
      .map(pair),
  );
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
