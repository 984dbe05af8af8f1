// Formats the API's canonical units, times and enums. Times are in the browser's zone.

import { now } from "./router.js";

export const MINUTE = 60_000;
export const HOUR = 60 * MINUTE;
export const DAY = 24 * HOUR;

// Canonical units per display unit, and its name. tests/web checks this against the core's table.
export const UNITS = {
  cpu: [1000, "cores"],
  memory: [1024, "GB"],
  disk: [1024, "GB"],
  network: [1000, "Mbps"],
  gpu: [1000, "GPUs"],
  cache: [1000, "MB"],
  db_connections: [1000, "connections"],
  query_capacity: [1000, "queries/s"],
  api_quota: [1000, "requests/min"],
};
const CUSTOM_SCALE = 1000;
const RATE_BUDGETS = { api_quota: [60, "requests"], query_capacity: [1, "queries"] };

const NUMBERS = [0, 1, 2, 3].map((digits) => new Intl.NumberFormat("en-US", { maximumFractionDigits: digits }));
const COMPACT = new Intl.NumberFormat("en-US", { notation: "compact", maximumSignificantDigits: 3 });
const MONEY = new Intl.NumberFormat("en-US", { minimumFractionDigits: 2, maximumFractionDigits: 2 });
const SMALL_MONEY = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 2 });
const CLOCK = { hour: "2-digit", minute: "2-digit", hourCycle: "h23" };
const INSTANT = { month: "short", day: "numeric", ...CLOCK, second: "2-digit", timeZoneName: "short" };
const TIME = new Intl.DateTimeFormat("en-US", INSTANT);
const TIME_WITH_YEAR = new Intl.DateTimeFormat("en-US", { year: "numeric", ...INSTANT });
const TICK_TIME = new Intl.DateTimeFormat("en-US", CLOCK);
const TICK_SECONDS = new Intl.DateTimeFormat("en-US", { ...CLOCK, second: "2-digit" });
const TICK_DAY = new Intl.DateTimeFormat("en-US", { month: "short", day: "numeric" });
// A command in backticks, or else a time that is a word of its own and so not part of a name.
const COMMAND_OR_UTC = /`[^`]*`|(?<=^|[ (])(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z)(?=$|[ ,;:)]|\.(?!\w))/g;

export const ZONE = TIME.resolvedOptions().timeZone;
/** Returns the short name of the browser's zone at a time, such as `GMT+5:30`. */
export const zoneName = (ms) => TIME.formatToParts(ms).find(({ type }) => type === "timeZoneName").value;

const base = (kind) => kind.split(/[.:]/)[0];

/** Makes a unit such as `queries/s` agree with a number as it is shown. */
const agree = (shown, name) => (shown === "1" ? name.replace(/^(core|GPU|connection|request|hour|token)s/, "$1").replace(/^queries/, "query") : name);

/** Returns the name of a kind's unit, in the singular if `units` is shown as 1. */
export const unit = (kind, units) => agree(units && amount(kind, units), UNITS[base(kind)]?.[1] ?? "");
export const isBilled = (kind) => ["cost", "tokens"].includes(base(kind));
export const compact = (value) => COMPACT.format(value);
/** Keeps two significant digits of an amount below a cent, which one call often is. */
export const money = (value) => (value && Math.abs(value) < 0.01 ? SMALL_MONEY : MONEY).format(value);
const isThisYear = (ms) => new Date(ms).getFullYear() === new Date().getFullYear();
export const time = (ms) => (ms ? (isThisYear(ms) ? TIME : TIME_WITH_YEAR).format(ms) : "–");
export const sum = (rows, pick) => rows.reduce((total, row) => total + pick(row), 0);
export const count = (value, noun) => `${number(value)} ${noun}${value === 1 ? "" : "s"}`;

export function number(value) {
  const size = Math.abs(value);
  return NUMBERS[size >= 1000 ? 0 : size >= 100 ? 1 : size >= 1 ? 2 : 3].format(value);
}

/** Rounds so that 0% means none and 100% means all. */
export function percent(fraction) {
  if (fraction > 0 && fraction < 0.01) return "<1%";
  return `${fraction < 1 ? Math.min(Math.round(fraction * 100), 99) : Math.round(fraction * 100)}%`;
}

export const amount = (kind, units) => number(units / (UNITS[base(kind)]?.[0] ?? (isBilled(kind) ? 1 : CUSTOM_SCALE)));

/** Formats the unit-seconds of a budget as a number and its unit. */
export function budget(kind, unitSeconds) {
  if (kind === "cost") return [money(unitSeconds / 1e9), ""];
  if (isBilled(kind)) return [number(unitSeconds), agree(number(unitSeconds), "tokens")];
  const [seconds, name] = RATE_BUDGETS[base(kind)] ?? [3600, "hours"];
  const shown = amount(kind, unitSeconds / seconds);
  return [shown, agree(shown, name)];
}

export function sortKinds(kinds) {
  const order = Object.keys(UNITS);
  return [...new Set(kinds)].sort((a, b) => order.indexOf(base(a)) - order.indexOf(base(b)) || a.localeCompare(b));
}

export function duration(ms) {
  if (ms < 1000) return ms > 0 ? `${Math.round(ms)}ms` : "0s";
  const parts = [[DAY, "d"], [HOUR, "h"], [MINUTE, "m"], [1000, "s"]];
  const first = parts.findIndex(([size]) => ms >= size);
  const [[size, name], [smallSize, smallName] = []] = parts.slice(first);
  const rest = smallSize ? Math.floor((ms % size) / smallSize) : 0;
  return `${Math.floor(ms / size)}${name}${rest ? ` ${rest}${smallName}` : ""}`;
}

/** Formats a time relative to the time that the view shows. */
export function relative(ms) {
  const ahead = ms - now();
  if (Math.abs(ahead) < 1000) return "now";
  return ahead > 0 ? `in ${duration(ahead)}` : `${duration(-ahead)} ago`;
}

/** Formats the part of a report's period that has data, and names its zone. */
export function period({ from_ms, first_ms, until_ms }, timeZone) {
  const format = new Intl.DateTimeFormat("en-US", { year: "numeric", month: "short", day: "numeric", ...CLOCK, timeZone });
  const start = first_ms > from_ms && first_ms < until_ms ? `${format.format(first_ms)}, when the data begins,` : format.format(from_ms);
  return `From ${start} to ${format.format(until_ms)} (${timeZone ?? ZONE})`;
}

/** Labels a tick on a time axis: the date at midnight, and otherwise the time of day. */
export function tick(ms) {
  const text = (ms % MINUTE ? TICK_SECONDS : TICK_TIME).format(ms);
  return text === "00:00" ? TICK_DAY.format(ms) : text;
}

/** Turns `HALF_OPEN` into `half open`. */
export const words = (name) => name.toLowerCase().replaceAll("_", " ");

/** Starts a sentence with a capital, unless its first word looks like a name or a resource kind. */
export function capitalize(text) {
  const [first] = text.split(" ");
  return /^[a-z]+$/.test(first) && !Object.hasOwn(UNITS, first) ? first[0].toUpperCase() + text.slice(1) : text;
}

/** Converts the UTC times in a message from the cluster to the browser's zone. A command keeps its own. */
export const localTimes = (message) => message.replace(COMMAND_OR_UTC, (text, utc) => (Date.parse(utc) ? time(Date.parse(utc)) : text));

/** Words a message from the cluster as a sentence of the page. */
export const prose = (message) => capitalize(localTimes(message));

/** Returns whether any of the texts contains the search term, ignoring case. */
export function matches(search, ...texts) {
  const term = (search ?? "").trim().toLowerCase();
  return texts.some((text) => String(text).toLowerCase().includes(term));
}
