import { isScoped } from "../access.js";
import { h } from "../dom.js";
import { amount, count, matches, number, sortKinds, sum, unit, words } from "../format.js";
import { navigate, url, urlWith } from "../router.js";
import { queryAt } from "../store.js";
import { cellColor, heatLegend, heatMap } from "../widgets/heat-map.js";
import { filterBox, filterSelect } from "../widgets/inputs.js";
import { badge, empty, link, loaded, meter, muted, nodeLink, panel, quotaLink, stacked } from "../widgets/layout.js";
import { excerpt, pagedTable, table } from "../widgets/table.js";

const POOLS_MAX = 50;
const PROVIDERS_MAX = 1000;
const STATES = ["READY", "CORDONED", "DRAINING", "LOST"];

export default {
  title: "Fleet",
  shortcut: "f",
  hasHistory: true,
  view(params) {
    const fleet = queryAt("fleet");
    const pools = queryAt("pools").data?.pools ?? [];
    const providers = queryAt("nodes", { providers_only: true, page_size: PROVIDERS_MAX }).data;
    const kinds = sortKinds(Object.keys(fleet.data?.load ?? {}));
    const rows = fleet.data ? select(fleet.data, params) : [];
    const map = (nodes) => {
      if (!nodes.id.length) return empty(isScoped() ? "Your role shows no nodes." : "No nodes are registered.", "raftalloc node register box cpu=16 memory=64");
      return rows.length ? poolMaps(nodes, rows, kinds, params.kind, pools) : empty("No node matches these filters.");
    };
    return {
      summary: fleet.data && summarize(fleet.data),
      controls: [
        filterBox("q", "Filter by node or pool"),
        filterSelect("pool", "Pool", [["", "All pools"], ...pools.map((pool) => pool.spec.name)]),
        filterSelect("state", "State", [["", "All states"], ...STATES.map(words)]),
        filterSelect("kind", "Color by", [["", "Color by busiest kind"], ...kinds.map((kind) => [kind, `Color by ${kind}`])]),
      ],
      content: [
        rows.length > 0 && gpuPanel(fleet.data.gpus, params),
        panel("Heat map", loaded(fleet, map), heatLegend()),
        rows.length > 0 && poolPanel(fleet.data.totals, kinds, params),
        providers?.nodes.length > 0 && providerPanel(providers, params),
        rows.length > 0 && panel("Nodes", nodeTable(fleet.data, rows, kinds)),
      ],
    };
  },
};

function select(nodes, { q, pool, state }) {
  const wanted = state?.toUpperCase();
  return [...nodes.id.keys()].filter(
    (row) => (!pool || nodes.pool[row] === pool) && (!wanted || nodes.state[row] === wanted) && (!q || matches(q, nodes.id[row], nodes.pool[row])),
  );
}

const isReserved = (nodes, row) => nodes.reserved.includes(nodes.id[row]);

function closedCards(nodes, row) {
  const closed = nodes.out_of_service.find(({ id }) => id === nodes.id[row]);
  return closed ? `${count(closed.count, "GPU")} out of service` : "";
}

function summarize(nodes) {
  const counts = STATES.map((state) => [nodes.state.filter((each) => each === state).length, words(state)]);
  const parts = counts.filter(([total]) => total).map(([total, state]) => `${number(total)} ${state}`);
  return count(nodes.id.length, "node") + (parts.length ? `: ${parts.join(", ")}` : "");
}

function poolMaps(nodes, rows, kinds, kind, pools) {
  const columns = (kinds.includes(kind) ? [kind] : kinds).map((each) => nodes.load[each]);
  const load = (row) => columns.reduce((most, column) => Math.max(most, column[row]), -1);
  const describe = (row) => {
    const loads = kinds.filter((each) => nodes.load[each][row] >= 0).map((each) => `${each} ${nodes.load[each][row]}%`);
    const marks = [isReserved(nodes, row) && "reserved", closedCards(nodes, row)].filter(Boolean).map((each) => `, ${each}`).join("");
    return `${nodes.id[row]}\n${words(nodes.state[row])}, ${count(nodes.allocations[row], "allocation")}${marks}\n${loads.join(", ")}`;
  };
  const groups = [...Map.groupBy(rows, (row) => nodes.pool[row])].sort(([a], [b]) => !a - !b || a.localeCompare(b));
  const section = ([name, members]) =>
    h(
      "div.pool",
      { key: name },
      poolHeading(name, members.length, pools.find((pool) => pool.spec.name === name)),
      heatMap({
        label: name ? `Nodes of pool ${name}` : "Nodes without a pool",
        colors: members.map((row) => cellColor(nodes.state[row], load(row))),
        total: rows.length,
        describe: (cell) => describe(members[cell]),
        open: (cell) => navigate(url("node", { id: nodes.id[members[cell]] })),
      }),
    );
  const omitted = groups.length - POOLS_MAX;
  return [groups.slice(0, POOLS_MAX).map(section), omitted > 0 && h("p.note", `Filter by pool to see the other ${count(omitted, "pool")}.`)];
}

function poolHeading(name, size, pool) {
  const { elastic, dedicated_to = [] } = pool?.spec ?? {};
  return h(
    "div.pool-heading",
    h("h3", name ? h("a.name", { href: urlWith({ pool: name }), title: name }, h("bdi", name)) : "No pool"),
    muted(count(size, "node")),
    elastic && muted(`elastic, ${elastic.min_nodes} to ${elastic.max_nodes}`),
    dedicated_to.length > 0 && h("span.muted.chips", "dedicated to", dedicated_to.map(quotaLink)),
  );
}

const poolLink = (pool) => (pool ? link("fleet", { pool }, pool) : muted("No pool"));

function gpuPanel(gpus, { pool }) {
  const models = [...Map.groupBy(gpus.filter((each) => !pool || each.pool === pool), (each) => each.model.toLowerCase())].sort();
  const total = ([, parts], ...names) => sum(parts, (part) => sum(names, (name) => part[name]));
  const all = (row) => total(row, "allocated", "reserved", "out_of_service", "free");
  const figure = (title, name) => [title, (row) => number(total(row, name)), "number"];
  const columns = [
    ["Model", ([, [{ model }]]) => h("strong.name", h("bdi", model || "unnamed"))],
    ["Pools", ([, parts]) => h("span.chips", [...new Set(parts.map((part) => part.pool))].map(poolLink))],
    ["Taken", (row) => meter(all(row), [[total(row, "allocated"), "used"], [total(row, "reserved"), "reserved"]]), "meter-cell"],
    ["Total", (row) => number(all(row)), "number"],
    figure("Allocated", "allocated"),
    figure("Reserved", "reserved"),
    figure("Out of service", "out_of_service"),
    ["Free", (row) => h("strong", number(total(row, "free"))), "number"],
  ];
  return models.length > 0 && panel("GPUs by model", table(models, ([model]) => model, columns), muted("A partly used GPU counts as allocated, unless it is cordoned or withheld"));
}

function poolPanel(totals, kinds, { pool }) {
  const pools = [...Map.groupBy(totals.filter((each) => !pool || each.pool === pool), (each) => each.pool)].sort();
  const free = (kind) => ([, own]) => {
    const total = own.find((each) => each.kind === kind);
    return total ? stacked(h("strong", amount(kind, total.free)), ` of ${amount(kind, total.capacity)} ${unit(kind, total.capacity)}`) : muted("–");
  };
  const columns = [["Pool", ([name]) => poolLink(name)], ...kinds.map((kind) => [`Free ${kind}`, free(kind), "number"])];
  return panel("Free capacity by pool", pagedTable(pools, ([name]) => name, columns), muted("On ready nodes and not reserved, including parts of GPUs"));
}

function nodeTable(nodes, rows, kinds) {
  const load = (kind) => (row) => (nodes.load[kind][row] < 0 ? muted("–") : meter(100, [[nodes.load[kind][row], "used"]]));
  return pagedTable(rows, (row) => nodes.id[row], [
    ["Node", (row) => nodeLink(nodes.id[row]), "", (row) => nodes.id[row]],
    ["State", (row) => h("span.chips", badge(nodes.state[row]), isReserved(nodes, row) && badge("reserved", "info"), closedCards(nodes, row) && h("span.badge.warn", closedCards(nodes, row)))],
    ["Pool", (row) => (nodes.pool[row] ? h("bdi.name", nodes.pool[row]) : muted("–"))],
    ["Allocations", (row) => number(nodes.allocations[row]), "number"],
    ...kinds.map((kind) => [kind, load(kind), "meter-cell small", (row) => (nodes.load[kind][row] < 0 ? null : nodes.load[kind][row])]),
  ]);
}

function providerPanel({ nodes, next_page_after }, { q, pool, state }) {
  const rows = nodes
    .filter((node) => matches(q, node.node_id) && (!pool || node.attributes.pool === pool) && (!state || words(node.state) === state))
    .flatMap((node) => Object.entries(node.capacity).map(([kind, capacity]) => ({ node, kind, capacity, used: node.used[kind] ?? 0 })));
  if (!rows.length) return "";
  return panel("Providers", [
    table(excerpt(rows, next_page_after), ({ node, kind }) => `${kind} ${node.node_id}`, [
      ["Provider", ({ node }) => nodeLink(node.node_id)],
      ["State", ({ node }) => badge(node.state)],
      ["Kind", ({ kind }) => kind],
      ["Taken", ({ node, kind, capacity, used }) => meter(capacity, [[used, "used"], [node.reserved[kind] ?? 0, "reserved"]]), "meter-cell"],
      ["Allocated", ({ kind, capacity, used }) => [`${amount(kind, used)} of ${amount(kind, capacity)} `, muted(unit(kind, capacity))], "number"],
    ]),
    next_page_after && h("p.note", `Only the first ${number(PROVIDERS_MAX)} are shown. List all with raftalloc node list.`),
  ]);
}
