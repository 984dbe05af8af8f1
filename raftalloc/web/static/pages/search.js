import { h } from "../dom.js";
import { DAY, matches, number } from "../format.js";
import { query, queryAt } from "../store.js";
import { empty, link, loaded, nodeLink, panel, quotaLink } from "../widgets/layout.js";
import { allocationTable, endedTable, rowKey, workflowLink } from "../widgets/requests.js";
import { findAllocation } from "./allocation.js";
import { unstartedPanel } from "./allocations.js";

const RESULTS_MAX = 20;

export default {
  title: "Search",
  hasHistory: true,
  view({ q = "" }) {
    if (!q) return { content: panel("", empty("Type part of a name, or an allocation ID.")) };
    const results = ["fleet", "pools", "limits", "reservations"].map((name) => queryAt(name));
    const [fleet, pools, limits, reservations] = results.map((result) => result.data);
    const quotas = queryAt("quotas", { with_implicit: true });
    const providers = queryAt("nodes", { providers_only: true, page_size: 1000 });
    const held = queryAt("allocations", { search: q, page_size: RESULTS_MAX });
    const workflows = query("workflows", { last_ms: 7 * DAY, under: "" });
    const callers = query("tokens", { last_ms: 30 * DAY, by: "agent" });
    const ended = query("history", { last_ms: DAY, search: q, ended_only: true, page_size: RESULTS_MAX });
    const unstarted = query("unstarted", { last_ms: DAY, search: q });
    const [lookup, byId] = /^\d{1,16}$/.test(q) ? findAllocation(q) : [{ data: null }];
    const found = [byId, ...(held.data?.allocations ?? [])].filter(Boolean);
    const allocations = [...new Map(found.map((each) => [rowKey(each), each])).values()];
    const names = (title, page, candidates = [], toLink, params = {}) => {
      const hits = [...new Set(candidates)].filter((name) => matches(q, name));
      const more = hits.length > RESULTS_MAX && link(page, { q, ...params }, `All ${number(hits.length)}`);
      return hits.length > 0 && panel(title, h("div.links", hits.slice(0, RESULTS_MAX).map(toLink)), more);
    };
    const panels = [
      names("Nodes", "fleet", fleet?.id, nodeLink),
      names("Providers", "fleet", providers.data?.nodes.map((node) => node.node_id), nodeLink),
      names("Pools", "fleet", pools?.pools.map((pool) => pool.spec.name), (pool) => link("fleet", { pool }, pool)),
      names("Quotas", "quotas", quotas.data?.quotas.map((quota) => quota.agent_type), quotaLink),
      names("Workflows", "workflows", workflows.data?.rows.map(({ name }) => name), workflowLink),
      names("API callers", "cost", callers.data?.groups.map(({ name }) => name), (agent) => link("cost", { agent, by: "model" }, agent), { by: "agent" }),
      names("Reservations", "reservations", reservations?.reservations.flatMap((each) => [each.name, each.workflow_id]), (name) => link("reservations", { q: name }, name)),
      names("Rate limits", "limits", limits?.limits.map(({ limit }) => limit.name), (name) => link("limits", { q: name }, name)),
      allocations.length > 0 && panel("Allocations", allocationTable(allocations), allocations.length >= RESULTS_MAX && link("allocations", { q }, "All")),
      ended.data?.rows.length > 0 && panel("Ended in the last day", endedTable(ended.data.rows.slice(0, RESULTS_MAX)), link("allocations", { q, state: "ended" }, "All")),
      unstartedPanel("Never ran, in the last day", unstarted.data),
    ];
    const isLoading = [...results, quotas, providers, held, lookup, workflows, callers, ended, unstarted].some((result) => result.data === undefined && !result.error);
    const nothing = isLoading ? loaded({}) : empty("Nothing that you can see matches.");
    return { title: `Search: ${q}`, content: panels.some(Boolean) ? panels : panel("", nothing) };
  },
};
