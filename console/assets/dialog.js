// Modal forms. The browser's dialog element confines the focus, restores it, and closes on Escape.

import { refresh } from "./api.js";
import { h, patch } from "./dom.js";
import { actions, empty, errorNotice, select } from "./widgets.js";

const TOAST_MS = 6000;
const UNITS = { MiB: 2 ** 20, GiB: 2 ** 30, TiB: 2 ** 40 };
let toastTimer;

export function toast(text) {
  const element = document.getElementById("toast");
  patch(element, text);
  clearTimeout(toastTimer);
  toastTimer = setTimeout(() => patch(element, null), TOAST_MS);
}

/**
 * Opens a dialog with the result of `body`, which may be asynchronous. The form cannot be submitted before that
 * is shown. `submit` receives the values of the fields, and returns a message. Without it, the dialog only informs.
 */
export async function openDialog({ title, body, confirm, submit, wide }) {
  const content = h("div.stack", {}, empty("Loading\u2026"));
  const problem = h("div", {});
  const close = h("button", { type: "button", onclick: () => dialog.close() }, submit ? "Cancel" : "Close");
  const button = h("button.primary", { disabled: true }, confirm);
  const heading = h("h2", {}, title);
  const form = h("form.stack", { onsubmit }, heading, content, problem, actions(close, submit && button));
  const dialog = h(wide ? "dialog.wide" : "dialog", { "aria-label": title }, form);
  const focusField = () => (content.querySelector("input, select") ?? close).focus({ preventScroll: true });

  async function onsubmit(event) {
    event.preventDefault();
    button.disabled = true;
    // Closing the dialog does not cancel a request that was sent.
    patch(close, "Close");
    patch(problem, empty("Working\u2026"));
    try {
      toast(await submit(Object.fromEntries(new FormData(form))));
      dialog.close();
    } catch (error) {
      if (!dialog.open) openDialog({ title, body: () => errorNotice(error) });
      patch(problem, errorNotice(error));
      button.disabled = false;
      focusField();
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
  } catch (error) {
    patch(content, errorNotice(error));
  }
}

function field(label, control, help) {
  return h("label.field", {}, h("span", {}, label), control, help && h("small", {}, help));
}

export function textField(label, name, { help, ...attributes } = {}) {
  const defaults = { name, required: true, autocomplete: "off", autocapitalize: "off", spellcheck: "false" };
  return field(label, h("input", { ...defaults, ...attributes }), help);
}

export const selectField = (label, name, options, help) => field(label, select({ name }, options), help);

/** Returns a list without a default, so that Enter alone grants no access. */
export function choiceField(label, name, options, help) {
  return field(label, select({ name, required: true }, [["", "Choose\u2026"], ...options]), help);
}

/** Returns a number with a unit, which `sizeBytes` reads. */
export function sizeField(label, help) {
  const amount = h("input", { name: "size", type: "number", min: 0, step: "any", required: true });
  const unit = select(
    { name: "unit", "aria-label": "Unit" },
    Object.keys(UNITS).map((name) => [name]),
    "GiB",
  );
  return field(label, h("span.joined", {}, amount, unit), help);
}

export const sizeBytes = ({ size, unit }) => Math.ceil(Number(size) * UNITS[unit]);
