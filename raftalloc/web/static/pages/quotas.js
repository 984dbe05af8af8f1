import { isScoped, managedQuotas } from "../access.js";
import { h } from "../dom.js";
import { amount, count, matches, number, percent, sortKinds, unit } from "../format.js";
import { route } from "../router.js";
import { queryAt } from "../store.js";
import { actionButton, obstacle } from "../widgets/actions.js";
import { budgetAmount, budgetMeter, budgetPeriod, takenShare } from "../widgets/budgets.js";
import { filterBox, filterSelect } from "../widgets/inputs.js";
import { badge, empty, legend, link, loaded, meter, muted, panel, quotaLink } from "../widgets/layout.js";
import { createQuota } from "../widgets/quota-form.js";
import { pagedTable } from "../widgets/table.js";

export default {
  title: "Quotas",
  shortcut: "u",
  hasHistory: true,
  view(params) {
    const result = queryAt("quotas", { with_implicit: true });
    const quotas = result.data?.quotas.map(withFleetCapacity) ?? [];
    const kinds = sortKinds(quotas.flatMap((quota) => quota.kinds.map(({ kind }) => kind)));
    const { kind } = params;
    const isConfigured = quotas.some((quota) => !quota.implicit && !["root", "default"].includes(quota.agent_type));
    const view = () => {
      const rows = flatten(quotas, params.q);
      if (!rows.length) return empty("No quota matches.");
      return [
        treeTable(rows, kind, result.data.waiting_counts),
        !isConfigured && !isScoped() && empty("No quotas are configured.", "raftalloc quota set research cpu=64"),
      ];
    };
    return {
      summary: result.data && `${count(quotas.length, "quota")}. A request is charged to its quota and to each one above it.`,
      controls: [filterBox("q", "Filter by name"), (kinds.length > 0 || kind) && filterSelect("kind", "Resource kind", [["", "Tightest kind"], ...kinds]), createButton(kinds)],
      content: panel(kind ? [kind, " ", muted(unit(kind))] : kinds.length > 0 && "The kind closest to its limit", loaded(result, view), usageLegend()),
    };
  },
};

function createButton(kinds) {
  const managed = managedQuotas();
  const parent = managed.includes("root") ? "root" : (managed[0] ?? "root");
  const offered = [...kinds, ...(queryAt("utilization").data?.kinds ?? []).map(({ kind }) => kind)];
  return actionButton("New quota", obstacle("manage_quotas"), () => createQuota(parent, offered));
}

export const usageLegend = () => legend([["used", "in use"], ["borrowed", "borrowed"], ["lent", "lent to others"]]);

/** The root quota borrows from no other, and is bounded by the fleet's capacity. */
export function withFleetCapacity(quota) {
  if (quota.parent) return quota;
  const fleet = queryAt("utilization").data?.kinds ?? [];
  const capacity = (usage) => fleet.find(({ kind }) => kind === usage.kind)?.capacity;
  return { ...quota, kinds: quota.kinds.map((usage) => ({ ...usage, borrowed: 0, capacity: capacity(usage) })) };
}

const limitOf = (usage) => (usage.limited ? (usage.limit_now ?? usage.limit) : null);
const borrowedOf = (usage) => (usage.nominal ? usage.borrowed : 0);
const boundOf = (usage) => limitOf(usage) ?? usage.capacity ?? (usage.nominal || null);

/** Draws a kind's usage against its limit, or else its nominal quota. */
function usageMeter(usage) {
  const total = boundOf(usage);
  if (total === null) return muted("no limit");
  const borrowed = borrowedOf(usage);
  const segments = [[usage.used - borrowed, "used"], [borrowed, "borrowed"], [usage.lent, "lent"]];
  return meter(total, segments, total ? percent(usage.used / total) : "–");
}

/** The columns for `{ kind, used, nominal, ... }`, which `usageOf` finds for a row. */
export function usageColumns(usageOf) {
  const figure = (title, pick) => {
    const cell = (row) => {
      const value = usageOf(row) && pick(usageOf(row));
      return value == null ? muted("–") : amount(usageOf(row).kind, value);
    };
    return [title, cell, "number"];
  };
  return [
    ["Usage", (row) => (usageOf(row) ? usageMeter(usageOf(row)) : muted("no limit")), "meter-cell small", (row) => usageOf(row) && fullness(usageOf(row))],
    figure("In use", (usage) => usage.used),
    figure("Nominal", (usage) => usage.nominal || null),
    figure("Borrowed", (usage) => borrowedOf(usage) || null),
    figure("Lent", (usage) => usage.lent || null),
    figure("Limit", limitOf),
  ];
}

export function quotaBadges(quota) {
  return [
    quota.implicit && badge("implicit"),
    quota.allowance?.soft && badge("soft"),
    quota.burst_until_ms > 0 && badge("bursting", "warn"),
    quota.overrun_ms > 0 && badge("over quota", "bad"),
  ];
}

function fullness(usage) {
  return boundOf(usage) === null ? null : usage.used && usage.used / boundOf(usage);
}

/** Prefers limits to nominal quotas, which usage may exceed by borrowing. */
function tightest({ kinds }) {
  const isLimited = (usage) => Boolean(usage.used && (usage.limited || usage.capacity));
  return kinds.toSorted((a, b) => isLimited(b) - isLimited(a) || (fullness(b) ?? -1) - (fullness(a) ?? -1))[0];
}

/** Lists the tree depth first, keeping the matches and their ancestors. */
function flatten(quotas, search) {
  const names = new Set(quotas.map((quota) => quota.agent_type));
  const children = Map.groupBy(quotas, (quota) => (names.has(quota.parent) ? quota.parent : null));
  const visit = (parent, depth) =>
    (children.get(parent) ?? [])
      .toSorted((a, b) => a.agent_type.localeCompare(b.agent_type))
      .flatMap((quota) => {
        const below = visit(quota.agent_type, depth + 1);
        return below.length || matches(search, quota.agent_type) ? [{ quota, depth }, ...below] : [];
      });
  return visit(null, 0);
}

function budgetLabel(row) {
  const [spent, committed, available] = [row.spent_unit_s, row.committed_unit_s, row.available_unit_s].map((each) => budgetAmount(row, each));
  return [`${row.budget.kind} per ${budgetPeriod(row.budget)}: ${available} available`, h("br"), `${spent} spent, ${committed} committed`];
}

function treeTable(rows, kind, waitingCounts) {
  const usageOf = ({ quota }) => (kind ? quota.kinds.find((usage) => usage.kind === kind) : tightest(quota));
  const waiting = ({ quota: { agent_type } }) =>
    waitingCounts[agent_type] > 0 ? link("allocations", { quota: agent_type, state: "waiting" }, number(waitingCounts[agent_type])) : muted("0");
  const name = ({ quota, depth }) =>
    h("div.branch", route.params.sort ? {} : { class: depth ? "child" : "", style: { "--depth": depth } }, quotaLink(quota.agent_type), quotaBadges(quota));
  const budgets = ({ quota }) =>
    quota.budgets.map((each) => budgetMeter(each, budgetLabel(each)));
  const hasResources = rows.some(({ quota }) => quota.kinds.length);
  return pagedTable(rows, ({ quota }) => quota.agent_type, [
    ["Quota", name],
    hasResources && !kind && ["Kind", (row) => usageOf(row)?.kind ?? muted("–")],
    ...(hasResources ? usageColumns(usageOf) : []),
    ["Allocations", ({ quota }) => number(quota.allocations_count), "number"],
    ["Waiting", waiting, "number"],
    ["Budgets", (row) => (row.quota.budgets.length ? budgets(row) : muted("–")), "meter-cell small budgets", ({ quota }) => (quota.budgets.length ? Math.max(...quota.budgets.map(takenShare)) : null)],
  ]);
}
