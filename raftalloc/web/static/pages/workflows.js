import { count, matches, money, number } from "../format.js";
import { query } from "../store.js";
import { filterBox, quotaSelect, rangePicker } from "../widgets/inputs.js";
import { elapsed, empty, loaded, muted, notes, panel } from "../widgets/layout.js";
import { groupLink } from "../widgets/requests.js";
import { pagedTable } from "../widgets/table.js";

export default {
  title: "Workflows",
  shortcut: "w",
  view({ quota = "", q }) {
    const [last_ms, picker] = rangePicker(["1h", "24h", "7d", "30d", "90d"], "7d");
    const result = query("workflows", { last_ms, under: quota });
    const list = ({ rows, warnings }) => {
      const shown = rows.filter((row) => matches(q, row.name));
      const nothing = rows.length ? empty("No workflow matches.") : empty("No work in this period names a workflow.", "raftalloc submit cpu=1 --workflow review-1");
      return [shown.length ? workflowTable(shown, query("cost", { last_ms, quota, by: "workflow" }).data) : nothing, notes(warnings)];
    };
    return {
      summary: result.data && `${count(result.data.rows.length, "workflow")}, live or ended. Times are summed over their jobs.`,
      controls: [filterBox("q", "Filter by name"), quotaSelect(), picker],
      content: panel("", loaded(result, list)),
    };
  },
};

function workflowTable(rows, cost) {
  const costs = new Map(cost?.groups.filter((row) => row.total || !row.incomplete).map((row) => [row.group, row.total]));
  const figure = (title, name, format) => [title, (row) => format(row[name]), "number", (row) => row[name]];
  return pagedTable(rows, (row) => row.name, [
    ["Workflow", (row) => groupLink("workflow", row.name), "", (row) => row.name],
    figure("Jobs started", "grants", number),
    figure("Preempted", "preemptions", number),
    figure("Rejected or timed out", "rejections", number),
    figure("Waited", "waiting", elapsed),
    figure("Ran", "allocations", elapsed),
    ["Cost", ({ name }) => (costs.has(name) ? [money(costs.get(name)), " ", muted(cost.currency)] : muted("–")), "number", ({ name }) => costs.get(name)],
  ]);
}
