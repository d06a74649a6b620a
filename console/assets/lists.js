// Search and paging. A list retains its search text and its page while the user visits other pages.

import { use } from "./api.js";
import { h, redraw } from "./dom.js";
import { actions, loaded, note, table } from "./widgets.js";

const PAGE_ROWS = 25;
// The pause in typing after which the node is asked.
const TYPING_MS = 200;

export class List {
  #noun;
  #typed = "";
  #search = "";
  #offset = 0;
  #timer;
  #path = null;
  /** The last page that has arrived, with its offset. It stays on the screen until the next one has. */
  #shown = null;

  /** `noun` names the items in the plural. For `fetched`, it is also their field in the API's reply. */
  constructor(noun) {
    this.#noun = noun;
    addEventListener("signout", () => this.#reset());
  }

  #reset() {
    [this.#typed, this.#search, this.#offset, this.#shown] = ["", "", 0, null];
  }

  searchBox(placeholder = `Search ${this.#noun}`) {
    const oninput = ({ target }) => {
      this.#typed = target.value;
      clearTimeout(this.#timer);
      this.#timer = setTimeout(() => {
        [this.#search, this.#offset] = [this.#typed.trim(), 0];
        redraw();
      }, TYPING_MS);
    };
    const [value, label] = [this.#typed, `Search ${this.#noun}`];
    // The key replaces the element after a reset, because its text does not follow the attribute.
    const key = this.#path;
    return h("input", {
      type: "search",
      placeholder,
      "aria-label": label,
      maxlength: 200,
      value,
      oninput,
      "data-key": key,
    });
  }

  /** Returns the `items` whose `key` contains the search text. */
  filter(items, key = "name") {
    return items.filter((item) => item[key].toLowerCase().includes(this.#search.toLowerCase()));
  }

  /** Shows a page of `items`, all of which the browser has. */
  local(items, key, columns, ...ifEmpty) {
    const rows = this.filter(items, key);
    this.#clamp(rows.length);
    const page = rows.slice(this.#offset, this.#offset + PAGE_ROWS);
    return this.#page(page, this.#offset, rows.length, columns, ifEmpty);
  }

  /**
   * Shows a page of the list at `path`, which the node searches. `columns` receives the rows, and returns the
   * columns of a `table`. With `hasLabels`, a search text with "=" selects by labels.
   */
  fetched(path, columns, { ifEmpty, hasLabels, intervalMs } = {}) {
    if (path !== this.#path) this.#reset();
    this.#path = path;
    const query = new URLSearchParams({ offset: this.#offset, limit: PAGE_ROWS });
    if (this.#search)
      query.set(hasLabels && this.#search.includes("=") ? "selector" : "search", this.#search);
    const resource = use(`${path}${path.includes("?") ? "&" : "?"}${query}`, intervalMs);
    if (resource.data || resource.error || !this.#shown) this.#shown = { resource, offset: this.#offset };
    if (resource.data) this.#clamp(resource.total);
    const shown = this.#shown;
    const page = loaded(shown.resource, ({ [this.#noun]: rows }) =>
      this.#page(rows, shown.offset, shown.resource.total, columns(rows), ifEmpty),
    );
    return h("div.stack", { "aria-busy": String(shown.resource !== resource) }, page);
  }

  /** Returns to the last page if the list has shrunk. */
  #clamp(total) {
    this.#offset = Math.min(this.#offset, lastOffset(total));
  }

  #page(rows, offset, total, columns, ifEmpty) {
    const noMatch = `No ${this.#noun} match "${this.#search}".`;
    const turn = (label, to) => {
      const isUseless = to < 0 || to >= total || to === offset;
      const onclick = () => {
        if (!isUseless) this.#offset = to;
        redraw();
      };
      // A disabled button would lose the keyboard focus.
      const attributes = {
        "aria-label": `${label} page of ${this.#noun}`,
        "aria-disabled": String(isUseless),
      };
      return h("button", { type: "button", onclick, ...attributes }, label);
    };
    const [first, last, all] = [offset + 1, offset + rows.length, total].map((n) => n.toLocaleString("en"));
    const buttons = actions(
      turn("First", 0),
      turn("Previous", offset - PAGE_ROWS),
      turn("Next", offset + PAGE_ROWS),
      turn("Last", lastOffset(total)),
    );
    return [
      table(rows, columns, this.#search ? noMatch : (ifEmpty ?? `No ${this.#noun} yet.`)),
      total > PAGE_ROWS && h("div.pager", {}, note(`${first} to ${last} of ${all} ${this.#noun}`), buttons),
    ];
  }
}

const lastOffset = (total) => Math.max(Math.ceil(total / PAGE_ROWS) - 1, 0) * PAGE_ROWS;
