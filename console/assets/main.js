// The frame of the console: sign-in, navigation, the theme and the rendering loop.

import { may, poll, project, role, signIn, signOut, useStatus } from "./api.js";
import { drawCharts } from "./charts.js";
import { textField } from "./dialog.js";
import { h, patch, redraw } from "./dom.js";
import { eventsPage, operationsPage } from "./views/activity.js";
import { nodesPage } from "./views/nodes.js";
import { overviewPage } from "./views/overview.js";
import { protectionPage, repositoryPage } from "./views/protection.js";
import { sitesPage } from "./views/sites.js";
import { targetPage, targetsPage } from "./views/targets.js";
import { tokensPage } from "./views/tokens.js";
import { groupPage, groupsPage, volumePage, volumesPage } from "./views/volumes.js";
import { action, actions, badge, chooser, code, errorNotice, link, note } from "./widgets.js";

const TICK_MS = 1000;
const THEMES = [
  ["system", "System theme"],
  ["light", "Light"],
  ["dark", "Dark"],
];
const PAGES = [
  { title: "Overview", list: overviewPage, icon: "M2 10h4l2-6 4 12 2-6h4" },
  {
    title: "Volumes",
    list: volumesPage,
    item: volumePage,
    icon: "M3 5c0-3 14-3 14 0S3 8 3 5v10c0 3 14 3 14 0V5M3 10c0 3 14 3 14 0",
  },
  {
    title: "Groups",
    list: groupsPage,
    item: groupPage,
    icon: "M10 2l8 4-8 4-8-4zM2 10l8 4 8-4M2 14l8 4 8-4",
  },
  {
    title: "Targets",
    list: targetsPage,
    item: targetPage,
    icon: "M7 2v4m6-4v4M4 6h12v2a6 6 0 0 1-12 0zm6 8v4",
  },
  { title: "Nodes", list: nodesPage, isClusterWide: true, icon: "M3 2h14v6H3zm0 10h14v6H3zm3-7h1M6 15h1" },
  {
    title: "Protection",
    list: protectionPage,
    item: repositoryPage,
    icon: "M10 2l7 3c0 7-2 10-7 13-5-3-7-6-7-13zM7 9l2 3 4-4",
  },
  { title: "Sites", list: sitesPage, icon: "M3 6h14l-3-3m3 11H3l3 3" },
  { title: "Operations", list: operationsPage, icon: "M2 10a8 8 0 0 1 16 0 8 8 0 0 1-16 0m8-4v4l3 2" },
  { title: "Events", list: eventsPage, icon: "M3 5h1m3 0h10M3 10h1m3 0h10M3 15h1m3 0h10" },
  { title: "Tokens", list: tokensPage, role: "admin", icon: "M2 10a3.5 3.5 0 0 1 7 0 3.5 3.5 0 0 1-7 0m7 0h9v4m-4-4v3" },
].map((page) => ({ ...page, id: page.title.toLowerCase() }));

const pages = () => PAGES.filter((page) => may(page.role ?? "viewer") && !(page.isClusterWide && project()));
const prefersDark = matchMedia("(prefers-color-scheme: dark)");
const theme = () => localStorage.getItem("theme") ?? "system";
const brand = () => h("div.brand", {}, h("img", { src: "/console/icon.svg", alt: "" }), "Ashlar");
const focusHeading = () => document.querySelector("h1").focus();

let signInProblem = null;

function closeDialogs() {
  document.querySelectorAll("dialog").forEach((dialog) => dialog.close());
  document.querySelector(".menu")?.remove();
}

function signInForm() {
  async function onsubmit(event) {
    event.preventDefault();
    await signIn(event.target.elements.token.value.trim()).catch((error) => (signInProblem = error.message));
    render();
  }
  const form = [
    brand(),
    h("h1", {}, "Sign in"),
    textField("API token", "token", { type: "password", autofocus: true }),
    h("div", {}, signInProblem ? errorNotice({ message: signInProblem }) : null),
    h("button.primary", {}, "Sign in"),
    note(
      "Use a token from ",
      code("ashlar token create"),
      ", or ",
      code("admin.token"),
      " in the node's data directory.",
    ),
  ];
  return h("main.sign-in", {}, h("form.card", { onsubmit }, form));
}

/** Parses an address of the form #PAGE or #PAGE?name=NAME. */
function route() {
  const [id, query] = location.hash.slice(1).split("?");
  const page = pages().find((page) => page.id === id) ?? PAGES[0];
  return { page, name: (page.item && new URLSearchParams(query).get("name")) || null };
}

function content(page, name) {
  try {
    return name ? page.item(name) : page.list();
  } catch (error) {
    // The previous rendering must not stay on the screen as if it were current.
    console.error(error);
    return errorNotice({
      message: `Cannot show this page: ${error.message}.`,
      hint: "reload it if the node was upgraded",
    });
  }
}

function frame() {
  const { page, name } = route();
  const status = useStatus();
  const health = status.isStale ? "unknown" : status.data.health;
  document.title = `${name ?? page.title} - Ashlar (${health})`;
  const entry = ({ id, title, icon }) => {
    const image = h("svg", { viewBox: "0 0 20 20", "aria-hidden": "true" }, h("path", { d: icon }));
    return h("a", { href: `#${id}`, "aria-current": id === page.id && "page" }, image, title);
  };
  const sidebar = [
    h("button.skip", { onclick: focusHeading }, "Skip to content"),
    brand(),
    h("nav", { "aria-label": "Pages" }, pages().map(entry)),
    status.data && note(`Node ${status.data.node.name}, version ${status.data.node.version}`),
  ];
  const controls = actions(
    h("span.note", { id: "health", role: "status" }, "Cluster ", badge(health)),
    h("span.note", { id: "role" }, "Role ", h("strong", {}, role())),
    project() && h("span.note", { id: "project" }, "Project ", h("strong", {}, project())),
    chooser("Theme", THEMES, theme(), (value) => localStorage.setItem("theme", value)),
    action("Sign out", () => signOut(), { role: "viewer" }),
  );
  const main = [
    h(
      "header",
      {},
      h(
        "div.title",
        {},
        name && link(`#${page.id}`, page.title),
        h("h1", { tabindex: -1 }, name ?? page.title),
      ),
      controls,
    ),
    h("div.stack", { "data-key": location.hash }, content(page, name)),
  ];
  return h("div.frame", {}, h("aside", {}, sidebar), h("main.stack", {}, main));
}

function render() {
  const system = prefersDark.matches ? "dark" : "light";
  document.documentElement.dataset.theme = theme() === "system" ? system : theme();
  patch(document.getElementById("app"), role() ? frame() : signInForm());
  if (!document.hidden) poll();
  drawCharts();
}

for (const event of ["redraw", "resize", "visibilitychange"]) addEventListener(event, render);
addEventListener("hashchange", () => {
  closeDialogs();
  render();
  focusHeading();
});
addEventListener("signout", ({ detail }) => {
  signInProblem = detail;
  closeDialogs();
  render();
  document.querySelector("input").focus();
});
setInterval(redraw, TICK_MS);
render();
