import { h } from "../dom.js";
import { amount, count, matches, number, percent, sortKinds, unit } from "../format.js";
import { queryAt } from "../store.js";
import { filterBox, filterSelect } from "../widgets/inputs.js";
import { badge, empty, legend, loaded, meter, muted, paged, panel, quotaLink, table } from "../widgets/layout.js";

export default {
  title: "Quotas",
  shortcut: "u",
  hasHistory: true,
  view(params) {
    const result = queryAt("quotas", { with_implicit: true });
    const quotas = result.data?.quotas.map(withFleetCapacity) ?? [];
    const kinds = sortKinds(quotas.flatMap((quota) => quota.kinds.map(({ kind }) => kind)));
    const kind = params.kind ?? mostLimited(quotas, kinds);
    const isConfigured = quotas.some((quota) => !quota.implicit && !["root", "default"].includes(quota.agent_type));
    const view = () => {
      const rows = flatten(quotas, params.q);
      if (!rows.length) return empty("No quota matches.");
      return [
        paged(rows, (page) => treeTable(page, kind)),
        !isConfigured && empty("No quotas are configured.", "raftalloc quota set research cpu=64"),
      ];
    };
    return {
      summary: result.data && `${count(quotas.length, "quota")}. A request is charged to its quota and to each one above it.`,
      controls: [filterBox("q", "Filter by name"), filterSelect("kind", "Resource kind", [kind, ...kinds.filter((each) => each !== kind)])],
      content: panel([kind, " ", muted(unit(kind))], loaded(result, view), usageLegend()),
    };
  },
};

export const usageLegend = () => legend([["used", "in use"], ["borrowed", "borrowed"], ["lent", "lent to others"]]);

/** The root quota borrows from no other, and its bound is the fleet's capacity. */
export function withFleetCapacity(quota) {
  if (quota.parent) return quota;
  const fleet = queryAt("utilization").data?.kinds ?? [];
  const capacity = (usage) => fleet.find(({ kind }) => kind === usage.kind)?.capacity;
  return { ...quota, kinds: quota.kinds.map((usage) => ({ ...usage, nominal: 0, capacity: capacity(usage) })) };
}

const limitOf = (usage) => (usage.limited ? (usage.limit_now ?? usage.limit) : null);

/** Draws a kind's usage against its limit, or else its nominal quota. */
function usageMeter(usage) {
  const total = limitOf(usage) ?? usage.capacity ?? (usage.nominal || null);
  if (total === null) return muted("no limit");
  const borrowed = usage.nominal ? usage.borrowed : 0;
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
    ["Usage", (row) => (usageOf(row) ? usageMeter(usageOf(row)) : muted("no limit")), "meter-cell"],
    figure("In use", (usage) => usage.used),
    figure("Nominal", (usage) => usage.nominal || null),
    figure("Borrowed", (usage) => (usage.nominal && usage.borrowed) || null),
    figure("Lent", (usage) => usage.lent || null),
    figure("Limit", limitOf),
  ];
}

export function budgetMeter({ budget, spent_unit_s }, label) {
  const share = spent_unit_s / budget.amount_unit_s;
  return meter(budget.amount_unit_s, [[spent_unit_s, share >= 1 ? "lost" : share >= 0.8 ? "borrowed" : "used"]], label);
}

export function quotaBadges(quota) {
  return [
    quota.implicit && badge("implicit"),
    quota.allowance?.soft && badge("soft"),
    quota.burst_until_ms > 0 && badge("bursting", "warn"),
    quota.overrun_ms > 0 && badge("over quota", "bad"),
  ];
}

function mostLimited(quotas, kinds) {
  const rules = quotas.flatMap((quota) => quota.kinds).filter((usage) => usage.limited || usage.nominal);
  const uses = (kind) => rules.filter((usage) => usage.kind === kind).length;
  return kinds.toSorted((a, b) => uses(b) - uses(a))[0] ?? "cpu";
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

function treeTable(rows, kind) {
  const name = ({ quota, depth }) =>
    h("div.branch", { class: depth ? "child" : "", style: { "--depth": depth } }, quotaLink(quota.agent_type), quotaBadges(quota));
  const budgets = ({ quota }) =>
    quota.budgets.map((each) => budgetMeter(each, `${percent(each.spent_unit_s / each.budget.amount_unit_s)} of ${each.budget.kind}`));
  return table(rows, ({ quota }) => quota.agent_type, [
    ["Quota", name],
    ...usageColumns(({ quota }) => quota.kinds.find((usage) => usage.kind === kind)),
    ["Allocations", ({ quota }) => number(quota.allocations_count), "number"],
    ["Budgets spent", (row) => (row.quota.budgets.length ? budgets(row) : muted("–")), "meter-cell budgets"],
  ]);
}
