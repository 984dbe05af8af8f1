import { h } from "../dom.js";
import { capitalize, number, percent, relative, words } from "../format.js";
import { route } from "../router.js";
import { query } from "../store.js";
import { budgetColumns, budgetLegend, budgetOwner, budgetTable, ownedBudgets, runsOutMs } from "../widgets/budgets.js";
import { chart } from "../widgets/chart.js";
import { poolSelect, quotaSelect, rangePicker } from "../widgets/inputs.js";
import { badge, empty, link, loaded, moment, muted, notes, panel } from "../widgets/layout.js";
import { table } from "../widgets/table.js";

export default {
  title: "Forecast",
  shortcut: "p",
  view({ quota = "", pool = "" }) {
    const [horizon_ms, picker] = rangePicker(["24h", "7d", "30d", "90d"], "7d");
    const result = query("forecast", { horizon_ms, quota, pool });
    return {
      summary: "Expected demand with its 80% interval, and when capacity and budgets run out.",
      controls: [quotaSelect(), poolSelect(), picker],
      content: result.data ? forecasts(result.data) : panel("", loaded(result)),
    };
  },
};

/** Gives the reason that each of some kinds has no forecast. */
function explain(kinds) {
  return [...Map.groupBy(kinds, (kind) => kind.note)].map(([note, each]) => `no forecast for ${each.map(({ kind }) => kind).join(", ")}: ${note}`);
}

function forecasts({ start_ms, step_ms, kinds, pools, budgets, warnings }) {
  const known = kinds.filter((kind) => kind.mean.length);
  const young = kinds.filter((kind) => !kind.mean.length && !kind.unused);
  const caveats = notes([...warnings, ...explain(young)]);
  const short = kinds.flatMap(({ kind, shortages }) => shortages.map((cause) => ({ kind, cause })));
  const { quota, pool } = route.params;
  const listing = query("quotas", { with_implicit: true });
  const above = listing.data?.ancestors.flatMap((each) => ownedBudgets(each, true)) ?? [];
  return [
    short.length > 0 && panel("Short now", shortageTable(short), link("bottlenecks", { quota, pool }, "Remedies")),
    known.length > 0
      ? [caveats, h("div.grid", known.map((kind) => kindPanel(kind, start_ms, step_ms)))]
      : panel("Demand", [empty(young.length ? "There is not enough history for a forecast yet." : "There is no past demand for resources to forecast from."), caveats]),
    explain(kinds.filter((kind) => kind.unused)).map((text) => h("p.hint", `${capitalize(text)}.`)),
    pools.length > 0 && panel("By pool and GPU model", poolTable(pools)),
    (budgets.length > 0 || !above.length) && panel("Budgets", loaded(listing, ({ quotas }) => forecastTable(budgets, quotas)), budgets.length > 0 && budgetLegend()),
    above.length > 0 && panel("Budgets above your quota", budgetTable(above, ["Quota", budgetOwner])),
  ];
}

function shortageTable(rows) {
  return table(rows, (_, position) => position, [
    ["Resource", (row) => h("strong", row.kind)],
    ["Cause", (row) => capitalize(row.cause), "wide"],
  ]);
}

function poolTable(rows) {
  return table(rows, (_, position) => position, [
    ["Resource", (row) => [h("strong", row.kind), " ", h("bdi", row.gpu_model), " ", muted(row.unit)]],
    ["Pool", (row) => (row.pool ? link("forecast", { ...route.params, pool: row.pool }, row.pool) : muted("none"))],
    ["In service", (row) => number(row.capacity), "number"],
    ["Forecast peak", (row) => (row.mean.length ? number(Math.max(...row.mean)) : muted("–")), "number"],
    ["Outlook", outlook],
  ]);
}

function outlook({ shortages, mean, unused, capacity, exhausted_ms, earliest_exhausted_ms }) {
  if (shortages.length) return badge("short now", "bad");
  if (exhausted_ms) return badge(`runs out ${relative(Math.max(exhausted_ms, Date.now()))}`, "bad");
  if (earliest_exhausted_ms) return badge(`may run out ${relative(Math.max(earliest_exhausted_ms, Date.now()))}`, "warn");
  return mean.length ? capacity !== null && badge("enough capacity", "good") : muted(unused ? "no past demand" : "no forecast yet");
}

function kindPanel(forecast, startMs, stepMs) {
  const { kind, unit, history, mean, lower, upper, capacity, backtest, note, horizon_note } = forecast;
  const ahead = (values) => [...history.map(() => null), ...values];
  const series = [
    { label: "demand", color: "series-0", filled: true, values: [...history, ...mean.map(() => null)] },
    { label: "forecast", color: "series-1", values: ahead(mean) },
    { label: "high", color: "series-1", hidden: true, values: ahead(upper) },
    { label: "low", color: "series-1", hidden: true, values: ahead(lower) },
  ];
  if (capacity !== null) series.push({ label: "capacity", color: "muted", dashed: true, values: [...history, ...mean].map(() => capacity) });
  const accuracy = backtest
    ? `Scaled day-ahead error on past data: ${number(backtest.mase)}, against ${number(backtest.naive_mase)} for repeating the day before. The interval held ${percent(backtest.coverage)} of outcomes.`
    : note;
  const picture = chart({ label: `Forecast of ${kind}`, startMs: startMs - history.length * stepMs, stepMs, series, band: [2, 3], height: 170 });
  return panel([kind, " ", muted(unit)], [picture, [horizon_note, accuracy].map((text) => text && h("p.footnote", text))], outlook(forecast));
}

/** A forecast is kept for a minute, so the figures come from the list of quotas, as on the other pages. */
function forecastTable(forecasts, quotas) {
  const current = new Map(quotas.flatMap((each) => ownedBudgets(each)).map((row) => [JSON.stringify([row.quota, row.budget.kind, words(row.budget.period), row.budget.length_ms]), row]));
  const rows = forecasts.flatMap((forecast) => {
    const row = current.get(JSON.stringify([forecast.quota, forecast.kind, forecast.period, forecast.length_ms]));
    return row ? [{ ...row, forecast }] : [];
  });
  if (!rows.length) return empty("No quota in this view has a budget for its total.", "raftalloc quota set NAME --budget cost=500/month");
  const earliestMs = (row) => {
    const times = [row.forecast.earliest_exhausted_ms, runsOutMs(row)].filter(Boolean);
    return times.length && row.left_unit_s > 0 ? Math.max(Math.min(...times), Date.now()) : null;
  };
  return table(rows, (_, position) => position, [
    ["Quota", budgetOwner],
    ...budgetColumns(rows).toSpliced(-1, 0, ["At the earliest", (row) => moment(earliestMs(row)), "number", earliestMs]),
    ["Based on", (row) => row.forecast.basis],
  ]);
}
