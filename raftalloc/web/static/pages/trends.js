import { h } from "../dom.js";
import { ZONE, capitalize, duration, number, sortKinds, sum, words, zoneName } from "../format.js";
import { atParam, navigate, route, url } from "../router.js";
import { query } from "../store.js";
import { chart } from "../widgets/chart.js";
import { filterSelect, quotaSelect, rangePicker } from "../widgets/inputs.js";
import { empty, link, loaded, muted, notes, panel } from "../widgets/layout.js";

const GROUPS_MAX = 7;
const OTHERS = "(others)";
const WAIT_UNITS = [["hours", 3600], ["minutes", 60]];
const STYLES = {
  allocated: { color: "series-0", filled: true },
  reserved: { color: "series-3" },
  pending: { color: "series-2" },
  measured: { color: "series-1" },
  capacity: { color: "muted", dashed: true },
};

export default {
  title: "Trends",
  shortcut: "n",
  view({ quota = "", by = "" }) {
    const [last_ms, picker] = rangePicker(["1h", "6h", "24h", "7d", "30d", "90d"], "24h");
    const result = query("trends", { last_ms, quota, by });
    const groupings = ["team", "agent_type", "workflow", "pool"].map((name) => [name, `By ${words(name)}`]);
    const shortZone = zoneName(Date.now());
    const zone = shortZone === ZONE ? ZONE : `${ZONE} (${shortZone})`;
    const hasData = result.data?.trends.some((trend) => trend.peak);
    return {
      summary: hasData && `Means over steps of ${duration(result.data.step_ms)}. Times are in ${zone}. Click a time to see the fleet as it was, or drag to zoom.`,
      controls: [quotaSelect(), filterSelect("by", "Split by", [["", "Totals"], ...groupings]), picker],
      content: hasData
        ? charts(result.data, by)
        : panel("", loaded(result, () => empty("There is no usage in this period.", "raftalloc submit cpu=1 --duration 10m"))),
    };
  },
};

function charts({ start_ms, step_ms, trends, warnings }, by) {
  const onpick = (ms) => navigate(url("fleet", { at: atParam(ms) }));
  const draw = (label, series) => chart({ label, startMs: start_ms, stepMs: step_ms, series, height: 170, onpick });
  const largest = largestGroups(trends);
  const kindPanel = (kind) => {
    const own = trends.filter((trend) => trend.kind === kind);
    const totals = own.filter((trend) => trend.peak).map(({ metric, values }) => ({ label: metric, values, ...STYLES[metric] }));
    const series = by ? byGroup(own, largest) : totals;
    const change = !by && own.find((trend) => trend.metric === "allocated")?.change_per_day;
    const growth = Boolean(change) && muted(`${change > 0 ? "+" : ""}${number(change)} per day`);
    return series.length > 0 && panel([kind, " ", muted(own[0].unit)], draw(kind, series), growth);
  };
  const activity = (title, metrics, controls) => {
    const own = trends.filter(({ metric }) => metrics.includes(metric));
    const [unit, size] = readableUnit(own);
    const series = own.map((trend) => ({ label: words(trend.metric), values: withGaps(trend).map((value) => value && value / size) }));
    return series.length > 0 && panel([capitalize(title), " ", muted(unit)], draw(title, series), controls);
  };
  return [
    notes(warnings),
    h(
      "div.grid",
      sortKinds(trends.map(({ kind }) => kind).filter(Boolean)).map(kindPanel),
      activity("decisions", ["grants", "rejections", "preemptions"]),
      trends.some(({ kind }) => kind) && activity("waits for resources", ["mean_wait", "longest_wait"]),
      activity("API requests", ["api_requests"]),
      activity("API tokens", ["api_tokens"], link("tokens", { quota: route.params.quota, range: route.params.range }, "Callers and cost")),
    ),
  ];
}

/** Returns the unit of a chart, and its size in that of the trends. Long waits are not shown in seconds. */
function readableUnit(trends) {
  const unit = trends[0]?.unit;
  const peak = Math.max(...trends.map((trend) => trend.peak));
  return (unit === "s" && WAIT_UNITS.find(([, seconds]) => peak >= 3 * seconds)) || [unit, 1];
}

const withGaps = ({ values, gaps }) => values.map((value, step) => (gaps.includes(step) ? null : value));

// A series without a group is the total.
const isGroup = (trend) => trend.metric === "allocated" && trend.group && trend.peak;

/** Returns the groups with the largest shares of any kind. Each keeps its color in every chart. */
function largestGroups(trends) {
  const share = ({ kind, mean }) => mean / sum(trends.filter((each) => isGroup(each) && each.kind === kind), (each) => each.mean);
  const named = trends.filter((trend) => isGroup(trend) && trend.group !== OTHERS).sort((a, b) => share(b) - share(a));
  return [...new Set(named.map((trend) => trend.group))].slice(0, GROUPS_MAX).sort();
}

/** Returns the allocated amounts of the largest groups, and the sum of the rest. */
function byGroup(trends, largest) {
  const { named = [], rest } = Object.groupBy(trends.filter(isGroup), ({ group }) => (largest.includes(group) ? "named" : "rest"));
  const series = named.map(({ group, values }) => ({ label: group === "(none)" ? `no ${words(route.params.by)}` : group, color: `series-${largest.indexOf(group)}`, values }));
  const total = (_, step) => sum(rest, ({ values }) => values[step]);
  return rest ? [...series, { label: OTHERS, color: "muted", values: rest[0].values.map(total) }] : series;
}
