// Tables and notices for the budgets of quotas and workflows.

import { h } from "../dom.js";
import { HOUR, budget, count, duration, percent, relative, words } from "../format.js";
import { now, route } from "../router.js";
import { query } from "../store.js";
import { allocationLink, legend, link, meter, moment, muted, panel, quotaLink, sentence, stacked } from "./layout.js";
import { agentLink, workflowLink } from "./requests.js";
import { table } from "./table.js";

export const COST_SCALE = 1e9;
const REFUSAL_MS = HOUR;
const WORKFLOW_NOTICES_MAX = 3;
const MODEL_NOTICES_MAX = 3;
const NO_WORKFLOW = "(none)";

/** Returns a quota's budgets, each with the name of its quota and whether the caller may open that. */
export const ownedBudgets = (quota, isHidden = false) => quota.budgets.map((row) => ({ ...row, quota: quota.agent_type, isHidden }));

export const workflowBudgets = (quota) => quota.workflow_budgets.map((row) => ({ ...row, quota: quota.agent_type }));

const shareOf = (row, unitSeconds) => unitSeconds / (row.budget.amount_unit_s || 1);

/** Returns the share of a budget that is not available. It is above 1 if the budget is overspent. */
export const takenShare = (row) => Math.max(1 - shareOf(row, row.available_unit_s), shareOf(row, row.spent_unit_s));

export const budgetAmount = (row, unitSeconds) => budget(row.budget.kind, unitSeconds).join(" ").trim();

const figures = (row) =>
  ["spent", "committed", row.delegated_unit_s > 0 && "delegated", "available"].filter(Boolean).map((name) => `${budgetAmount(row, row[`${name}_unit_s`])} ${name}`).join(", ");

export const budgetOwner = (row) => (row.isHidden ? h("bdi.name", row.quota) : quotaLink(row.quota));

const workflowId = (name) => name.replace(/ \(tenant .*\)$/, "");

export const budgetWorkflow = ({ workflow }) =>
  [NO_WORKFLOW, "(others)"].includes(workflowId(workflow)) ? h("bdi.name", workflow) : workflowLink(workflowId(workflow), workflow);

export const budgetPeriod = ({ period, length_ms }) => ({ ROLLING: duration(length_ms), LIFETIME: "workflow" })[period] ?? words(period);

/** Equal arguments let a page and its notices share one query. */
export const queryBottlenecks = (last_ms, quota = "") => query("bottlenecks", { last_ms, quota, limit: 50 });

const recentBottlenecks = (quota) => (!route.at && queryBottlenecks(REFUSAL_MS, quota).data?.bottlenecks) || [];

/** Says which budgets refuse work or have passed a warning threshold. */
export function budgetNotices(rows) {
  const notice = (row) => {
    const share = takenShare(row);
    const isRefusing = row.refused_ms > now() - REFUSAL_MS;
    if (!isRefusing && share * 1000 < Math.min(...row.budget.warnings, 1000)) return null;
    const state = isRefusing ? `refused work ${relative(Math.min(row.refused_ms, now()))}` : `is ${percent(share)} ${row.delegated_unit_s > 0 ? "taken" : row.committed_unit_s > 0 ? "spent or committed" : "spent"}`;
    const outlook = !isRefusing && share < 1 && row.spent_at_ms > 0 && ` It is expected to run out ${relative(Math.max(row.spent_at_ms, now()))}.`;
    const spared = row.spared_allocation_ids.length > 0 && " Running work without a duration goes on, because the budget was already spent when it was set.";
    return h("p.note", { role: "status" }, h("strong", `The ${row.budget.kind} budget of `, h("bdi", row.quota), ` ${state}.`), ` It has ${figures(row)}.`, outlook, spared, ` It renews ${relative(row.ends_ms)}.`);
  };
  return rows.map(notice);
}

/**
 * Names the workflows under a quota that their budget has refused or that have exhausted it.
 * A call that exceeds the rest is refused, so a balance alone does not show every stopped workflow.
 */
export function workflowNotices(rows, quota = "") {
  const refused = recentBottlenecks(quota).flatMap(({ name, kind, workflows }) => workflows.map((workflow) => ({ quota: name, kind, workflow, state: "refused work in the last hour" })));
  const exhausted = rows.filter((row) => row.available_unit_s <= 0).map((row) => ({ ...row, kind: row.budget.kind, state: row.left_unit_s > 0 ? "is fully committed" : "is exhausted" }));
  const stopped = [...Map.groupBy([...refused, ...exhausted], (each) => JSON.stringify([each.quota, each.kind, workflowId(each.workflow)])).values()];
  const notice = ([each]) =>
    h("p.note", { role: "status" }, h("strong", `The ${each.kind} budget of workflow `, budgetWorkflow(each), ` ${each.state}.`), " Each workflow in ", h("bdi", each.quota), " has its own.");
  const rest = stopped.length - WORKFLOW_NOTICES_MAX;
  return [...stopped.slice(0, WORKFLOW_NOTICES_MAX).map(notice), rest > 0 && h("p.note", `The same applies to at least ${count(rest, "more workflow budget")}.`)];
}

/** Names the models whose calls were refused for lack of a price, or by a quota's list. Such calls spend nothing, so no balance shows them. */
export function modelNotices(quota = "") {
  const refused = recentBottlenecks(quota).filter(({ kind }) => ["UNPRICED_MODEL", "MODEL_NOT_ALLOWED"].includes(kind));
  const notice = ({ description, suggestion }) =>
    h("p.note", { role: "status" }, h("strong", `Calls were refused in the last hour: ${description}. `), sentence(suggestion), ".");
  const rest = refused.length - MODEL_NOTICES_MAX;
  return [...refused.slice(0, MODEL_NOTICES_MAX).map(notice), rest > 0 && h("p.note", `The same applies to at least ${count(rest, "more model")}.`)];
}

export const budgetLegend = () => legend([["used", "spent"], ["reserved", "committed"], ["heat-0", "available"]]);

export function budgetMeter(row, label) {
  const share = takenShare(row);
  const segments = [[row.spent_unit_s, share >= 1 ? "lost" : share >= 0.8 ? "borrowed" : "used"], [row.committed_unit_s, "reserved"], [row.delegated_unit_s, "lent"]];
  return h("div", { title: figures(row) }, meter(row.budget.amount_unit_s, segments, label ?? percent(share)));
}

/** Returns the time at which a budget is expected to be spent, or null if it lasts. */
export const runsOutMs = (row) => (row.spent_at_ms ? Math.max(row.spent_at_ms, now()) : null);

function runsOut(row) {
  if (row.left_unit_s <= 0) return h("strong", "exhausted");
  return row.available_unit_s > 0 ? moment(runsOutMs(row)) : stacked(moment(runsOutMs(row)), "none available");
}

/** Returns the number that `budget` shows. */
const shownNumber = (kind, unitSeconds) => Number(budget(kind, unitSeconds)[0].replaceAll(",", ""));

/** The columns of every table of budgets. Amounts of different kinds sort by their number. */
export function budgetColumns(rows) {
  const figure = (title, name, present = (text) => text) => [title, (row) => present(budget(row.budget.kind, row[name])[0], row), "number", (row) => shownNumber(row.budget.kind, row[name])];
  return [
    ["Budget", (row) => stacked(h("strong", row.budget.kind), `${budgetAmount(row, row.budget.amount_unit_s)} per ${budgetPeriod(row.budget)}`), "", ({ budget }) => `${budget.kind} ${budget.amount_unit_s}`],
    ["Taken", (row) => budgetMeter(row), "meter-cell small", takenShare],
    figure("Spent", "spent_unit_s", (text, row) => (row.is_incomplete ? stacked(text, "earlier spending not yet counted") : text)),
    figure("Committed", "committed_unit_s"),
    rows.some((row) => row.delegated_unit_s > 0) && figure("Delegated", "delegated_unit_s"),
    figure("Available", "available_unit_s", (text) => h("strong", text)),
    ["Runs out", runsOut, "number", (row) => (row.left_unit_s <= 0 ? 0 : runsOutMs(row))],
    ["Renews", (row) => [moment(row.ends_ms), row.budget.period === "LIFETIME" && row.ends_ms > 0 && muted(" if idle")], "number", (row) => row.ends_ms || null],
  ];
}

export const budgetTable = (rows, ...leading) => table(rows, (_, position) => position, [...leading, ...budgetColumns(rows)]);

const holderId = (holder) => holder.allocation_id || holder.reservation_id;
const holderLink = (holder) => allocationLink(holder.allocation_id) || link("reservations", { q: holder.reservation_id }, `Reservation ${holder.reservation_id}`);

/** Lists the allocations and reservations under the quota `name` that hold each budget's commitment. */
export function holderPanels(name, rows) {
  const holders = (row) =>
    table(row.holders, holderId, [
      ["Holder", holderLink, "", holderId],
      ["Agent", (each) => (each.agent_id ? agentLink(each.agent_id) : muted("–"))],
      row.holders.some((each) => each.workflow_id) && ["Workflow", (each) => (each.workflow_id ? budgetWorkflow({ workflow: each.workflow_id }) : muted("–"))],
      ["Committed", (each) => budgetAmount(row, each.committed_unit_s), "number", (each) => each.committed_unit_s],
      ["Ends", (each) => moment(each.ends_ms), "number", (each) => each.ends_ms],
    ]);
  const view = (row) => {
    const rest = [
      row.holders_left_out > 0 && `${count(row.holders_left_out, "more holder")} not shown.`,
      row.calls_unit_s > 0 && `API calls have committed ${budgetAmount(row, row.calls_unit_s)}.`,
      row.quota !== name && "Holders in other quotas are not listed.",
    ].filter(Boolean);
    const title = h("span", `Committed ${row.budget.kind} of `, row.workflow && "workflow ", h("bdi", row.workflow || row.quota));
    const total = muted(`${budgetAmount(row, row.committed_unit_s)} of ${budgetAmount(row, row.budget.amount_unit_s)} per ${budgetPeriod(row.budget)}`);
    return panel(title, [row.holders.length > 0 && holders(row), rest.length > 0 && h("p.footnote", rest.join(" "))], total);
  };
  return rows.filter((row) => row.holders.length || row.holders_left_out || row.calls_unit_s).map(view);
}
