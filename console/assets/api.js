// The session, requests to the API, and the polling of the resources that the page shows.

import { redraw } from "./dom.js";

const ROLES = ["viewer", "operator", "admin"];
// Longer than the node's own limit for a read, so that its explanation arrives first.
const READ_TIMEOUT_MS = 35_000;
// The time by which a refresh may be late before the data counts as stale.
const STALE_MS = 8000;

// Session storage is private to this tab and origin, and the browser never sends it by itself.
let session = JSON.parse(sessionStorage.getItem("session"));

/** Returns the role of the signed-in user, or undefined. */
export const role = () => session?.role;

/** Returns true if the user has at least this role. The node enforces it; the console only hides actions. */
export const may = (required) => ROLES.indexOf(role()) >= ROLES.indexOf(required);

/** Returns the project to which the token is confined, or null. */
export const project = () => session?.project ?? null;

/** Returns the text with which the names of the user's objects must start. */
export const prefix = () => (project() ? `${project()}.` : "");

export async function signIn(token) {
  if (!/^[!-~]+$/.test(token)) throw new Error("The token is malformed.");
  const { role, project } = await request("GET", "/v1/whoami", undefined, token).catch((error) => {
    throw error.status === 401 ? new Error("The token is not valid, or has been revoked.") : error;
  });
  if (!ROLES.includes(role)) throw new Error(`The console needs at least a viewer token, but this one has the role ${role}.`);
  session = { token, role, project };
  sessionStorage.setItem("session", JSON.stringify(session));
}

/** Forgets the token and the replies. The sign-in form then shows `reason`. */
export function signOut(reason = null) {
  session = null;
  sessionStorage.removeItem("session");
  resources.clear();
  dispatchEvent(new CustomEvent("signout", { detail: reason }));
}

/** A template tag that percent-encodes the inserted values. */
export const url = (parts, ...values) => String.raw(parts, ...values.map(encodeURIComponent));

/** Returns the body of the response. Throws an error that may have a `status`, an `impact` and a `hint`. */
export const request = async (...parameters) => (await exchange(...parameters)).reply;

/** Like `request`, but also returns the number of items in all pages of a list. */
export async function exchange(method, path, body, token = session?.token) {
  let response, reply;
  try {
    response = await fetch(path, {
      method,
      headers: { authorization: `Bearer ${token}`, "content-type": "application/json" },
      body: JSON.stringify(body),
      redirect: "error",
      // A clone may take minutes.
      signal: method === "GET" ? AbortSignal.timeout(READ_TIMEOUT_MS) : null,
    });
    reply = JSON.parse((await response.text()) || "null");
  } catch {
    const impact = method === "GET" ? "" : "the change may have been applied; check before you retry";
    throw Object.assign(new Error("The node does not answer."), { impact });
  }
  if (response.ok) return { reply, total: Number(response.headers.get("x-total-count")) };
  if (response.status === 401 && token === session?.token) signOut("Your token is no longer valid.");
  const {
    request: what = `${method} ${path}`,
    cause = `status ${response.status}`,
    impact,
    hint,
    code,
  } = reply?.error ?? {};
  throw Object.assign(new Error(`Cannot ${what}: ${cause}.`), { status: response.status, impact, hint, code });
}

/** The last reply to a GET request, which is repeated while the page shows it. */
class Resource {
  data = null;
  total = 0;
  error = null;
  receivedMs = 0;
  isUsed = true;
  #dueMs = 0;
  #isLoading = false;

  constructor(path, intervalMs) {
    this.path = path;
    this.intervalMs = intervalMs;
  }

  get isStale() {
    return this.error !== null || Date.now() - this.receivedMs > this.intervalMs + STALE_MS;
  }

  expire() {
    this.#dueMs = 0;
  }

  async poll() {
    const startMs = performance.now();
    if (this.#isLoading || startMs < this.#dueMs) return;
    this.#isLoading = true;
    this.#dueMs = Infinity;
    try {
      ({ reply: this.data, total: this.total } = await exchange("GET", this.path));
      this.error = null;
      this.receivedMs = Date.now();
    } catch (error) {
      this.error = error;
      // The object was deleted, so its last state must not offer actions.
      if (error.status === 404) this.data = null;
    }
    // A slow node is asked less often. A resource that expired during the request stays due.
    const endMs = performance.now();
    this.#dueMs = Math.min(this.#dueMs, endMs + Math.max(this.intervalMs, endMs - startMs));
    this.#isLoading = false;
    redraw();
  }
}

const resources = new Map();

/** Returns the resource at `path`. It is polled for as long as each rendering asks for it. */
export function use(path, intervalMs = 4000) {
  if (!resources.has(path)) resources.set(path, new Resource(path, intervalMs));
  const resource = resources.get(path);
  resource.isUsed = true;
  return resource;
}

export const useStatus = () => use("/v1/status", 2000);

/** Ends a rendering: drops the resources that it did not use, and requests those that are due. */
export function poll() {
  for (const [path, resource] of resources) {
    if (resource.isUsed) resource.poll();
    else resources.delete(path);
    resource.isUsed = false;
  }
}

/** Requests all resources again, after a change. */
export function refresh() {
  resources.forEach((resource) => resource.expire());
  redraw();
}
