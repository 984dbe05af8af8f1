import { h } from "../dom.js";
import { capitalize, count, duration, number } from "../format.js";
import { query } from "../store.js";
import { budgetWorkflow } from "../widgets/budgets.js";
import { poolSelect, quotaSelect, rangePicker } from "../widgets/inputs.js";
import { elapsed, empty, loaded, meter, notes, panel, sentence } from "../widgets/layout.js";
import { table } from "../widgets/table.js";

const WORKFLOWS_LINKED_MAX = 10;

export default {
  title: "Bottlenecks",
  shortcut: "b",
  view({ quota = "", pool = "" }) {
    const [last_ms, picker] = rangePicker(["1h", "6h", "24h", "7d", "30d"], "24h");
    const result = query("bottlenecks", { last_ms, quota, pool, limit: 50 });
    const { wait_seconds, rejections } = result.data ?? {};
    return {
      summary: result.data && `The causes of ${duration(wait_seconds * 1000)} of waiting and ${count(rejections, "rejection")}`,
      controls: [quotaSelect(), poolSelect(), picker],
      content: panel("", loaded(result, ({ bottlenecks, warnings }) => [ranking(bottlenecks), notes([...weighting(result.data), ...warnings])])),
    };
  },
};

const weighting = ({ rejections, rejection_weight_seconds }) =>
  rejections > 0 ? [`In the share of delay, a rejection counts as ${duration(rejection_weight_seconds * 1000)} of waiting.`] : [];

const workflowLinks = ({ workflows }) =>
  workflows.length > 0 && h("div", h("small.chips", workflows.slice(0, WORKFLOWS_LINKED_MAX).map((workflow) => budgetWorkflow({ workflow }))));

function ranking(bottlenecks) {
  if (!bottlenecks.length) return empty("Nothing waited or was rejected in this period.");
  return table(bottlenecks, (_, position) => position, [
    ["Cause", (row) => [h("strong", capitalize(row.description)), workflowLinks(row)]],
    ["Share of delay", (row) => meter(1, [[row.share, "borrowed"]]), "meter-cell"],
    ["Waiting", (row) => elapsed(row.wait_seconds * 1000), "number"],
    ["Rejections", (row) => number(row.rejections), "number"],
    ["Suggestion", (row) => sentence(row.suggestion), "wide"],
  ]);
}
