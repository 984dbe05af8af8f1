// Polls the queries that the current view uses. A view calls `query` while it renders, and is
// rendered again whenever a result arrives.

import { call } from "./api.js";
import { route } from "./router.js";

const RETRY_MS = 2000;
const OVERDUE_MS = 5000;
// Every page polls this cheap query. Others, such as reports, can be slow on a healthy cluster.
const PROBE = "identity";
// A result is old once its query's normal interval has passed by this much.
const LATE_MS = 3000;
// These only set up controls, and show no figure.
const SUPPORTING = [PROBE, "can_i", "history_start", "try_defaults"];
// A browser opens six connections to a server. Queries that wait for a hung replica must leave two
// for the ones that report it.
const URGENT = [PROBE, "replicas"];
const OTHER_REQUESTS_MAX = 4;

let results = new Map();
let previousResults = new Map();
let onChange = () => {};

/** Returns `{ data, error }`. Both are undefined until the first reply. */
export const query = (name, args) => Object.assign(menuQuery(name, args), { isShown: true });

/** Like `query`, for the choices of a menu. The page shows no figure of it, and so not its age. */
export function menuQuery(name, args = {}) {
  const key = JSON.stringify([name, args]);
  if (!results.has(key)) results.set(key, Object.assign(previousResults.get(key) ?? { name, args, dueAt: 0 }, { isShown: false }));
  return results.get(key);
}

/** Like `query`, but reads the state at the time that the time control selects. */
export function queryAt(name, args = {}) {
  return query(name, route.at ? { ...args, at_time_ms: route.at } : args);
}

/** Returns the arguments of a period that ends at the selected time. `endField` names its end. */
export function periodAt(last_ms, endField) {
  return route.at ? { from_ms: Math.max(route.at - last_ms, 1), [endField]: route.at } : { last_ms };
}

/** Runs `view`, then drops the queries that it no longer uses and starts the new ones. */
export function track(view) {
  [previousResults, results] = [results, new Map()];
  view();
  for (const [key, result] of previousResults) if (!results.has(key)) abandon(result);
  poll();
}

export function subscribe(listener) {
  onChange = listener;
  setInterval(poll, 250);
}

/** Fetches every query again, ignoring the replies that are under way. */
export function refresh() {
  for (const result of results.values()) {
    abandon(result);
    result.dueAt = 0;
  }
  poll();
}

/** Forgets all data, when the user changes. */
export function reset() {
  results.forEach(abandon);
  results = new Map();
}

/** Returns the age of a result that is overdue for a refresh, for whatever reason, and otherwise 0. */
export function overdueAge(result) {
  const ageMs = Date.now() - result.readAt;
  return result.data && !result.isFinal && ageMs > result.intervalMs + LATE_MS ? ageMs : 0;
}

/** Describes the age of the displayed data, and the reason if it is out of date. */
export function freshness() {
  const now = Date.now();
  const live = [...results.values()].filter((result) => !result.args.at_time_ms);
  const failed = live.filter((result) => result.error?.transient);
  const overdue = live.filter((result) => result.name === PROBE && result.request && now - result.request.sentAt > OVERDUE_MS);
  const behind = [...failed, ...overdue].filter((result) => result.data);
  const old = live.filter((result) => overdueAge(result) && result.isShown && !SUPPORTING.includes(result.name));
  return {
    loading: [...results.values()].some((result) => !result.data && !result.error),
    error: failed[0]?.error,
    overdue: overdue.length > 0,
    noQuorum: live.some((result) => result.stale),
    ageMs: Math.max(0, ...[...behind, ...old].map((result) => now - result.readAt)),
    oldQueries: old.sort((a, b) => a.readAt - b.readAt).map((result) => result.name),
  };
}

function poll() {
  const all = [...results.values()];
  const isDue = (result) => (!document.hidden || result.dueAt === 0) && !result.request && result.dueAt <= Date.now();
  let free = OTHER_REQUESTS_MAX - all.filter((result) => result.request && !URGENT.includes(result.name)).length;
  for (const result of all.filter(isDue).sort((a, b) => a.dueAt - b.dueAt)) {
    if (URGENT.includes(result.name) || free-- > 0) load(result);
  }
}

/** Drops a request that is under way, which frees its connection. */
function abandon(result) {
  result.request?.controller.abort();
  result.request = null;
}

async function load(result) {
  const request = (result.request = { sentAt: Date.now(), controller: new AbortController() });
  const { data, error, stale, age_ms, lifetime_ms, interval_ms } = await call(`query/${result.name}`, result.args, request.controller.signal);
  if (result.request !== request) return;
  const now = Date.now();
  Object.assign(result, { request: null, error });
  if (error) {
    const retryMs = error.transient ? RETRY_MS : 5 * RETRY_MS;
    // Each denial is recorded in the audit log, so only a new visit repeats the query.
    result.dueAt = error.code === "Forbidden" ? Infinity : now + retryMs;
    if (!error.transient) Object.assign(result, { data: undefined, stale: false });
  } else {
    // Neither a past state nor a recorded decision can change.
    const isFinal = data.decision || result.args.at_time_ms < now - age_ms - OVERDUE_MS;
    Object.assign(result, { data, isFinal, stale: stale && !isFinal, readAt: now - age_ms, intervalMs: interval_ms });
    result.dueAt = isFinal ? Infinity : now + lifetime_ms;
  }
  onChange();
  poll();
}
