// Polls the queries that the current view uses. A view calls `query` while it renders, and is
// rendered again whenever a result arrives.

import { call } from "./api.js";
import { route } from "./router.js";

const RETRY_MS = 2000;
const OVERDUE_MS = 5000;
// Every page polls this cheap query. Others, such as reports, can be slow on a healthy cluster.
const PROBE = "identity";
// These show the current state, and the server refreshes them less often if they are expensive.
const STATE_QUERIES = ["allocations", "fleet", "limits", "nodes", "queue", "quota", "quotas", "reservations"];

let results = new Map();
let previousResults = new Map();
let onChange = () => {};

/** Returns `{ data, error }`. Both are undefined until the first reply. */
export function query(name, args = {}) {
  const key = JSON.stringify([name, args]);
  if (!results.has(key)) results.set(key, previousResults.get(key) ?? { name, args, dueAt: 0 });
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
  poll();
}

export function subscribe(listener) {
  onChange = listener;
  setInterval(poll, 250);
}

/** Fetches every query again, ignoring the replies that are under way. */
export function refresh() {
  for (const result of results.values()) Object.assign(result, { dueAt: 0, request: null });
  poll();
}

/** Forgets all data, when the user changes. */
export function reset() {
  results = new Map();
}

/** Describes the age of the displayed data, and the reason if it is out of date. */
export function freshness() {
  const now = Date.now();
  const live = [...results.values()].filter((result) => !result.args.at_time_ms);
  const failed = live.filter((result) => result.error?.transient);
  const overdue = live.filter((result) => result.name === PROBE && result.request && now - result.request.sentAt > OVERDUE_MS);
  const behind = [...failed, ...overdue].filter((result) => result.data);
  const age = (some) => Math.max(0, ...some.map((result) => now - result.readAt));
  return {
    loading: [...results.values()].some((result) => !result.data && !result.error),
    error: failed[0]?.error,
    overdue: overdue.length > 0,
    noQuorum: live.some((result) => result.stale),
    ageMs: age(behind),
    stateAgeMs: age(live.filter((result) => result.data && STATE_QUERIES.includes(result.name))),
  };
}

function poll() {
  for (const result of results.values()) {
    const wanted = !document.hidden || result.dueAt === 0;
    if (wanted && !result.request && result.dueAt <= Date.now()) load(result);
  }
}

async function load(result) {
  const request = (result.request = { sentAt: Date.now() });
  const { data, error, stale, age_ms, lifetime_ms } = await call(`query/${result.name}`, result.args);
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
    Object.assign(result, { data, stale: stale && !isFinal, readAt: now - age_ms, dueAt: isFinal ? Infinity : now + lifetime_ms });
  }
  onChange();
}
