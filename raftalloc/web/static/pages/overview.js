import { hasPoolScope, isScoped } from "../access.js";
import { h } from "../dom.js";
import { DAY, HOUR, capitalize, count, duration, isBilled, number, percent, sortKinds, sum, words } from "../format.js";
import { atParam, navigate, url } from "../router.js";
import { overdueAge, query } from "../store.js";
import { budgetNotices, budgetOwner, budgetTable, budgetWorkflow, ownedBudgets, modelNotices, queryBottlenecks, takenShare, workflowBudgets, workflowNotices } from "../widgets/budgets.js";
import { COLORS, chart } from "../widgets/chart.js";
import { rangePicker } from "../widgets/inputs.js";
import { allocationLink, badge, capacityTable, elapsed, empty, legend, link, loaded, muted, notes, noticeList, panel, sentence, stacked, tile } from "../widgets/layout.js";
import { agentLink, demand, rowKey, waited } from "../widgets/requests.js";
import { shortageNotices } from "../widgets/shortages.js";
import { firstRows, table } from "../widgets/table.js";
import { stopReasons, waiterNotices } from "./limits.js";
import { emptyQueue } from "./queue.js";
import { rateCharts, spendingTiles } from "./tokens.js";

const QUEUE_ROWS = 6;
const BUDGET_ROWS = 12;
const WORKFLOW_ROWS = 3;
const FAILED_SHARE = 0.1;
const OFFSET_WARNING_MS = 30_000;
const REGISTER = "raftalloc node register box cpu=16 memory=64";

export default {
  title: "Overview",
  shortcut: "o",
  view() {
    const [last_ms, picker] = rangePicker(["1h", "6h", "24h", "7d"], "1h");
    const [utilization, replicas] = [query("utilization"), queryReplicas()];
    const cluster = replicas.data?.find(({ status }) => status)?.status;
    const trends = query("trends", { last_ms });
    const hasChart = trends.data?.trends.some(({ metric }) => metric === "capacity");
    const more = (page, text) => h("a", { href: url(page) }, text);
    const spending = readSpending();
    const limits = query("limits").data?.limits ?? [];
    const work = countWork(utilization.data);
    // A cluster or a team that only calls APIs has no fleet to describe.
    const usesFleet = isScoped() && !hasPoolScope() ? work?.waiting > 0 || trends.data?.trends.some(({ kind }) => kind) : utilization.data?.nodes_total > 0;
    const usesApis = spending.hasCalls || spending.budgets.some((row) => isBilled(row.budget.kind));
    const hasFleet = usesFleet || work?.allocations > 0 || !usesApis;
    const bottleneck = panel("Top bottleneck", loaded(queryBottlenecks(last_ms), topBottleneck), more("bottlenecks", "All bottlenecks"));
    const fleet = () => [
      tiles(utilization.data, work, replicas),
      h("div.grid.main-side", panel("Utilization", loaded(trends, (data) => history(data, utilization.data)), hasChart && muted("Click a time to see the fleet as it was")), bottleneck),
      h(
        "div.grid",
        panel(
          "Capacity",
          loaded(utilization, ({ kinds }) => (kinds.length ? capacityTable(kinds) : empty("No nodes are registered.", REGISTER))),
          legend([["used", "allocated"], ["reserved", "reserved"]]),
        ),
        panel("Next in the queue", loaded(query("queue", { without_estimates: true }), queueHead), more("queue", "Causes and start times")),
      ),
    ];
    return {
      summary: cluster && `Cluster ${cluster.cluster_id}, version ${cluster.version}`,
      controls: picker,
      content: [
        pauseNotice(replicas.data),
        problemNotice(replicas.data),
        noticeList([
          ...shortageNotices(),
          ...providerNotices(limits),
          ...waiterNotices(limits),
          ...failureNotices(spending.lastHour),
          ...modelNotices(),
          ...budgetNotices(spending.budgets.slice(0, BUDGET_ROWS)),
          ...workflowNotices(spending.workflows),
        ]),
        hasFleet && fleet(),
        spending.hasCalls && spendingTiles(spending.use),
        spending.budgets.length > 0 && panel("Budgets", budgetTable(firstRows(spending.budgets, BUDGET_ROWS), ["Quota", budgetOwner]), spending.budgets.length > BUDGET_ROWS && more("forecast", `All ${number(spending.budgets.length)}`)),
        spending.workflows.length > 0 && panel("Fullest workflow budgets", budgetTable(firstRows(spending.workflows, WORKFLOW_ROWS), ["Workflow", budgetWorkflow], ["Quota", budgetOwner]), more("workflows", "All workflows")),
        !hasFleet && [recentCalls(last_ms), bottleneck],
        panel("Replicas", loaded(replicas, replicaTable)),
      ],
    };
  },
};

/** When no replica answers, the last answer still names the members, but none of them is healthy. */
function queryReplicas() {
  const result = query("replicas");
  if (result.error?.code !== "Unavailable" || !result.data) return { ...result, ageMs: overdueAge(result) };
  return { data: result.data.map(({ member }) => ({ member })) };
}

/** Returns every budget that the caller can see or is bound by, the most urgent first, and its API use. */
function readSpending() {
  const { quotas = [], ancestors = [] } = query("quotas", { with_implicit: true }).data ?? {};
  const urgency = (row) => (row.refused_ms > 0) + takenShare(row);
  const budgets = [...quotas.flatMap((each) => ownedBudgets(each)), ...ancestors.flatMap((each) => ownedBudgets(each, true))];
  const use = query("tokens", { last_ms: 30 * DAY, by: "provider" }).data;
  const hasCalls = use?.groups.length > 0;
  return {
    budgets: budgets.sort((a, b) => urgency(b) - urgency(a)),
    workflows: quotas.flatMap(workflowBudgets).sort((a, b) => takenShare(b) - takenShare(a)),
    use,
    hasCalls,
    lastHour: hasCalls && query("tokens", { last_ms: HOUR, by: "provider" }).data,
  };
}

/** Counts the user's allocations and pending requests. A pool's cannot be counted, so its viewers get the cluster's. */
function countWork(totals) {
  if (!isScoped() || hasPoolScope()) return totals && { allocations: totals.active_allocations, waiting: totals.waiting_requests };
  const { quotas, waiting_counts } = query("quotas", { with_implicit: true }).data ?? {};
  const tops = quotas?.filter(({ parent }) => !quotas.some((each) => each.agent_type === parent));
  return tops && { isOwn: true, allocations: sum(tops, (each) => each.allocations_count), waiting: sum(tops, (each) => waiting_counts[each.agent_type] ?? 0) };
}

function recentCalls(last_ms) {
  const result = query("tokens", { last_ms, by: "provider" });
  return result.data?.groups.length ? rateCharts(result.data) : panel("API calls", loaded(result, () => empty("No API call was billed in this period.")));
}

function failureNotices(use) {
  const notice = ({ name, failed, counts }) => {
    const calls = failed + (counts.requests ?? 0);
    const text = `${number(failed)} of ${count(calls, "call")} failed in the last hour.`;
    return failed > FAILED_SHARE * calls && h("p.note", { role: "status" }, h("strong", link("tokens", { provider: name, range: "1h" }, name), ": "), text);
  };
  return (use?.groups ?? []).map(notice);
}

function pauseNotice(replicas) {
  const status = replicas?.find((replica) => replica.status?.role === "leader")?.status;
  if (!Number(status?.paused_index)) return null;
  const text = `Timers and admission have been paused since log index ${status.paused_index}. Remove the cause, then run `;
  return h("div.banner", { role: "alert" }, h("strong", "Recovery mode. "), text, h("code", "raftalloc admin resume"), ".");
}

function problemNotice(replicas) {
  const problems = (replicas ?? []).flatMap(({ status }) => {
    if (!status) return [];
    const [offset, name] = [Number(status.time_offset_ms ?? 0), status.replica_id];
    return [
      Math.abs(offset) > OFFSET_WARNING_MS && "Cluster time differs from the wall clocks.",
      Number(status.unconfirmed_step_ms) && "Retention is suspended until the time is confirmed.",
      Math.abs(offset + Number(status.wall_clock_offset_ms)) > OFFSET_WARNING_MS && `The clock of ${name} is wrong.`,
      status.refuses_new_work && "New work is refused, because disk space is low.",
      status.catching_up && `${name} is catching up.`,
      ...Object.keys(status.store_problems ?? {}).map((store) =>
        store === "syncs" ? `${name} has a slow disk.` : `${name} has a problem with its ${store}.`,
      ),
    ];
  });
  const text = [...new Set(problems.filter(Boolean))].join(" ");
  return text ? h("div.banner", { role: "alert" }, h("strong", text), " For the remedies, run ", h("code", "raftalloc status"), ".") : null;
}

function providerNotices(limits) {
  const notice = ([name, own]) => {
    const { provider } = own[0];
    const hasStoppedCallers = own.some(({ stopped }) => stopped.some(({ status }) => stopReasons(status).length));
    const [reason = hasStoppedCallers && "Some callers or models are stopped."] = stopReasons(provider);
    const breaker = provider.breaker !== "closed" && `The circuit breaker is ${words(provider.breaker)}. `;
    return reason && h("p.note", { role: "status" }, h("strong", link("limits", { q: name }, name), ": ", breaker), reason);
  };
  return [...Map.groupBy(limits, ({ limit }) => limit.name)].map(notice);
}

function tiles(totals, work, { data: replicas, ageMs }) {
  const healthy = replicas?.filter(({ status }) => status && !status.divergence) ?? [];
  const leader = healthy.find(({ status }) => status.role === "leader");
  const leadership = leader ? `${leader.member.replica_id} is the leader` : "no leader";
  const notReady = totals && totals.nodes_total - totals.nodes_ready;
  const shown = (value) => (value === undefined ? "–" : number(value));
  const scope = (total, text) => (work?.isOwn ? totals && `yours, of ${number(total)} in the cluster` : isScoped() ? "in the whole cluster" : text);
  return h(
    "div.tiles",
    tile("Nodes ready", shown(totals?.nodes_ready), totals && (notReady ? `${number(notReady)} not ready` : "none cordoned or lost"), url("fleet")),
    tile("Allocations", shown(work?.allocations), scope(totals?.active_allocations, "holding resources"), url("allocations")),
    tile("Waiting", shown(work?.waiting), scope(totals?.waiting_requests, "requests in the queue"), url("queue")),
    tile("Replicas healthy", replicas ? `${healthy.length} of ${replicas.length}` : "–", replicas && (ageMs ? `as of ${duration(ageMs)} ago` : leadership)),
  );
}

function history({ start_ms, step_ms, trends, warnings }, totals) {
  const find = (metric, kind) => trends.find((trend) => trend.metric === metric && trend.kind === kind)?.values;
  const kinds = sortKinds(trends.filter((trend) => trend.metric === "capacity").map((trend) => trend.kind));
  if (isScoped() && !kinds.length) return empty("Your role does not show the fleet's history. Trends has your own usage.");
  if (!kinds.length) return empty("There is no history yet.", totals?.nodes_total === 0 && REGISTER);
  const all = kinds.map((kind) => {
    const allocated = find("allocated", kind) ?? [];
    const values = find("capacity", kind).map((capacity, step) => (capacity ? Math.round((100 * (allocated[step] ?? 0)) / capacity) : null));
    return { label: kind, values };
  });
  const onpick = (ms) => navigate(url("fleet", { at: atParam(ms) }));
  const series = busiest(all);
  const label = "Utilization of each resource kind";
  const omitted = all.length > series.length && h("p.footnote", `Showing the busiest: ${series.length} of ${all.length} kinds. `, link("trends", {}, "Trends"), " has the others.");
  return [chart({ label, startMs: start_ms, stepMs: step_ms, series, suffix: "%", max: 100, onpick }), omitted, notes(warnings)];
}

/** If there are more series than colors, keeps the busiest in their order, and none that is idle beside them. */
function busiest(series) {
  if (series.length <= COLORS) return series;
  const peak = ({ values }) => Math.max(0, ...values);
  const total = ({ values }) => sum(values, (value) => value ?? 0);
  const used = series.filter(peak);
  const kept = (used.length ? used : series).toSorted((a, b) => peak(b) - peak(a) || total(b) - total(a)).slice(0, COLORS);
  return series.filter((each) => kept.includes(each));
}

function topBottleneck({ bottlenecks: [top, ...others] }) {
  if (!top) return empty("Nothing waited or was rejected in this period.");
  const runnerUp = (each) => h("li", h("span", capitalize(each.description)), muted(percent(each.share)));
  const effects = [top.wait_seconds > 0 && `${duration(top.wait_seconds * 1000)} of waiting`, top.rejections > 0 && count(top.rejections, "rejection")];
  return h(
    "div.bottleneck",
    h("strong", capitalize(top.description)),
    h("p.muted", `${percent(top.share)} of all delay: ${effects.filter(Boolean).join(" and ")}`),
    top.suggestion && h("p.suggestion", sentence(top.suggestion)),
    h("ol", others.slice(0, 3).map(runnerUp)),
  );
}

function queueHead({ rows }) {
  if (!rows.length) return emptyQueue();
  return table(firstRows(rows.map((row) => row.request), QUEUE_ROWS), rowKey, [
    ["ID", (request) => allocationLink(request.id, request.state)],
    ["Agent", (request) => agentLink(request.agent_id)],
    ["Resources", demand],
    ["Waited", waited, "number"],
  ]);
}

function historyLength(status) {
  const from = Number(status.history_from_ms ?? 0);
  if (!from) return muted("–");
  const length = elapsed(Math.max(0, Number(status.clock_ms) - from));
  return status.history_shortened ? stacked(length, "shortened by the size limit") : length;
}

function replicaTable(replicas) {
  const role = ({ member, status }) => {
    if (!status) return badge("unreachable", "bad");
    return status.divergence ? badge("diverged", "bad") : badge(member.learner ? "learner" : status.role);
  };
  const figure = (format) => ({ status }) => (status ? format(status) : muted("–"));
  return table(replicas, ({ member }) => member.replica_id, [
    ["Replica", ({ member }) => [h("strong", member.replica_id), " ", muted(member.address)]],
    ["Role", (replica) => stacked(role(replica), replica.status?.divergence)],
    ["Version", figure((status) => status.version), "number", ({ status }) => status?.version],
    ["Log index", figure((status) => number(status.applied_index)), "number", ({ status }) => status && Number(status.applied_index)],
    ["History", figure(historyLength), "number"],
    ["Uptime", figure((status) => elapsed(Number(status.uptime_ms))), "number"],
  ]);
}
