import { h } from "../dom.js";
import { DAY, count, duration, isBilled, money, number, period, sum, time, words } from "../format.js";
import { route, url } from "../router.js";
import { query } from "../store.js";
import { workflowAction } from "../widgets/actions.js";
import { COST_SCALE, budgetTable } from "../widgets/budgets.js";
import { filterChip, rangePicker } from "../widgets/inputs.js";
import { allocationLink, badge, elapsed, empty, legend, loaded, meter, muted, nodeLink, notes, panel, quotaLink, resources, stacked, tile, timestamp } from "../widgets/layout.js";
import { agentLink, outcome, pickParams, rowChips, rowFilters, sizes } from "../widgets/requests.js";
import { pagedTable, table } from "../widgets/table.js";
import { timeline } from "../widgets/timeline.js";
import { costTile, readCost, tokenTable } from "./tokens.js";

const COLORS = [["borrowed", "waiting"], ["used", "running"], ["lost", "preempted or rejected"], ["reserved", "API calls"]];

export default {
  title: "Workflow",
  parent: "workflows",
  view({ id }) {
    if (!id) return { content: panel("", empty("Choose a workflow on the Workflows page.")) };
    const [last_ms, picker] = rangePicker(["1h", "6h", "24h", "7d", "30d", "90d"], "90d", { month: "", from: "", to: "" });
    // A link from a report keeps its selection, so that the amount is the one that was clicked.
    const { quota, provider } = route.params;
    const dates = pickParams(["month", "from", "to"]);
    const hasDates = Object.keys(dates).length > 0;
    const work = query("work", { last_ms, workflow_id: id });
    const selection = { last_ms, workflow: id, by: "model", under: quota, provider, ...rowFilters() };
    const use = query("tokens", selection);
    const cost = query("cost", { ...(hasDates ? dates : { last_ms }), workflow: id, by: "kind", quota, ...rowFilters() });
    const budgets = budgetPanel(id, last_ms);
    if (!work.data) return { title: id, controls: picker, content: panel("", loaded(work)) };
    const { rows, now_ms, warnings } = work.data;
    if (!rows.length && !use.data?.groups.length && !cost.data?.groups.length) {
      const nothing = () => [empty(`Nothing that you can see used this workflow in the last ${last_ms < DAY ? duration(last_ms) : count(last_ms / DAY, "day")}.`), notes(warnings)];
      return { title: id, controls: picker, content: panel("", loaded(use, nothing)) };
    }
    const state = ["LIVE", "WAITING"].find((each) => rows.some((row) => row.state === each));
    const calls = query("workflow_calls", { last_ms, workflow_id: id }).data;
    const isActive = Boolean(state || calls?.is_calling);
    const starts = [hasJobs(rows) && submitted(rows[0]), calls?.first_ms].filter(Boolean);
    const lastMs = Math.max(calls?.last_ms ?? 0, ...rows.map((row) => row.ended_ms));
    const picture = (page) => workTimeline(page, use.data, now_ms);
    const history = panel("Timeline", [rows.length ? workTable(rows, now_ms, picture) : picture([]), notes(warnings), h("p.footnote", "Waits for rate limits are not included.")], legend(COLORS));
    return {
      title: id,
      badges: isActive ? badge(calls?.is_calling ? "LIVE" : state) : calls && hasJobs(rows) && badge("ended"),
      summary: starts.length > 0 && [`${time(Math.min(...starts))} to ${isActive ? "now" : time(lastMs)}`, !state && isActive && ". It holds nothing, but has made API calls in the last few minutes."],
      controls: [state && h("a.button", { href: url("allocations", { workflow_id: id }) }, "Live and waiting"), state && workflowAction(id, rows.filter((row) => !row.ended_ms)), filterChip("quota", "Quota"), filterChip("provider", "Provider"), rowChips(), picker],
      content: [
        tiles(rows, now_ms, use.data, cost.data),
        holdings(rows),
        budgets,
        hasJobs(rows) && history,
        panel("LLM usage", loaded(use, ({ groups }) => (groups.length ? tokenTable(groups, readCost(selection), "model") : empty("No API call names this workflow.")))),
        panel(["Cost ", muted(cost.data?.currency)], loaded(cost, (report) => [costTable(report), notes(report.warnings)]), hasDates && cost.data && muted(period(cost.data.period, cost.data.timezone))),
        !hasJobs(rows) && history,
      ],
    };
  },
};

const submitted = (row) => row.queued_ms || row.granted_ms || row.ended_ms;
const waitMs = (row, now) => row.queued_ms && Math.max((row.granted_ms || row.ended_ms || now) - row.queued_ms, 0);
const runMs = (row, now) => row.granted_ms && (row.ended_ms || now) - row.granted_ms;

// A rejection alone may be that of an API call, which says nothing about the workflow's start or end.
const hasJobs = (rows) => rows.some((row) => row.state !== "REJECTED");

function tiles(rows, now, use, cost) {
  const total = (test) => rows.filter(test).length;
  return h(
    "div.tiles",
    hasJobs(rows)
      ? [
          tile("Allocations", number(total((row) => row.granted_ms)), `${number(total((row) => row.preempted))} preempted`),
          tile("Waited", duration(sum(rows, (row) => waitMs(row, now) * row.waiting_count)), `${number(total((row) => row.ended_ms && !row.granted_ms))} never started; excludes waits for rate limits`),
        ]
      : rows.length > 0 && tile("Rejected", number(rows.length), "requests or calls"),
    tile("Tokens", use ? number(sum(use.groups, (row) => row.tokens)) : "–", use && count(sum(use.groups, (row) => row.counts.requests ?? 0), "request")),
    cost ? costTile("Cost", cost.total, cost, cost.unpriced.length > 0) : tile("Cost", "–"),
  );
}

function holdings(rows) {
  const live = rows.filter((row) => row.state === "LIVE");
  const totals = {};
  for (const [kind, amount] of live.flatMap((row) => Object.entries(row.resources))) totals[kind] = (totals[kind] ?? 0) + amount;
  return live.length > 0 && panel("Holds now", h("div.padded", resources(totals)), muted(count(live.length, "allocation")));
}

function workTimeline(rows, use, now) {
  const span = (start, end, style, what) => start > 0 && { start, end, style, text: `${what}: ${time(start)} to ${time(end)}` };
  const lane = (row, key) => {
    const end = row.ended_ms || now;
    const isCutShort = row.preempted || row.state === "REJECTED";
    return {
      key,
      label: h("span.holder", allocationLink(row.id, row.state), " ", agentLink(row.agent_id)),
      bars: [
        span(row.queued_ms, row.granted_ms || end, "borrowed", "Waiting"),
        span(row.granted_ms, end, "used", "Running"),
        span(row.notice_ms || (isCutShort && end), end, "lost", row.granted_ms ? "Preemption" : "Rejected"),
      ],
      note: words(row.state),
    };
  };
  const calls = ({ name, tokens, requests }) => ({
    key: `calls ${name}`,
    label: h("bdi.name", name || "API calls"),
    bars: tokens.map((value, step) => (value || requests[step]) && span(use.edges_ms[step], Math.min(use.edges_ms[step + 1], Math.max(now, use.edges_ms[step])), "reserved", `${count(value, "token")} in ${count(requests[step], "request")}`)),
  });
  const rejections = { key: "rejections", label: h("span.name", "Rejections"), bars: rows.flatMap((row) => lane(row).bars) };
  const lanes = [...(hasJobs(rows) || !rows.length ? rows.map(lane) : [rejections]), ...(use?.series.map(calls) ?? [])];
  const times = lanes.flatMap(({ bars }) => bars.filter(Boolean).flatMap(({ start, end }) => [start, end]));
  if (!times.length) return "";
  const first = Math.min(...times);
  return h("div.dense", timeline({ first, last: Math.max(...times, first + 1000), now, lanes }));
}

export function workTable(rows, now, above) {
  const length = (measure) => (row) => (measure(row, now) ? elapsed(measure(row, now)) : muted("–"));
  const columns = [
    hasJobs(rows) && ["ID", (row) => allocationLink(row.id, row.state) || muted("–")],
    [hasJobs(rows) ? "Agent and node" : "Agent", (row) => stacked(agentLink(row.agent_id), nodeLink(row.node_id))],
    hasJobs(rows) && ["Resources", sizes],
    ["Submitted", (row) => timestamp(submitted(row))],
    hasJobs(rows) && ["Waited", length(waitMs), "number"],
    hasJobs(rows) && ["Ran", length(runMs), "number"],
    ["Outcome", (row) => stacked(outcome(row.state, row.preempted), row.detail && h("bdi.detail", row.detail))],
  ];
  return pagedTable(rows, (_, position) => position, columns, above);
}

function costTable({ groups, total }) {
  if (!groups.length) return empty("Nothing is charged.");
  return table(groups, (row) => row.group, [
    ["Resource or provider", (row) => h("span.chips", h("strong.name", h("bdi", row.group)), row.incomplete && badge(row.total ? "partly unpriced" : "unpriced"))],
    ["Share", (row) => meter(total, [[row.total, "used"]]), "meter-cell"],
    ["Total", (row) => (row.total || !row.incomplete ? money(row.total) : muted("–")), "number"],
  ]);
}

function budgetPanel(workflow, last_ms) {
  const { quotas: visible = [], ancestors = [] } = query("quotas", { with_implicit: true, workflow_id: workflow }).data ?? {};
  const quotas = [...ancestors, ...visible];
  const budgeted = quotas.filter((quota) => quota.allowance?.workflow_budgets.length);
  if (!budgeted.length) return "";
  const parents = new Map(quotas.map((quota) => [quota.agent_type, quota.parent]));
  const chain = (name) => (name ? [name, ...chain(parents.get(name))] : []);
  const charged = query("cost", { last_ms, workflow, by: "agent_type" }).data?.groups.flatMap((row) => chain(row.group)) ?? [];
  const isHidden = (name) => ancestors.some((quota) => quota.agent_type === name);
  // A tenant has no cost report for an ancestor, only for its own subtrees below it.
  const subtrees = (name) => (isHidden(name) ? quotas.filter((quota) => quota.parent === name).flatMap((quota) => subtrees(quota.agent_type)) : [name]);
  const rows = budgeted.flatMap((quota) => {
    const isRecorded = !quota.workflow_budgets.length;
    const spenders = subtrees(quota.agent_type).filter((name) => charged.includes(name));
    const budgets = isRecorded ? spenders.flatMap((name) => pastSpending(quota, { last_ms, workflow, quota: name })) : quota.workflow_budgets;
    return budgets.map((row) => ({ ...row, quota: quota.agent_type, isRecorded }));
  });
  const owner = (row) => stacked(isHidden(row.quota) ? h("bdi.name", row.quota) : quotaLink(row.quota), row.workflow !== workflow && row.workflow);
  const note = rows.some((row) => row.isRecorded) && muted("No current balance is available, so recorded usage is compared with today's budget.");
  return rows.length > 0 && panel("Budget", budgetTable(rows, ["Quota", owner]), note);
}

/** The cluster forgets the balance of an idle workflow, so this takes it from the cost report. */
function pastSpending(quota, args) {
  const cost = query("cost", { ...args, by: "kind" }).data;
  const usage = (budget) => {
    const counts = (row) => row.dimension !== "requests" && ["tokens", `tokens.${row.provider}`].includes(budget.kind);
    const spent_unit_s = budget.kind === "cost" ? cost.total * COST_SCALE : sum(cost.api_usage.filter(counts), (row) => row.count);
    const left_unit_s = budget.amount_unit_s - spent_unit_s;
    return { budget, spent_unit_s, left_unit_s, committed_unit_s: 0, delegated_unit_s: 0, available_unit_s: Math.max(left_unit_s, 0) };
  };
  return cost ? quota.allowance.workflow_budgets.filter((budget) => isBilled(budget.kind) && budget.period === "LIFETIME").map(usage) : [];
}
