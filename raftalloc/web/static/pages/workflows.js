import { h } from "../dom.js";
import { count, matches, money, number } from "../format.js";
import { query } from "../store.js";
import { filterBox, quotaSelect, rangePicker } from "../widgets/inputs.js";
import { badge, elapsed, empty, loaded, muted, notes, panel } from "../widgets/layout.js";
import { groupLink } from "../widgets/requests.js";
import { pagedTable } from "../widgets/table.js";

const DAYS = new Intl.DateTimeFormat("en-US", { month: "short", day: "numeric", timeZone: "UTC" });

export default {
  title: "Workflows",
  shortcut: "w",
  view({ quota = "", q }) {
    const [last_ms, picker] = rangePicker(["1h", "24h", "7d", "30d", "90d"], "7d");
    const result = query("workflows", { last_ms, under: quota });
    const list = ({ rows, warnings }) => {
      const shown = rows.filter((row) => matches(q, row.name)).sort((a, b) => b.last_day_ms - a.last_day_ms);
      const nothing = rows.length ? empty("No workflow matches.") : empty("No work in this period names a workflow.", "raftalloc submit cpu=1 --workflow review-1");
      return [shown.length ? workflowTable(shown, query("cost", { last_ms, quota, by: "workflow" }).data, query("tokens", { last_ms, under: quota, by: "workflow" }).data) : nothing, notes(warnings)];
    };
    return {
      summary: result.data && [`${count(result.data.rows.length, "workflow")}, live or ended.`, hasJobs(result.data.rows) && " Times are summed over their jobs."],
      controls: [filterBox("q", "Filter by name"), quotaSelect(), picker],
      content: panel("", loaded(result, list)),
    };
  },
};

const hasJobs = (rows) => rows.some((row) => row.grants || row.allocations || row.waiting);

function activeDays({ first_day_ms, last_day_ms }) {
  return first_day_ms ? h("span.nowrap", DAYS.formatRange(first_day_ms, last_day_ms)) : muted("–");
}

function workflowTable(rows, cost, use) {
  const calls = new Map(use?.groups.map((row) => [row.name, { requests: row.counts.requests ?? 0, ...row }]));
  const called = (title, name) => {
    const pick = (row) => calls.get(row.name)?.[name] ?? 0;
    return rows.some(pick) && [title, (row) => number(pick(row)), "number", pick];
  };
  const costs = new Map(cost?.groups.filter((row) => row.total || !row.incomplete).map((row) => [row.group, row.total]));
  const figure = (title, name, format) => [title, (row) => format(row[name]), "number", (row) => row[name]];
  return pagedTable(rows, (row) => row.name, [
    ["Workflow", (row) => h("span.chips", groupLink("workflow", row.name, "7d"), row.is_live && badge("LIVE")), "", (row) => row.name],
    ["Active (UTC)", activeDays, "", (row) => row.last_day_ms],
    hasJobs(rows) && figure("Jobs started", "grants", number),
    hasJobs(rows) && figure("Preempted", "preemptions", number),
    figure("Rejected or timed out", "rejections", number),
    hasJobs(rows) && figure("Waited", "waiting", elapsed),
    hasJobs(rows) && figure("Ran", "allocations", elapsed),
    called("Calls", "requests"),
    called("Failed calls", "failed"),
    called("Tokens", "tokens"),
    ["Cost", ({ name }) => (costs.has(name) ? [money(costs.get(name)), " ", muted(cost.currency)] : muted("–")), "number", ({ name }) => costs.get(name)],
  ]);
}
