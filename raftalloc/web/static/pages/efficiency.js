import { h } from "../dom.js";
import { number, percent } from "../format.js";
import { query } from "../store.js";
import { quotaSelect, rangePicker } from "../widgets/inputs.js";
import { empty, loaded, meter, muted, notes, paged, panel, quotaLink, table } from "../widgets/layout.js";

export default {
  title: "Efficiency",
  shortcut: "e",
  view({ quota = "" }) {
    const [last_ms, picker] = rangePicker(["24h", "7d", "30d", "90d"], "7d");
    const result = query("efficiency", { last_ms, quota });
    return {
      summary: "Compares capacity with allocations, and allocations with the use that their holders report.",
      controls: [quotaSelect(), picker],
      content: [
        panel(["Use and waste ", muted("unit-hours")], loaded(result, ({ kinds, warnings }) => [kindTable(kinds), notes(warnings)])),
        result.data && panel("Suggested sizes", sizeTable(result.data.sizes)),
      ],
    };
  },
};

const figure = (title, name) => [title, (row) => number(row[name]), "number"];
const kindName = ({ kind, unit }) => h("span.name", h("strong", kind), " ", muted(unit));

function kindTable(kinds) {
  if (!kinds.length) return empty("There is no usage in this period.", "raftalloc submit cpu=1 --duration 10m");
  return table(kinds, ({ kind }) => kind, [
    ["Kind", kindName],
    ["Allocated, of capacity", (row) => (row.capacity_hours ? meter(row.capacity_hours, [[row.allocated_hours, "used"]]) : muted("–")), "meter-cell"],
    ["Used, of allocated", (row) => (row.efficiency === null ? muted("not reported") : meter(1, [[row.efficiency, "used"]])), "meter-cell"],
    figure("Allocated", "allocated_hours"),
    figure("Idle reservations", "idle_reserved_hours"),
    figure("Lost to preemption", "preempted_hours"),
    figure("Stranded", "stranded_hours"),
  ]);
}

function sizeTable(sizes) {
  if (!sizes.length) return empty("No holder has reported its use. raftalloc run does so for you.", "raftalloc run cpu=2 -- COMMAND");
  return paged(sizes, (page) =>
    table(page, (row) => `${row.kind} ${row.agent_type}`, [
      ["Agent type", (row) => quotaLink(row.agent_type)],
      ["Kind", kindName],
      figure("Requested", "requested"),
      figure("Mean use", "used"),
      figure("Peak", "peak"),
      ["Suggested", (row) => h("strong", number(row.suggested)), "number"],
      figure("Unit-hours saved", "saving_hours"),
      ["Reports cover", (row) => percent(row.coverage), "number"],
    ]),
  );
}
