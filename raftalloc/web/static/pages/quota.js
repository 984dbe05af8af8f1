import { h } from "../dom.js";
import { HOUR, budget, capitalize, count, duration, number, percent, relative, unit, words } from "../format.js";
import { now, url } from "../router.js";
import { queryAt } from "../store.js";
import { actionButton, obstacle } from "../widgets/actions.js";
import { empty, facts, fullTime, link, loaded, moment, muted, noticeList, panel, quotaLink } from "../widgets/layout.js";
import { editQuota } from "../widgets/quota-form.js";
import { table } from "../widgets/table.js";
import { budgetMeter, quotaBadges, usageColumns, usageLegend, withFleetCapacity } from "./quotas.js";

const REFUSAL_MS = HOUR;

export default {
  title: "Quota",
  parent: "quotas",
  hasHistory: true,
  view({ name = "root" }) {
    const result = queryAt("quota", { agent_type: name });
    if (!result.data) return { title: name, content: panel("", loaded(result)) };
    const { quota, settings } = result.data;
    const fleet = queryAt("utilization").data;
    const offered = [...(fleet?.kinds ?? []), ...quota.kinds].map(({ kind }) => kind);
    offered.push(...(fleet?.gpu_models ?? []).map(modelKind).filter((kind) => /^gpu:[a-z0-9./-]+$/.test(kind)));
    const listing = queryAt("quotas", { with_implicit: true }).data;
    const waiting = listing?.waiting_counts[name];
    const applicable = applicableBudgets(quota, listing);
    const reason = obstacle("manage_quotas", { quota: name });
    return {
      title: name,
      badges: quotaBadges(quota),
      summary: [count(quota.allocations_count, "allocation"), waiting > 0 && `, ${count(waiting, "waiting request")}`],
      controls: [
        h("a.button", { href: url("allocations", { quota: name }) }, "Allocations"),
        h("a.button", { href: url("trends", { quota: name }) }, "Trends"),
        actionButton("Edit", reason, () => editQuota(result.data, offered)),
      ],
      content: [
        noticeList(budgetNotices(applicable)),
        panel("Usage", usage(withFleetCapacity(quota)), usageLegend()),
        h("div.grid.main-side", panel("Budgets", budgets(name, applicable)), panel("Settings", settingList(quota, settings))),
        quota.workflows_count > 0 && panel("Workflow budgets", workflows(quota), muted(`${count(quota.workflows_count, "workflow")}, largest share first`)),
      ],
    };
  },
};

const modelKind = (model) => `gpu:${model.trim().toLowerCase().replace(/[ _-]+/g, "-")}`;

function usage({ kinds }) {
  if (!kinds.length) return empty("This quota has no limits and holds nothing.");
  return table(kinds, ({ kind }) => kind, [["Kind", ({ kind }) => [h("strong", kind), " ", muted(unit(kind))]], ...usageColumns((row) => row)]);
}

/** Returns a quota's budgets, each with the name of its quota and whether the caller may open that. */
export const ownedBudgets = (quota, isHidden = false) => quota.budgets.map((row) => ({ ...row, quota: quota.agent_type, isHidden }));

/** Returns the budgets of a quota and of those above it, which bind it too. */
function applicableBudgets(quota, { quotas = [], ancestors = [] } = {}) {
  const parent = quotas.find((each) => each.agent_type === quota.parent);
  const above = parent ? applicableBudgets(parent, { quotas, ancestors }) : hiddenBudgets(quota.parent, ancestors);
  return [...ownedBudgets(quota), ...above];
}

function hiddenBudgets(name, ancestors) {
  const quota = ancestors.find((each) => each.agent_type === name);
  return quota ? [...ownedBudgets(quota, true), ...hiddenBudgets(quota.parent, ancestors)] : [];
}

export const budgetOwner = (row) => (row.isHidden ? h("bdi.name", row.quota) : quotaLink(row.quota));

/** Says which budgets refuse work or have passed a warning threshold. */
export function budgetNotices(rows) {
  const notice = (row) => {
    const { kind, amount_unit_s, warnings } = row.budget;
    const share = amount_unit_s ? row.spent_unit_s / amount_unit_s : 1;
    const isRefusing = row.refused_ms > now() - REFUSAL_MS;
    if (!isRefusing && share * 1000 < Math.min(...warnings, 1000)) return null;
    const state = isRefusing ? `refused work ${relative(Math.min(row.refused_ms, now()))}` : `is ${percent(share)} spent`;
    const outlook = !isRefusing && share < 1 && row.spent_at_ms > 0 && ` It is expected to run out ${relative(Math.max(row.spent_at_ms, now()))}.`;
    return h("p.note", { role: "status" }, h("strong", `The ${kind} budget of `, h("bdi", row.quota), ` ${state}.`), outlook, ` It renews ${relative(row.ends_ms)}.`);
  };
  return rows.map(notice);
}

function budgets(name, rows) {
  if (!rows.length) return empty("No budget applies to this quota.", "raftalloc quota update NAME --budget gpu=100h/month");
  return budgetTable(rows, rows.some((row) => row.quota !== name) && ["Quota", budgetOwner]);
}

function workflows(quota) {
  return budgetTable(quota.workflow_budgets, ["Workflow", (row) => (row.workflow === "(none)" ? muted(row.workflow) : link("workflow", { id: row.workflow.replace(/ \(tenant .*\)$/, "") }, row.workflow))]);
}

export function budgetTable(rows, ...leading) {
  const period = ({ period, length_ms }) => ({ ROLLING: duration(length_ms), LIFETIME: "workflow" })[period] ?? words(period);
  const spent = ({ budget: { kind, amount_unit_s }, spent_unit_s }) => {
    const [total, name] = budget(kind, amount_unit_s);
    return [`${budget(kind, spent_unit_s)[0]} of ${total} `, muted(name)];
  };
  return table(rows, (_, position) => position, [
    ...leading,
    ["Budget", (row) => [h("strong", row.budget.kind), " ", muted(`per ${period(row.budget)}`)]],
    ["Spent", (row) => budgetMeter(row), "meter-cell"],
    ["", spent, "number"],
    ["Runs out", (row) => (row.left_unit_s <= 0 ? "exhausted" : moment(row.spent_at_ms && Math.max(row.spent_at_ms, now()))), "number"],
    ["Renews", (row) => moment(row.ends_ms), "number"],
  ]);
}

function settingList(quota, settings) {
  return facts([
    ["Parent", quotaLink(quota.parent)],
    ["Weight", number((quota.weight_now ?? quota.weight) / 1000)],
    ["Dominant share", percent(quota.share_millionths / 1e6)],
    ["Bursting until", fullTime(quota.burst_until_ms)],
    ["Excess reclaimed", fullTime(quota.overrun_ms)],
    ...settings.map(([label, value]) => [capitalize(label), value]),
  ]);
}
