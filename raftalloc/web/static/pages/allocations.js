import { count } from "../format.js";
import { queryAt } from "../store.js";
import { filterBox, filterSelect } from "../widgets/inputs.js";
import { empty, loaded, pager, panel } from "../widgets/layout.js";
import { allocationTable } from "../widgets/requests.js";

const PAGE_SIZE = 50;
const FILTERS = { agent_id: "Agent", workflow_id: "Workflow", agent_type: "Quota", node_id: "Node" };

export default {
  title: "Allocations",
  shortcut: "a",
  hasHistory: true,
  view(params) {
    const filters = Object.fromEntries(Object.keys(FILTERS).filter((name) => params[name]).map((name) => [name, params[name]]));
    if (params.state) filters.state = `STATE_${params.state.toUpperCase()}`;
    const result = queryAt("allocations", { ...filters, page_size: PAGE_SIZE, page_after: params.after ?? 0 });
    const totals = queryAt("utilization").data;
    const nothing = Object.keys(filters).length
      ? empty("No allocation matches. These filters take whole names.")
      : empty("Nothing is allocated.", "raftalloc submit cpu=1 memory=512Mi --duration 10m");
    const list = ({ allocations, next_page_after }) => [allocations.length ? allocationTable(allocations) : nothing, pager(next_page_after)];
    return {
      summary: totals && `${count(totals.active_allocations, "live allocation")}, ${count(totals.waiting_requests, "waiting request")}`,
      controls: [
        Object.entries(FILTERS).map(([name, label]) => filterBox(name, label)),
        filterSelect("state", "State", [["", "Live and waiting"], ["live", "Live"], ["waiting", "Waiting"]]),
      ],
      content: panel("", loaded(result, list)),
    };
  },
};
