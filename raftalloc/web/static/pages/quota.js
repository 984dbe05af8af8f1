import { h } from "../dom.js";
import { DAY, amount, capitalize, count, number, percent, unit } from "../format.js";
import { route, url } from "../router.js";
import { query, queryAt } from "../store.js";
import { actionButton, obstacle } from "../widgets/actions.js";
import { budgetLegend, budgetNotices, budgetOwner, budgetTable, budgetWorkflow, holderPanels, ownedBudgets, modelNotices, workflowBudgets, workflowNotices } from "../widgets/budgets.js";
import { empty, facts, fullTime, loaded, muted, noticeList, panel, stacked } from "../widgets/layout.js";
import { editQuota } from "../widgets/quota-form.js";
import { excerpt, table } from "../widgets/table.js";
import { quotaBadges, usageColumns, usageLegend, withFleetCapacity } from "./quotas.js";
import { spendingTiles } from "./tokens.js";

const REPORTS = { allocations: "Allocations", workflows: "Workflows", tokens: "Tokens", cost: "Cost", trends: "Trends" };

export default {
  title: "Quota",
  parent: "quotas",
  hasHistory: true,
  view({ name = "root" }) {
    const result = queryAt("quota", { agent_type: name, with_commitments: true });
    if (!result.data) return { title: name, content: panel("", loaded(result)) };
    const { quota, settings } = result.data;
    const fleet = queryAt("utilization").data;
    const offered = [...(fleet?.kinds ?? []), ...quota.kinds].map(({ kind }) => kind);
    offered.push(...(fleet?.gpu_models ?? []).map(modelKind).filter((kind) => /^gpu:[a-z0-9./-]+$/.test(kind)));
    const listing = queryAt("quotas", { with_implicit: true }).data;
    const waiting = listing?.waiting_counts[name];
    const applicable = [...ownedBudgets(quota), ...quota.budgets_above.map((row) => ({ ...row, isHidden: isHidden(row.quota, listing) }))];
    const reason = obstacle("manage_quotas", { quota: name });
    const use = !route.at && query("tokens", { last_ms: 30 * DAY, by: "provider", under: name }).data;
    const hasCalls = use?.groups?.length > 0;
    return {
      title: name,
      badges: quotaBadges(quota),
      summary: [count(quota.allocations_count, "allocation"), waiting > 0 && `, ${count(waiting, "waiting request")}`],
      controls: [
        Object.entries(REPORTS).map(([page, title]) => h("a.button", { href: url(page, { quota: name }) }, title)),
        actionButton("Edit", reason, () => editQuota(result.data, offered)),
      ],
      content: [
        noticeList([...modelNotices(name), ...budgetNotices(applicable), ...workflowNotices(workflowBudgets(quota), name)]),
        hasCalls && spendingTiles(use, name),
        (quota.kinds.length > 0 || !hasCalls) && panel("Usage", usage(withFleetCapacity(quota)), usageLegend()),
        panel("Budgets", budgets(name, applicable), applicable.length > 0 && budgetLegend()),
        holderPanels(name, applicable),
        quota.workflows_count > 0 && panel("Workflow budgets", budgetTable(excerpt(quota.workflow_budgets, quota.workflows_count > new Set(quota.workflow_budgets.map(({ workflow }) => workflow)).size), ["Workflow", budgetWorkflow]), muted(`${count(quota.workflows_count, "workflow")}, largest share first`)),
        holderPanels(name, workflowBudgets(quota)),
        panel("Settings", settingList(quota, settings, listing)),
      ],
    };
  },
};

const modelKind = (model) => `gpu:${model.trim().toLowerCase().replace(/[ _-]+/g, "-")}`;

function usage({ kinds }) {
  if (!kinds.length) return empty("This quota has no resource limits and holds no resources.");
  const available = ({ kind, available, limiting_ancestor, ancestor_limit }) =>
    limiting_ancestor && stacked(amount(kind, Math.max(available, 0)), [" ", h("bdi", limiting_ancestor), ` has a limit of ${amount(kind, ancestor_limit)}`]);
  return table(kinds, ({ kind }) => kind, [
    ["Kind", ({ kind }) => [h("strong", kind), " ", muted(unit(kind))]],
    ...usageColumns((row) => row),
    kinds.some((each) => each.limiting_ancestor) && ["Available", available, "number"],
  ]);
}

const isHidden = (name, listing) => !listing?.quotas.some((each) => each.agent_type === name);

function budgets(name, rows) {
  if (!rows.length) return empty("No budget limits this quota's total.", "raftalloc quota set NAME --budget cost=500/month");
  return budgetTable(rows, rows.some((row) => row.quota !== name) && ["Quota", budgetOwner]);
}

function settingList(quota, settings, listing) {
  return facts([
    ["Parent", quota.parent && budgetOwner({ quota: quota.parent, isHidden: isHidden(quota.parent, listing) })],
    ["Weight", number((quota.weight_now ?? quota.weight) / 1000)],
    ["Dominant share", percent(quota.share_millionths / 1e6)],
    ["Bursting until", fullTime(quota.burst_until_ms)],
    ["Excess reclaimed", fullTime(quota.overrun_ms)],
    ...settings.map(([label, value]) => [capitalize(label), value]),
    ["Models allowed above", quota.models_above.length > 0 && quota.models_above.map((each) => h("div", h("bdi", each.quota), ": ", h("bdi", each.models.join(", "))))],
  ]);
}
