import { isScoped } from "../access.js";
import { h } from "../dom.js";
import { DAY, HOUR, MINUTE, count, duration, matches, number, relative, time } from "../format.js";
import { now, route, url } from "../router.js";
import { query, queryAt } from "../store.js";
import { resumeAction } from "../widgets/actions.js";
import { filterBox } from "../widgets/inputs.js";
import { badge, empty, link, loaded, meter, muted, panel, quotaLink } from "../widgets/layout.js";
import { agentLink } from "../widgets/requests.js";
import { paged, table } from "../widgets/table.js";
import { rateCharts } from "./tokens.js";

const PERIODS = { 1000: "second", [MINUTE]: "minute", [HOUR]: "hour", [DAY]: "day" };

export default {
  title: "Rate limits",
  shortcut: "l",
  hasHistory: true,
  view({ q }) {
    const result = queryAt("limits");
    const limits = result.data?.limits ?? [];
    const shown = limits.filter(({ limit }) => matches(q, limit.name, limit.quota, limit.agent_id));
    const providers = [...Map.groupBy(shown, ({ limit }) => limit.name)];
    const nothing = limits.length ? empty("No limit matches.") : empty(isScoped() ? "No rate limit applies to you." : "No rate limits are set.", "raftalloc limit set openai requests=500/min");
    const use = limits.length > 0 && !route.at && query("tokens", { last_ms: HOUR, by: "provider" }).data;
    return {
      summary: result.data && `${count(limits.length, "limit")} on calls to API providers`,
      controls: filterBox("q", "Filter by provider or quota"),
      content: providers.length ? [paged(providers, (page) => page.map((each) => providerPanel(each, use))), use?.groups?.length > 0 && rateCharts(use)] : panel("", loaded(result, () => nothing)),
    };
  },
};

export function stopReasons({ breaker, open_until_ms, paused_until_ms, billing_error }) {
  return [
    billing_error && ["Blocked by a billing error, and probed once a minute: ", h("bdi", billing_error)],
    breaker === "open" && `Too many calls failed. The next probe is ${open_until_ms > now() ? relative(open_until_ms) : "due"}.`,
    breaker === "half_open" && "Probe calls are testing whether the provider has recovered.",
    paused_until_ms > now() && `The provider asked for a pause, which ends ${relative(paused_until_ms)}.`,
  ].filter(Boolean);
}

/** Says which providers have callers waiting. Those are not in the queue, which is for resources. */
export function waiterNotices(limits) {
  const notice = ([name, own]) => {
    // A caller can wait under several limits of a provider, and the widest counts it too.
    const waiters = Math.max(...own.map((each) => each.waiters));
    const isShared = isScoped() && own.some((each) => each.waiters === waiters && !each.limit.quota && !each.limit.agent_id);
    const text = `${count(waiters, "caller")} ${waiters === 1 ? "is" : "are"} waiting for its rate limit${isShared ? ", counting all teams" : ""}.`;
    return waiters > 0 && h("p.note", { role: "status" }, h("strong", link("limits", { q: name }, name), ": "), text);
  };
  return [...Map.groupBy(limits, ({ limit }) => limit.name)].map(notice);
}

function restrictions(status) {
  const rate = status.pace > 0 ? `${count(status.pace, "call")} a minute` : `${status.rate_percent}%`;
  const slowdown = status.rate_percent < 100 ? [`The rate is lowered to ${rate} after 429 responses.`] : [];
  return [...stopReasons(status), ...slowdown];
}

function stoppedCallers(limits) {
  const label = ({ quota, agent_id, model }) =>
    [quota && `quota ${quota}`, agent_id && `agent ${agent_id}`, model && `model ${model}`].filter(Boolean).join(", ");
  const stops = new Map(limits.flatMap(({ stopped }) => stopped.map((stop) => [label(stop), stop.status])));
  const lines = [...stops].flatMap(([callers, status]) => restrictions(status).map((reason) => ["For ", h("bdi", callers), ": ", reason]));
  return [...lines, limits.some(({ stopped, stopped_count }) => stopped_count > stopped.length) && "More callers are stopped."];
}

const isExhausted = ({ available }) => available <= 0;

/** Marks limits that hold calls back, which they can do while tokens are left. */
function throttleBadge(limits) {
  if (limits.some(({ waiters }) => waiters > 0)) return badge("calls waiting", "warn");
  const lastMs = Math.max(...limits.map(({ throttled_ms }) => throttled_ms));
  return lastMs > 0 && h("span", { title: `Last at ${time(lastMs)}` }, badge("recently throttled", "warn"));
}

function providerPanel([name, limits], use) {
  const { breaker, paused_until_ms, billing_error } = limits[0].provider;
  const isPaused = paused_until_ms > now();
  const failed = use?.groups?.find((row) => row.name === name)?.failed;
  const problems = [...restrictions(limits[0].provider), ...stoppedCallers(limits)].filter(Boolean);
  const title = [
    h("bdi", name),
    badge(`breaker ${breaker}`, { closed: "good", open: "bad" }[breaker] ?? "warn"),
    billing_error && badge("blocked", "bad"),
    isPaused && badge("paused", "warn"),
    limits.some(({ buckets }) => buckets.some(isExhausted)) && badge("limit exhausted", "warn"),
    throttleBadge(limits),
    limits.some((each) => each.rejects_new_agents) && badge("too many agents", "warn"),
    failed > 0 && badge(`${count(failed, "failed call")} in the last hour`, "warn"),
  ];
  return panel(title, [bucketTable(limits), problems.map((text) => h("p.note", text))], [recentUse(name, use), problems.length > 0 && resumeAction(name)]);
}

function recentUse(provider, use) {
  const group = use?.groups?.find(({ name }) => name === provider);
  const history = h("a", { href: url("tokens", { provider }) }, "Callers and history");
  if (!group) return history;
  const lengthMs = Math.max(use.edges_ms.at(-1) - use.edges_ms[0], MINUTE);
  const rate = (total, noun) => count((total * MINUTE) / lengthMs, noun);
  const rates = [rate(group.counts.requests ?? 0, "request"), group.tokens > 0 && rate(group.tokens, "token")];
  // A limit need not count cache reads, so the billed rate can exceed it.
  const cached = group.counts.cache_read_tokens ? ` (${number(Math.round((group.counts.cache_read_tokens * MINUTE) / lengthMs))} from cache)` : "";
  return [muted(`${isScoped() ? "Your use: " : ""}${rates.filter(Boolean).join(" and ")} per minute${cached} in the last ${duration(lengthMs)}`), history];
}

function bucketTable(limits) {
  const slots = ({ limit: { concurrency }, in_flight }) =>
    concurrency ? [{ rate: { dimension: "concurrency", burst: concurrency }, available: concurrency - in_flight }] : [];
  const rows = limits.flatMap((status) => [...status.buckets, ...slots(status)].map((bucket) => ({ ...status, ...bucket })));
  const scope = ({ limit }) => (limit.quota ? [limit.each_agent ? "each agent of " : "quota ", quotaLink(limit.quota), limit.nested && muted(" (nested)"), limit.own_account && muted(" (own account)")] : limit.agent_id ? ["agent ", agentLink(limit.agent_id), limit.own_account && muted(" (own account)")] : "all callers");
  const refill = ({ rate, effective_amount }) => [
    rate.period_ms ? `${number(rate.amount)} per ${PERIODS[rate.period_ms] ?? duration(rate.period_ms)}` : `${number(rate.burst)} at once`,
    effective_amount !== rate.amount && muted(` (now ${number(effective_amount)})`),
  ];
  return h(
    "div.even",
    table(rows, (_, position) => position, [
      ["Applies to", scope],
      ["Dimension", (row) => h("span.chips", row.rate.dimension, isExhausted(row) && badge("exhausted", "warn"))],
      ["Rate", refill, "", ({ rate }) => (rate.period_ms ? rate.amount / rate.period_ms : null)],
      ["Available", ({ rate, available }) => meter(rate.burst, [[Math.max(available, 0), "used"]]), "meter-cell"],
      ["", ({ limit, rate, available }) => `${number(available)} of ${number(rate.burst)}${limit.each_agent ? " (lowest)" : ""}`, "number"],
      ["Callers waiting", (row) => [!row.waiters && throttleBadge([row]), " ", number(row.waiters)], "number", (row) => row.waiters],
    ]),
  );
}
