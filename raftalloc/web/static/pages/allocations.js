import { isScoped } from "../access.js";
import { h } from "../dom.js";
import { MINUTE, count, number, time } from "../format.js";
import { route, urlWith } from "../router.js";
import { periodAt, query, queryAt } from "../store.js";
import { filterBox, filterChip, filterSelect, quotaSelect, rangePicker } from "../widgets/inputs.js";
import { empty, loaded, notes, panel } from "../widgets/layout.js";
import { allocationTable, endedTable } from "../widgets/requests.js";
import { excerpt, firstRows, pager, serverPage } from "../widgets/table.js";
import { workTable } from "./workflow.js";

const PAGE_SIZE = 50;
// The largest page that the cluster returns.
const SORTED_MAX = 1000;
const EXACT_FILTERS = { agent_id: "Agent", workflow_id: "Workflow", agent_type: "Agent type" };
const STATES = [["", "Live and waiting"], ["live", "Live"], ["idle", "GPUs idle for 10 minutes"], ["waiting", "Waiting"], ["ended", "Ended"]];

export default {
  title: "Allocations",
  shortcut: "a",
  hasHistory: true,
  view({ q, quota, agent_id, workflow_id, agent_type, node_id, state, after = 0 }) {
    const given = Object.entries({ search: q?.trim(), under: quota, agent_id, workflow_id, agent_type, node_id });
    const filters = Object.fromEntries(given.filter(([, value]) => value));
    const totals = queryAt("utilization").data;
    const [last_ms, picker] = rangePicker(["1h", "24h", "7d", "30d"], "24h");
    return {
      summary: totals && `The whole cluster has ${count(totals.active_allocations, "live allocation")} and ${count(totals.waiting_requests, "waiting request")}`,
      controls: [
        Object.entries(EXACT_FILTERS).map(([name, label]) => filterChip(name, label)),
        filterBox("q", "Agent or workflow"),
        filterBox("node_id", "Node ID"),
        quotaSelect(),
        filterSelect("state", "State", STATES),
        state === "ended" && picker,
      ],
      content: state === "ended" ? [ended(filters, last_ms, after), !after && unstarted(filters, last_ms)] : current(filters, state, after),
    };
  },
};

function current(filters, state, page_after) {
  if (state === "idle" && route.at) return panel("", empty("Idle times are known only for the present. Go back to live, or choose another state."));
  const selection = state === "idle" ? { gpu_idle_ms: 10 * MINUTE } : state && { state: `STATE_${state.toUpperCase()}` };
  const args = { ...filters, ...selection };
  const nothing = Object.keys(args).length
    ? empty("Nothing live or waiting matches. Choose the state Ended for past work.")
    : empty(isScoped() ? "You have no allocations." : "Nothing is allocated.", "raftalloc submit cpu=1 memory=512Mi --duration 10m");
  // The cluster lists by ID, so a sort loads the whole list.
  const whole = route.params.sort && queryAt("allocations", { ...args, page_size: SORTED_MAX });
  if (whole && !whole.data?.next_page_after) {
    return panel("", loaded(whole, ({ allocations }) => (allocations.length ? allocationTable(allocations, { isPaged: true }) : nothing)));
  }
  const list = ({ allocations, next_page_after }) => [
    whole && h("p.note", `More than ${number(SORTED_MAX)} allocations match, so they are listed by ID. Use a filter to sort them. `, h("a", { href: urlWith({ sort: "" }) }, "Clear the sort")),
    allocations.length ? allocationTable(excerpt(allocations, whole), { isPaged: allocations.length <= PAGE_SIZE }) : nothing,
    pager(next_page_after),
  ];
  return panel("", loaded(queryAt("allocations", { ...args, page_size: PAGE_SIZE, page_after }), list));
}

function ended({ agent_type, ...filters }, last_ms, page_before) {
  const result = query("ended", { under: agent_type, ...filters, ...periodAt(last_ms, "to_ms"), page_size: PAGE_SIZE, page_before });
  const list = ({ rows, next_page_before, from_ms, complete_from_ms }) => [
    rows.length ? endedTable(serverPage(rows, next_page_before)) : empty(next_page_before ? "No allocation matches so far. The next page searches further back." : "No matching allocation ended in this period."),
    pager(next_page_before),
    complete_from_ms > from_ms && notes([`allocations that ended before ${time(complete_from_ms)} are no longer kept; if the cluster has an archive, \`raftalloc audit log\` lists their records`]),
  ];
  return panel("", loaded(result, list));
}

function unstarted({ agent_id, workflow_id, search, under }, last_ms) {
  const title = "Latest rejected and withdrawn requests";
  if (!agent_id) return search && unstartedPanel(title, query("unstarted", { ...periodAt(last_ms, "until_ms"), search, under }).data);
  const { rows = [] } = query("work", { ...periodAt(last_ms, "to_ms"), agent_id, workflow_id }).data ?? {};
  return unstartedPanel(title, { rows: rows.filter((row) => row.ended_ms && !row.granted_ms).reverse() });
}

export function unstartedPanel(title, { rows = [], warnings = [] } = {}) {
  return rows.length + warnings.length > 0 && panel(title, [rows.length > 0 && workTable(firstRows(rows, PAGE_SIZE)), notes(warnings)]);
}
