import { h } from "../dom.js";
import { MINUTE, capitalize, duration, matches, number, sum, time, words } from "../format.js";
import { query } from "../store.js";
import { chart } from "../widgets/chart.js";
import { filterBox, filterSelect, quotaSelect, rangePicker } from "../widgets/inputs.js";
import { empty, loaded, meter, muted, notes, panel, tile } from "../widgets/layout.js";
import { groupLink, rowChips, rowFilters } from "../widgets/requests.js";
import { pagedTable } from "../widgets/table.js";

const GROUPINGS = ["agent_type", "team", "agent", "workflow", "model", "provider"];
const DIMENSIONS = {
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
    const result = query("tokens", { last_ms, under: quota, provider, by, ...rowFilters() });
    const providers = new Set(query("limits").data?.limits.map(({ limit }) => limit.name));
    const use = result.data?.groups.length > 0 && result.data;
    const nothing = ({ warnings }) => [empty("No rate limiter reported a call in this period.", "raftalloc limit set openai requests=500/min"), notes(warnings)];
    return {
      summary: use && `Billed API use from ${time(use.edges_ms[0])} to ${time(use.edges_ms.at(-1))}`,
      controls: [
        filterSelect("provider", "Provider", [["", "All providers"], ...providers]),
        quotaSelect(),
        filterSelect("by", "Group by", GROUPINGS.map((name) => [name, `By ${words(name)}`])),
        picker,
        rowChips(),
      ],
      content: use ? report(use, by, q) : panel("", loaded(result, nothing)),
    };
  },
};

function report(use, by, search) {
  const minutes = Math.max((use.edges_ms.at(-1) - use.edges_ms[0]) / MINUTE, 1);
  const total = (label, value) => tile(label, number(value), `${number(value / minutes)} per minute on average`);
  return [
    notes(use.warnings),
    h("div.tiles", total("Tokens", sum(use.groups, (row) => row.tokens)), total("Requests", sum(use.groups, requests)), use.failed > 0 && total("Failed calls", use.failed)),
    rateCharts(use),
    panel(`By ${words(by)}`, tokenTable(use.groups, by, search), filterBox("q", "Filter by name")),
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

export function tokenTable(groups, by, search) {
  const total = sum(groups, (row) => row.tokens);
  const figure = (title, pick) => groups.some(pick) && [title, (row) => number(pick(row)), "number", pick];
  return pagedTable(groups.filter((row) => matches(search, row.name)), (row) => row.name, [
    [capitalize(words(by)), (row) => groupLink(by, row.name, "24h"), "", (row) => row.name],
    ["Share of tokens", (row) => meter(total, [[row.tokens, "used"]]), "meter-cell"],
    figure("Requests", requests),
    figure("Failed", (row) => row.failed),
    ...Object.entries(DIMENSIONS).map(([title, names]) => figure(title, (row) => sum(names, (name) => row.counts[name] ?? 0))),
    ["Tokens", (row) => h("strong", number(row.tokens)), "number"],
    figure("Of which estimated", (row) => row.estimated),
  ]);
}
