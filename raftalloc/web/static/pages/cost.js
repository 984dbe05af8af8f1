import { h } from "../dom.js";
import { DAY, capitalize, matches, money, number, period, sum, words } from "../format.js";
import { setParams } from "../router.js";
import { query } from "../store.js";
import { actionButton } from "../widgets/actions.js";
import { chart } from "../widgets/chart.js";
import { download } from "../widgets/download.js";
import { dateInput, filterBox, filterSelect, quotaSelect, rangePicker, select } from "../widgets/inputs.js";
import { badge, empty, link, loaded, meter, muted, nodeLink, notes, panel, quotaLink, sentence, stacked, tile } from "../widgets/layout.js";
import { groupLink, rowChips, rowFilters } from "../widgets/requests.js";
import { pagedTable, table } from "../widgets/table.js";
import { DIMENSIONS, costCell } from "./tokens.js";

const SET_PRICES = "raftalloc price set cpu=0.04 gpu=3.5 --currency USD";
const LINES = "line_item";
const GROUPINGS = ["team", "agent_type", "agent", "workflow", "pool", "kind", "model", LINES];
const NO_PERIOD = { range: "", month: "", from: "", to: "" };
const MONTHS = 12;
const SERIES_MAX = 7;

export default {
  title: "Cost",
  shortcut: "c",
  view({ quota = "", by = "team", q, month, from, to }) {
    const dates = month ? { month } : (from || to) && { from, to };
    const [last_ms, picker] = rangePicker(["24h", "7d", "30d", "90d"], dates ? "" : "30d", NO_PERIOD);
    const args = { ...(dates || { last_ms }), quota, ...(by === LINES ? { lines: true } : { by }), ...rowFilters() };
    const result = query("cost", { ...args, daily: true });
    const zone = result.data?.timezone || "UTC";
    const reason = result.data ? "" : (result.error?.message ?? "Loading");
    return {
      summary: result.data && `${period(result.data.period, zone)}, at the prices of the time`,
      controls: actionButton("Export CSV", reason, () => download("raftalloc-cost.csv", { ...args, report: "cost", search: q })),
      content: [
        h("div.controls", quotaSelect(), filterSelect("by", "Group by", GROUPINGS.map((name) => [name, `By ${words(name)}`])), picker, calendar({ month, from, to }, zone), result.data && muted(zone), rowChips()),
        result.data ? report(result.data, by, q) : panel("", loaded(result)),
      ],
    };
  },
};

function calendar({ month, from, to }, timeZone) {
  // Around the turn of a month, the billing zone and the browser are in different ones.
  const today = new Date(new Date().toLocaleDateString("en-US", { timeZone }));
  const earlier = Array.from({ length: MONTHS }, (_, back) => new Date(Date.UTC(today.getFullYear(), today.getMonth() - back - 1)).toISOString().slice(0, 7));
  const months = [["", "Month…"], ["this", "This month"], ["last", "Last month"], ...earlier];
  const day = (name, label, value) => dateInput(label, value, (date) => setParams({ ...NO_PERIOD, from, to, [name]: date }));
  return [
    select({ "aria-label": "Month", value: month, onchange: ({ target }) => setParams({ ...NO_PERIOD, month: target.value }) }, months),
    day("from", "First day", from),
    muted("to"),
    day("to", "Last day", to),
  ];
}

const hasResources = (groups) => groups.some((row) => row.allocated || row.reserved);

function tiles({ currency, groups, total, idle, out_of_service, overdrawn, fleet, savings, api_usage }) {
  const tokens = sum(api_usage, (row) => (row.dimension === "requests" ? 0 : row.count));
  const api = sum(groups, (row) => row.api);
  return h(
    "div.tiles",
    tile("Charged to tenants", money(total), [currency, api > 0 && (hasResources(groups) ? ` with ${money(api)} for API calls` : ", all for API calls")]),
    (fleet > 0 || idle > 0) && tile("Idle capacity", money(idle), currency),
    fleet > 0 && [
      tile("Out of service", money(out_of_service), currency),
      tile("Whole fleet", money(fleet), [currency, api > 0 && " without API calls", overdrawn > 0 && `, plus ${money(overdrawn)} overdrawn`]),
    ],
    tokens > 0 && !fleet && tile("Tokens", number(tokens), "billed in this period"),
    (savings.length > 0 || hasResources(groups)) && tile("Possible savings", money(sum(savings, (row) => row.amount)), currency),
  );
}

function dailyChart({ groups, day_start_ms, timezone, currency }) {
  const series = groups.slice(0, SERIES_MAX).map((row) => ({ label: row.group, values: row.daily }));
  const rest = groups.slice(SERIES_MAX);
  if (rest.length) series.push({ label: "(others)", values: day_start_ms.map((_, day) => sum(rest, (row) => row.daily[day])) });
  // The axis is in the browser's zone, so each bar stands at local midnight of its billing date.
  const dates = new Intl.DateTimeFormat("en-US", { timeZone: timezone });
  const timesMs = day_start_ms.map((ms, day) => Date.parse(dates.format(day ? ms + DAY / 2 : ms)));
  return panel(["Charged per day ", muted(currency)], chart({ label: "Cost per day", timesMs, stepMs: DAY, series, stacked: true, format: money }));
}

function report(cost, by, search) {
  const { groups, total, idle, fleet, unpriced, savings, warnings, api_usage, day_start_ms, idle_pools, unused_nodes } = cost;
  const rows = groups.filter((row) => matches(search, row.group));
  const lines = cost.lines.filter((row) => matches(search, row.team, row.agent_type, row.item, row.model, row.gpu_model));
  const grouped = by === LINES ? lines.length && lineTable(lines) : rows.length && groupTable(rows, total, by);
  return [
    notes(warnings),
    total > 0 || idle > 0 || fleet > 0
      ? [
          tiles(cost),
          total > 0 && day_start_ms.length > 0 && dailyChart(cost),
          panel(`By ${words(by)}`, grouped || empty(groups.length ? "No name matches." : "Nothing is charged."), filterBox("q", "Filter by name")),
        ]
      : panel("", unpriced.length ? empty("No usage in this period has a price.", SET_PRICES) : empty("Nothing was charged in this period.")),
    api_usage.length > 0 && panel("API usage", apiTable(cost)),
    savings.length > 0 && panel("Possible savings", savingTable(savings)),
    idle_pools.some(({ pool }) => pool) && panel("Idle by pool", idleTable(idle_pools)),
    unused_nodes.length > 0 && panel("Unused nodes", unusedTable(unused_nodes)),
    unpriced.length > 0 && panel("Usage without a price", unpricedTable(unpriced)),
  ];
}

function groupTable(rows, total, by) {
  const figure = (title, name) => [title, (row) => money(row[name]), "number"];
  return pagedTable(rows, (row) => row.group, [
    [capitalize(words(by)), (row) => h("span.chips", groupLink(by, row.group, "30d"), row.incomplete && badge("partly unpriced"), row.estimated > 0 && badge(`${money(row.estimated)} estimated`))],
    ["Share", (row) => meter(total, [[row.total, "used"]]), "meter-cell"],
    ...(hasResources(rows) ? [figure("Allocated", "allocated"), figure("Reserved", "reserved"), figure("API calls", "api")] : []),
    ["Total", (row) => h("strong", money(row.total)), "number"],
  ]);
}

function lineTable(lines) {
  const model = (row) => row.model || row.gpu_model;
  return pagedTable(lines, (row) => JSON.stringify([row.team, row.agent_type, row.item, model(row), row.incomplete]), [
    ["Quota", (row) => (row.agent_type ? quotaLink(row.agent_type) : muted("none"))],
    ["Item", (row) => stacked(h("strong.name", h("bdi", row.item)), row.note)],
    ["Model", (row) => h("bdi.name", model(row))],
    ["Quantity", (row) => number(Number(row.quantity)), "number"],
    ["Unit", (row) => row.unit],
    ["Amount", (row) => (row.incomplete ? badge("unpriced") : h("strong", { title: row.amount }, money(row.cost))), "number"],
  ]);
}

function apiTable({ api_usage, api_costs }) {
  const key = (row) => JSON.stringify([row.provider, row.model]);
  const usage = Map.groupBy(api_usage, key);
  const total = (row, isCounted, field = "count") => sum(usage.get(key(row)) ?? [], (each) => (isCounted(each.dimension) ? each[field] : 0));
  const figure = (title, ...selection) => api_costs.some((row) => total(row, ...selection)) && [title, (row) => number(total(row, ...selection)), "number"];
  const isToken = (name) => name !== "requests";
  return table(api_costs, key, [
    ["Model", (row) => stacked(h("strong.name", h("bdi", row.model || "(none)")), h("bdi.name", row.provider))],
    figure("Requests", (name) => !isToken(name)),
    ...Object.entries(DIMENSIONS).map(([title, names]) => figure(title, (name) => names.includes(name))),
    figure("Tokens", isToken),
    figure("Of which estimated", isToken, "estimated"),
    ["Cost", (row) => h("strong", costCell(row.cost, row.incomplete)), "number"],
  ]);
}

function savingTable(savings) {
  return table(savings, (_, position) => position, [
    ["Reason", (row) => h("strong", capitalize(words(row.reason)))],
    ["Suggestion", (row) => sentence(row.suggestion)],
    ["Saving", (row) => money(row.amount), "number"],
  ]);
}

function idleTable(pools) {
  return table(pools, (row) => row.pool, [
    ["Pool", (row) => (row.pool ? link("fleet", { pool: row.pool }, row.pool) : muted("none"))],
    pools.some((row) => row.dedicated_to.length) && ["Dedicated to", (row) => h("span.chips", row.dedicated_to.map(quotaLink))],
    ["Idle", (row) => money(row.amount), "number"],
  ]);
}

function unusedTable(nodes) {
  return table(nodes, (row) => row.node_id, [
    ["Node", (row) => nodeLink(row.node_id)],
    ["Pool", (row) => h("bdi.name", row.pool)],
    ["Kept because", (row) => (row.kept_because ? sentence(row.kept_because) : badge("spare", "good"))],
    ["Cost", (row) => money(row.amount), "number"],
  ]);
}

function unpricedTable(unpriced) {
  return table(unpriced, (_, position) => position, [
    ["Resource", (row) => [h("strong", row.name), " ", h("bdi", row.model), " ", row.detail]],
    ["Amount", (row) => `${number(row.amount)} ${row.unit}`, "number"],
  ]);
}
