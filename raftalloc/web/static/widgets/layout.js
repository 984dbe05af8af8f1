// The building blocks of pages: panels, meters and their loading, empty and error states.

import { mayRun } from "../access.js";
import { h } from "../dom.js";
import { amount, duration, localTimes, percent, prose, relative, sortKinds, sum, time, unit, words } from "../format.js";
import { route, url } from "../router.js";
import { table } from "./table.js";

const NAME_CHARS = 28;
const TONES = {
  good: ["ready", "live", "open", "ok", "leader", "closed"],
  warn: ["cordoned", "out of service", "draining", "waiting", "migrating", "half open", "triggered", "high", "rejected", "timed out", "candidate"],
  bad: ["lost", "preempting", "preempted", "terminated", "node lost", "lease expired", "broken", "critical", "denied", "failed"],
  info: ["booked", "recurring", "conditional"],
};

export function panel(title, content, controls) {
  return h("section.panel", title && h("div.panel-head", h("h2", title), h("div.controls", controls)), content);
}

/** Shows `view(data)` once a query has data, and otherwise its progress or error. */
export function loaded(result, view) {
  if (result.data !== undefined) return view(result.data);
  const { error } = result;
  if (!error) return h("div.state.loading", "Loading…");
  if (error.code === "Forbidden") {
    return h("div.state.forbidden", h("strong", "Your role does not allow you to see this."), h("p", error.message));
  }
  if (error.code === "Compacted") {
    return h("div.state", h("strong", "The history of this time is no longer kept."), h("p", "Choose a later time."));
  }
  return h("div.state", problem(error));
}

export function problem({ field, message, remedy }) {
  const text = field ? `${field}: ${localTimes(message)}` : prose(message);
  return h("div.problem", { role: "alert" }, h("strong", text), remedy && h("p", sentence(remedy)));
}

/** Says that there is nothing to show, and gives the command that would change that if the user may run it. */
export function empty(message, command) {
  return h("div.state.empty", h("strong", message), command && !route.at && mayRun(command) && h("code", command));
}

/** Shows a message from the cluster, in which backticks mark commands. */
export const sentence = (text) => prose(text).split("`").map((part, position) => (position % 2 ? h("code", part) : part));

export const notes = (texts) => texts.map((text) => h("p.note", sentence(text)));

export const noticeList = (notices) => notices.some(Boolean) && h("div.notices", notices);

/** Shows [label, value] pairs, leaving out the empty ones. */
export function facts(pairs) {
  const shown = pairs.filter((pair) => pair && pair[1]);
  return h("dl.facts", shown.map(([label, value]) => h("div", h("dt", label), h("dd", value))));
}

export function tile(label, value, detail, href) {
  return h(href ? "a.tile" : "div.tile", { href }, h("span", label), h("strong", value), h("small", detail));
}

export function badge(name, tone) {
  const text = words(name);
  return h("span.badge", { class: tone ?? Object.keys(TONES).find((each) => TONES[each].includes(text)) }, text);
}

/** A bar of consecutive [amount, class] segments. */
export function meter(total, segments, label) {
  const taken = sum(segments, ([value]) => value);
  const scale = Math.max(total, taken) || 1;
  const parts = segments.map(([value, style]) => h("i", { class: style, style: { width: `${(100 * value) / scale}%` } }));
  return h("div.meter", { "data-sort": taken / (total || 1) }, h("div.bar", { "aria-hidden": "true" }, parts), h("span", label ?? percent(taken / (total || 1))));
}

export const legend = (items) => h("div.legend", items.map(([style, text]) => h("span", h("i", { class: style }), text)));

/** A table of `{ kind, capacity, used, reserved, out_of_service }` in canonical units. */
export function capacityTable(kinds) {
  const bar = (row) => meter(row.capacity, [[row.used, "used"], [row.reserved, "reserved"]]);
  const allocated = ({ kind, used, capacity }) => [amount(kind, used), muted(` of ${amount(kind, capacity)}`)];
  return table(kinds, (row) => row.kind, [
    ["Kind", (row) => [h("strong", row.kind), " ", muted(unit(row.kind))]],
    ["Taken", bar, "meter-cell small"],
    ["Allocated", allocated, "number"],
    kinds.some((row) => row.reserved) && ["Reserved", (row) => amount(row.kind, row.reserved), "number"],
    kinds.some((row) => row.out_of_service) && ["Out of service", (row) => amount(row.kind, row.out_of_service), "number"],
  ]);
}

export function resources(amounts) {
  const chip = (kind) => h("span.chip", kind, " ", h("b", amount(kind, amounts[kind])));
  return h("span.chips", sortKinds(Object.keys(amounts)).map(chip));
}

export const muted = (text) => h("span.muted", text);
export const stacked = (first, second) => h("div.stacked", h("div", first), second && h("small", second));
export const moment = (ms) => (ms ? h("time", { title: time(ms), "data-sort": ms }, relative(ms)) : muted("–"));
export const timestamp = (ms) => h("time", { "data-sort": ms }, time(ms));
export const elapsed = (ms) => h("span.nowrap", { "data-sort": ms }, duration(ms));
export const fullTime = (ms) => ms > 0 && [time(ms), " ", muted(`(${relative(ms)})`)];

// <bdi> keeps a name's direction characters from reordering the text around it.
export const link = (page, params, text) => h("a.name", { href: url(page, params), title: text, class: text?.length > NAME_CHARS && "long" }, h("bdi", text));
export const nodeLink = (id) => id && link("node", { id }, id);
export const quotaLink = (name) => name && link("quota", { name }, name);
// A request that has partly started shares its ID with its first member, so the state selects one.
const allocationParams = (id, state) => ({ id, waiting: state === "WAITING" && 1 });
export const allocationLink = (id, state) => id > 0 && link("allocation", allocationParams(id, state), String(id));
export const allocationUrl = ({ id, state }) => url("allocation", allocationParams(id, state));
