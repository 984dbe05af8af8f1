import { h } from "../dom.js";
import { DAY, count, matches, number, sum } from "../format.js";
import { periodAt, query, queryAt } from "../store.js";
import { empty, link, loaded, muted, nodeLink, panel, quotaLink } from "../widgets/layout.js";
import { allocationTable, endedTable, rowKey, workflowLink } from "../widgets/requests.js";
import { excerpt } from "../widgets/table.js";
import { findAllocation, findRequest } from "./allocation.js";
import { unstartedPanel } from "./allocations.js";
import { reservationIds } from "./reservations.js";

const RESULTS_MAX = 20;

export default {
  title: "Search",
  hasHistory: true,
  view({ q = "" }) {
    if (!q) return { content: panel("", empty("Type part of a name, or the ID of an allocation or reservation.")) };
    const results = ["fleet", "pools", "limits", "reservations"].map((name) => queryAt(name));
    const [fleet, pools, limits, reservations] = results.map((result) => result.data);
    const quotas = queryAt("quotas", { with_implicit: true });
    const models = queryAt("utilization");
    const providers = queryAt("nodes", { providers_only: true, page_size: 1000 });
    const held = queryAt("allocations", { search: q, page_size: RESULTS_MAX });
    const workflows = query("workflows", { ...periodAt(7 * DAY, "until_ms"), under: "" });
    const callers = query("tokens", { ...periodAt(30 * DAY, "until_ms"), by: "agent" });
    const ended = query("ended", { ...periodAt(DAY, "to_ms"), search: q, page_size: RESULTS_MAX });
    const unstarted = query("unstarted", { ...periodAt(DAY, "until_ms"), search: q });
    const isId = /^\d{1,16}$/.test(q);
    const [lookup, byId] = isId ? findAllocation(q) : [{ data: null }];
    const [requestLookup, requestById] = isId ? findRequest(q) : [{ data: null }];
    const found = [byId, requestById, ...(held.data?.allocations ?? [])].filter(Boolean);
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
      gpuModels(q, fleet?.gpus ?? [], models.data?.gpu_models ?? []),
      names("Quotas", "quotas", quotas.data?.quotas.map((quota) => quota.agent_type), quotaLink),
      names("Workflows", "workflows", workflows.data?.rows.map(({ name }) => name), (name) => workflowLink(name)),
      names("API callers", "cost", callers.data?.groups.map(({ name }) => name), (agent) => link("cost", { agent, by: "model" }, agent), { by: "agent" }),
      names("Reservations", "reservations", reservations?.reservations.flatMap((each) => [each.name, each.workflow_id, ...reservationIds(each).filter((id) => id === q)]), (name) => link("reservations", { q: name }, name)),
      names("Rate limits", "limits", limits?.limits.map(({ limit }) => limit.name), (name) => link("limits", { q: name }, name)),
      allocations.length > 0 && panel("Allocations", allocationTable(excerpt(allocations, held.data?.next_page_after)), allocations.length >= RESULTS_MAX && link("allocations", { q }, "All")),
      ended.data?.rows.length > 0 && panel("Ended in the last day", endedTable(excerpt(ended.data.rows.slice(0, RESULTS_MAX), ended.data.next_page_before || ended.data.rows.length > RESULTS_MAX)), link("allocations", { q, state: "ended" }, "All")),
      unstartedPanel("Never ran, in the last day", unstarted.data),
    ];
    const isLoading = [...results, quotas, models, providers, held, lookup, requestLookup, workflows, callers, ended, unstarted].some((result) => result.data === undefined && !result.error);
    const nothing = isLoading ? loaded({}) : empty("Nothing that you can see matches.");
    return { title: `Search: ${q}`, content: panels.some(Boolean) ? panels : panel("", nothing) };
  },
};

/** `totals` are the GPUs of the nodes that the user sees. Any other model of `known` leads to the Try page. */
function gpuModels(search, totals, known) {
  const byModel = Map.groupBy(totals, ({ model }) => model.toLowerCase());
  const inFleet = (parts) => {
    const all = sum(parts, (part) => part.allocated + part.reserved + part.out_of_service + part.free);
    const pool = parts.every((part) => part.pool === parts[0].pool) && parts[0].pool;
    return h("span", link("fleet", { pool }, parts[0].model), muted(` ${number(sum(parts, (part) => part.free))} of ${count(all, "GPU")} free`));
  };
  const entry = (model) => (byModel.has(model) ? inFleet(byModel.get(model)) : link("try", { gpu: 1, gpu_models: model }, model));
  const hits = [...new Set([...byModel.keys(), ...known.map((model) => model.toLowerCase())])].filter((model) => matches(search, model));
  return hits.length > 0 && panel("GPU models", h("div.links", hits.sort().map(entry)));
}
