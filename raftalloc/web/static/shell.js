// The frame around every page: navigation, search, the time control, the banner and shortcuts.

import { signOut } from "./api.js";
import { h } from "./dom.js";
import { duration, words } from "./format.js";
import { PAGES, SECTIONS } from "./pages/index.js";
import { navigate, route, url } from "./router.js";
import { freshness, query } from "./store.js";
import { showDialog } from "./widgets/dialog.js";
import { icon } from "./widgets/icons.js";
import { facts } from "./widgets/layout.js";
import { timeControl } from "./widgets/time-control.js";

// What a query shows, where its name does not say so.
const SUBJECTS = {
  ended: "ended allocations",
  explain: "explanation",
  queue_estimates: "start times",
  queue_reasons: "causes",
  replicas: "replica health",
  tokens: "API use",
  try_request: "answer",
  unstarted: "requests that never ran",
};

let previousKey = "";
let isMenuOpen = false;

export function shell(page, view) {
  const heading = h(
    "div.heading",
    h(
      "div",
      page.parent && h("a.parent", { href: url(page.parent) }, PAGES[page.parent].title),
      h("h1", h("bdi", view.title ?? page.title), view.badges),
      view.summary && h("p.summary", view.summary),
    ),
    h("div.controls", view.controls),
  );
  const [navigation, time] = [sidebar(page), page.hasHistory && timeControl()];
  const state = freshness();
  const alert = banner(state);
  return h(
    "div.shell",
    h("button.skip", { onclick: () => document.querySelector("main").focus() }, "Skip to content"),
    navigation,
    h(
      "div.column",
      h("header", { class: route.at && page.hasHistory ? "past" : "" }, searchBox(), time),
      alert,
      h("main", { key: route.page, tabindex: -1 }, heading, view.content),
      h("div.age", !alert && ageLabel(state)),
    ),
  );
}

function sidebar(page) {
  const current = page.parent ?? route.page;
  const user = query("identity").data;
  const isDark = document.documentElement.dataset.theme === "dark";
  const link = (name) =>
    h("a", { href: url(name), "aria-current": name === current && "page" }, icon(name), PAGES[name].title);
  const tool = (name, label, onclick) => h("button.tool", { title: label, "aria-label": label, onclick }, icon(name));
  return h(
    "aside",
    h("a.brand", { href: url("overview") }, h("img", { src: "static/icon.svg", alt: "" }), "raftalloc"),
    // A narrow window shows only the current page's name until the menu is opened.
    h("button.menu", { "aria-expanded": String(isMenuOpen), onclick: () => showMenu(!isMenuOpen) }, (PAGES[page.parent] ?? page).title, h("span", isMenuOpen ? "Close" : "Menu")),
    h("nav", { "aria-label": "Pages", onclick: () => showMenu(false) }, SECTIONS.map(([title, names]) => [h("h2", title), names.map(link)])),
    h(
      "div.account",
      h("div.user", h("strong", user?.principal), h("span", user && roles(user))),
      tool(isDark ? "sun" : "moon", isDark ? "Light theme" : "Dark theme", toggleTheme),
      tool("keyboard", "Keyboard shortcuts", showShortcuts),
      tool("leave", "Sign out", signOut),
    ),
  );
}

function showMenu(isOpen) {
  isMenuOpen = isOpen;
  dispatchEvent(new Event("menuchange"));
}

function roles({ grants }) {
  return [...new Set(grants.map(({ binding }) => binding.role))].join(", ") || "no role";
}

function searchBox() {
  const onsubmit = (event) => {
    event.preventDefault();
    navigate(url("search", { q: event.target.elements.q.value.trim() }));
  };
  return h(
    "form.search",
    { role: "search", onsubmit },
    icon("search"),
    h("input", {
      id: "search",
      name: "q",
      type: "search",
      autocomplete: "off",
      "aria-label": "Search the cluster",
      placeholder: "Search by name or ID",
      value: route.page === "search" ? route.params.q : "",
    }),
    h("kbd", "/"),
  );
}

/** Names the old figures. That is no alarm: the server refreshes costly queries less often. */
function ageLabel({ oldQueries, ageMs }) {
  if (!oldQueries.length) return "";
  const subjects = [...new Set(oldQueries.map((name) => SUBJECTS[name] ?? words(name)))];
  const age = `${subjects.length > 1 ? "Up to " : ""}${duration(ageMs)} old`;
  return h("span", h("strong", age), `: ${subjects.join(", ")}`);
}

function banner({ error, overdue, noQuorum, ageMs }) {
  if (!error && !overdue && !noQuorum) return "";
  const age = ageMs ? `Figures are up to ${duration(Math.max(ageMs, 1000))} old. ` : "";
  let cause = "The cluster is slow to respond.";
  if (noQuorum) cause = "No leader answered in time, so a single replica answers. Recent changes may be missing.";
  if (error?.code === "Unreachable") cause = "The UI's server does not respond; check that raftalloc ui is running.";
  else if (error) cause = "The cluster does not respond; check it with raftalloc status.";
  return h("div.banner", { role: "alert" }, h("strong", "Stale data. "), age, cause, " Retrying…");
}

function toggleTheme() {
  const { dataset } = document.documentElement;
  dataset.theme = dataset.theme === "dark" ? "light" : "dark";
  localStorage.setItem("theme", dataset.theme);
}

function showShortcuts() {
  const keys = (...names) => names.map((name) => h("kbd", name));
  const pages = Object.values(PAGES).filter((page) => page.shortcut);
  showDialog(
    "Keyboard shortcuts",
    facts([
      ["Search", keys("/")],
      ["Filter this page", keys("f")],
      ["Move in the heat map", keys("←", "↑", "↓", "→", "Enter")],
      ...pages.map((page) => [page.title, keys("g", page.shortcut)]),
    ]),
  );
}

export function handleShortcut(event) {
  const isTyping = event.target.closest?.("input, select, textarea, dialog");
  if (isTyping || event.ctrlKey || event.metaKey || event.altKey || !document.querySelector("main")) return;
  const target = previousKey === "g" && Object.keys(PAGES).find((name) => PAGES[name].shortcut === event.key);
  previousKey = event.key;
  if (target) navigate(url(target));
  else if (event.key === "/") document.getElementById("search").focus();
  else if (event.key === "f") document.querySelector("main input")?.focus();
  else if (event.key === "?") showShortcuts();
  else return;
  event.preventDefault();
}
