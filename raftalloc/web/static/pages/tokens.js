import { h } from "../dom.js";
import { MINUTE, capitalize, duration, matches, money, number, sum, time, words } from "../format.js";
import { url } from "../router.js";
import { query } from "../store.js";
import { chart } from "../widgets/chart.js";
import { filterBox, filterSelect, quotaSelect, rangePicker } from "../widgets/inputs.js";
import { badge, empty, loaded, meter, muted, notes, panel, tile } from "../widgets/layout.js";
import { groupLink, rowChips, rowFilters } from "../widgets/requests.js";
import { pagedTable } from "../widgets/table.js";

const GROUPINGS = ["agent_type", "team", "agent", "workflow", "model", "provider"];
export const DIMENSIONS = {
  Input: ["input_tokens"],
  Output: ["output_tokens"],
  "Cache reads": ["cache_read_tokens"],
  "Cache writes": ["cache_write_tokens", "cache_write_1h_tokens"],
};

export default {
  title: "Tokens",
  shortcut: "k",
  view({ quota = "", provider = "", by = GROUPINGS[0], q }) {
    const [last_ms, picker] = rangePicker(["1h", "6h", "24h", "7d", "30d", "90d"], "24h");
    const selection = { last_ms, under: quota, provider, by, ...rowFilters() };
    const result = query("tokens", selection);
    const providers = new Set(query("limits").data?.limits.map(({ limit }) => limit.name));
    const use = result.data?.groups.length > 0 && result.data;
    const nothing = ({ warnings }) => [empty("No API call was billed in this period.", !providers.size && "raftalloc limit set openai requests=500/min"), notes(warnings)];
    return {
      summary: use && `Billed API use from ${time(use.edges_ms[0])} to ${time(use.edges_ms.at(-1))}`,
      controls: [
        filterSelect("provider", "Provider", [["", "All providers"], ...providers]),
        quotaSelect(),
        filterSelect("by", "Group by", GROUPINGS.map((name) => [name, `By ${words(name)}`])),
        picker,
        rowChips(),
      ],
      content: use ? report(use, readCost(selection), by, q) : panel("", loaded(result, nothing)),
    };
  },
};

/** Returns the cost report for the arguments of a `tokens` query. */
export function readCost({ under, team, by, ...selection }) {
  // The two reports count teams from different depths, so a team is selected as a subtree.
  const given = Object.entries({ ...selection, quota: (under !== "root" && under) || team, by: by === "provider" ? "kind" : by });
  return query("cost", Object.fromEntries(given.filter(([, value]) => value))).data;
}

const apiCost = (cost) => sum(cost.groups, (row) => row.api);

const hasUnpricedCalls = (cost) => cost.api_costs.some((row) => row.incomplete);

/** Shows money without passing unpriced usage off as free. */
export const costCell = (amount, incomplete) =>
  incomplete ? h("span.chips", { "data-sort": amount }, amount > 0 && money(amount), badge(amount > 0 ? "partly unpriced" : "unpriced")) : money(amount);

export function costTile(label, amount, { currency }, incomplete, href) {
  if (incomplete && !amount) return tile(label, "–", "the usage has no price", href);
  return tile(label, money(amount), [currency, incomplete && " plus unpriced usage"], href);
}

/** Sums up the API use of the last 30 days, and this month's cost. */
export function spendingTiles(use, quota = "") {
  const cost = query("cost", { by: "team", quota, month: "this" }).data;
  const tokens = url("tokens", { quota, range: "30d" });
  return h(
    "div.tiles",
    cost ? costTile("Cost this month", cost.total, cost, cost.unpriced.length > 0, url("cost", { quota, month: "this" })) : tile("Cost this month", "–"),
    tile("Tokens", number(sum(use.groups, (row) => row.tokens)), "in the last 30 days", tokens),
    tile("API calls", number(sum(use.groups, requests)), ["in the last 30 days", use.failed > 0 && `, and ${number(use.failed)} that failed`], tokens),
  );
}

function report(use, cost, by, search) {
  const minutes = Math.max((use.edges_ms.at(-1) - use.edges_ms[0]) / MINUTE, 1);
  const total = (label, value) => tile(label, number(value), `${number(value / minutes)} per minute on average`);
  return [
    notes(use.warnings),
    h(
      "div.tiles",
      total("Tokens", sum(use.groups, (row) => row.tokens)),
      cost && costTile("Cost", apiCost(cost), cost, hasUnpricedCalls(cost)),
      total("Requests", sum(use.groups, requests)),
      use.failed > 0 && total("Failed calls", use.failed),
    ),
    rateCharts(use),
    panel(`By ${words(by)}`, tokenTable(use.groups, cost, by, search), filterBox("q", "Filter by name")),
  ];
}

const requests = (row) => row.counts.requests ?? 0;

/** Draws rates, since the first and last steps are partial. One under a minute is not scaled up. */
export function rateCharts({ edges_ms, step_ms, series }) {
  const rate = (value, step) => value / Math.max((edges_ms[step + 1] - edges_ms[step]) / MINUTE, 1);
  const draw = (measure) => {
    const bars = series.map((each) => ({ label: each.name || "(none)", values: each[measure].map(rate) }));
    const startMs = edges_ms[0] - (edges_ms[0] % step_ms);
    const picture = chart({ label: `${capitalize(measure)} per minute`, startMs, stepMs: step_ms, series: bars, stacked: true, height: 170 });
    return panel([capitalize(measure), " ", muted("per minute")], picture, muted(`Steps of ${duration(step_ms)}`));
  };
  return h("div.grid", draw("tokens"), draw("requests"));
}

export function tokenTable(groups, cost, by, search) {
  const costs = new Map(cost?.groups.map((row) => [row.group, row]));
  // The cost report divides a selected team into its children.
  const costOf = ({ name }) => (groups.length === 1 ? { api: apiCost(cost), incomplete: hasUnpricedCalls(cost) } : costs.get(name || "(none)"));
  // A group is also incomplete if only its resources lack a price.
  const price = (row) => (costOf(row) ? costCell(costOf(row).api, costOf(row).incomplete && hasUnpricedCalls(cost)) : muted("–"));
  const total = sum(groups, (row) => row.tokens);
  const figure = (title, pick) => groups.some(pick) && [title, (row) => number(pick(row)), "number", pick];
  return pagedTable(groups.filter((row) => matches(search, row.name)), (row) => row.name, [
    [capitalize(words(by)), (row) => groupLink(by, row.name, "24h"), "", (row) => row.name],
    ["Share of tokens", (row) => meter(total, [[row.tokens, "used"]]), "meter-cell"],
    figure("Requests", requests),
    figure("Failed", (row) => row.failed),
    ...Object.entries(DIMENSIONS).map(([title, names]) => figure(title, (row) => sum(names, (name) => row.counts[name] ?? 0))),
    ["Tokens", (row) => h("strong", number(row.tokens)), "number", (row) => row.tokens],
    figure("Of which estimated", (row) => row.estimated),
    cost && ["Cost", price, "number", (row) => costOf(row)?.api],
  ]);
}
