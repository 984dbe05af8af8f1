import { h } from "../dom.js";
import { count, duration, percent, sortKinds } from "../format.js";
import { queryAt } from "../store.js";
import { cardActions, nodeActions, reservationAction } from "../widgets/actions.js";
import { allocationLink, badge, capacityTable, empty, facts, fullTime, link, loaded, meter, muted, noticeList, panel } from "../widgets/layout.js";
import { agentLink, allocationTable } from "../widgets/requests.js";
import { queryShortages, shortageLine } from "../widgets/shortages.js";
import { excerpt } from "../widgets/table.js";

const ALLOCATIONS_MAX = 1000;
const DEVICE_UNITS = 1000;

export default {
  title: "Node",
  parent: "fleet",
  hasHistory: true,
  view({ id }) {
    if (!id) return { content: panel("", empty("Choose a node on the Fleet page.")) };
    const result = queryAt("nodes", { node_id: id });
    const allocations = queryAt("allocations", { node_id: id, state: "STATE_LIVE", page_size: ALLOCATIONS_MAX });
    const node = result.data?.nodes[0];
    if (!node) return { title: id, content: panel("", loaded(result, () => empty("This node is not registered."))) };
    return {
      title: id,
      badges: [badge(node.state), node.provider && badge("provider"), Object.keys(node.throttled).length > 0 && badge("throttled", "warn")],
      summary: count(node.allocations_count, "allocation"),
      controls: nodeActions(node),
      content: [
        noticeList(queryShortages({ supplier: id }).shortages.map(shortageLine)),
        h("div.grid.main-side", panel("Capacity", capacityTable(kinds(node))), panel("Details", details(node))),
        node.devices.length > 0 && panel("GPUs", devices(node, allocations.data?.allocations ?? [])),
        panel("Allocations", loaded(allocations, (page) => allocationList(page, node))),
      ],
    };
  },
};

function kinds({ capacity, used, reserved, out_of_service }) {
  const row = (kind) => ({ kind, capacity: capacity[kind] ?? 0, used: used[kind] ?? 0, reserved: reserved[kind] ?? 0, out_of_service: out_of_service[kind] ?? 0 });
  return sortKinds([...Object.keys(capacity), ...Object.keys(used)]).map(row);
}

function details(node) {
  const { pool, ...attributes } = node.attributes;
  const chips = (values, format = String) => {
    const entries = Object.entries(values);
    return entries.length > 0 && h("span.chips", entries.map(([key, value]) => h("span.chip", h("bdi", key), " ", h("b", h("bdi", format(value))))));
  };
  return facts([
    ["Pool", pool && link("fleet", { pool }, pool)],
    ["Heartbeats", node.static ? "none (static)" : "required"],
    ["Drain deadline", fullTime(node.drain_deadline_ms)],
    ...node.maintenance.map((window) => ["Maintenance", maintenance(node, window)]),
    ["Attributes", chips(attributes)],
    ["Taints", chips(node.taints)],
    ["Soft taints", chips(node.soft_taints)],
    ["Overrides of discovery", node.overrides.join(", ")],
    ["Measured load", chips(node.measured, (thousandths) => percent(thousandths / 1000))],
    ["Throttled above", chips(node.throttled, (threshold) => `${threshold}%`)],
  ]);
}

function maintenance({ node_id }, { reservation_id, start_ms, end_ms }) {
  const when = [fullTime(start_ms), ` for ${duration(end_ms - start_ms)}`];
  const reservation = queryAt("reservations").data?.reservations.find((each) => each.id === reservation_id);
  return h("span.chips", h("span", when), reservation && reservationAction(reservation, [["Node", h("bdi", node_id)], ["When", when]]));
}

function devices(node, allocations) {
  const indices = node.attributes["gpu.indices"]?.split(",") ?? [];
  const card = (device, number) => {
    const { model, used, busy, cordoned, withheld, process } = device;
    const index = indices[number] ?? String(number);
    const holders = allocations.filter((allocation) => allocation.devices.includes(number));
    return h(
      "div.device",
      h("div", h("strong", h("bdi", `GPU ${index}`)), " ", muted(h("bdi", model))),
      meter(DEVICE_UNITS, [[used, "used"], [cordoned ? DEVICE_UNITS - used : withheld, "cordoned"]], percent(used / DEVICE_UNITS)),
      holders.map((holder) => h("small.holder", allocationLink(holder.id), " ", agentLink(holder.agent_id))),
      (cordoned || withheld > 0) && h("div", badge("out of service")),
      cordoned && h("small", "cordoned"),
      withheld > 0 && h("small", "withheld until ", h("bdi", process || "its former holder"), " has left it"),
      !used && !withheld && !cordoned && h("small.muted", busy ? "in use without an allocation" : "free"),
      cardActions(node, index, device),
    );
  };
  return h("div.devices", node.devices.map(card));
}

function allocationList({ allocations, next_page_after }, node) {
  if (!allocations.length && node.allocations_count) return empty("Nothing that you can see runs here.");
  if (!allocations.length) return empty("Nothing runs here.", "raftalloc submit cpu=1 --duration 10m");
  return [
    allocationTable(excerpt(allocations, next_page_after), { ofNode: true }),
    next_page_after > 0 && h("p.note", "There are more. Filter the Allocations page by this node to see them all."),
  ];
}
