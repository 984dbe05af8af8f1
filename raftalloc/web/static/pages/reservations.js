import { isScoped } from "../access.js";
import { h } from "../dom.js";
import { count, duration, matches, time, words } from "../format.js";
import { now } from "../router.js";
import { queryAt } from "../store.js";
import { reservationAction } from "../widgets/actions.js";
import { filterBox, rangePicker } from "../widgets/inputs.js";
import { badge, empty, legend, loaded, muted, nodeLink, panel, quotaLink, resources, stacked } from "../widgets/layout.js";
import { pagedTable } from "../widgets/table.js";
import { timeline } from "../widgets/timeline.js";

const CREATE = "raftalloc reservation create nightly cpu=8 --start +1h --duration 2h";
const PAST_SHARE = 0.08;

export default {
  title: "Reservations",
  shortcut: "r",
  hasHistory: true,
  view({ q }) {
    const [lengthMs, picker] = rangePicker(["6h", "24h", "7d", "14d"], "24h");
    const result = queryAt("reservations");
    const all = result.data ? group(result.data.reservations) : [];
    const rows = all.filter(({ owner, windows }) => matches(q, owner.name, owner.workflow_id, owner.agent_type, owner.pool, ...[owner, ...windows].flatMap(reservationIds)));
    const atRisk = all.filter(isAtRisk).length;
    const nothing = all.length ? empty("No reservation matches.") : empty(isScoped() ? "You have no reservations." : "Nothing is reserved.", CREATE);
    const colors = legend([["used", "open"], ["reserved", "booked"], ["lost", "at risk"]]);
    return {
      summary: result.data && count(all.length, "reservation") + (atRisk ? `, ${atRisk} at risk` : ""),
      controls: [filterBox("q", "Workflow or quota"), picker],
      content: rows.length
        ? panel("Timeline", reservationTable(rows, (page) => windowTimeline(page, lengthMs)), colors)
        : panel("", loaded(result, () => nothing)),
    };
  },
};

/** Returns a reservation's ID, and those of its parts on several nodes, which stand for it too. */
export const reservationIds = (reservation) => [reservation, ...reservation.nodes].map(({ id }) => String(id));

const hasRisk = (window) => Boolean(window.risk_reason) || window.state === "BROKEN";
const unbooked = ({ owner }) => owner.template?.occurrences.filter((each) => !each.reservation_id) ?? [];
const isAtRisk = (row) => row.windows.some(hasRisk) || unbooked(row).length > 0;

/** Puts the windows of a recurring or conditional reservation in one row. */
function group(reservations) {
  const ids = new Set(reservations.map(({ id }) => id));
  const families = Map.groupBy(reservations, (each) => (ids.has(each.template_id) ? each.template_id : each.id));
  const row = ([id, members]) => ({
    owner: members.find((each) => each.id === id),
    windows: members.filter((each) => !each.template).sort((a, b) => a.start_ms - b.start_ms),
  });
  const start = ({ windows }) => windows[0]?.start_ms ?? Number.MAX_VALUE;
  return [...families].map(row).sort((a, b) => start(a) - start(b));
}

function windowTimeline(rows, lengthMs) {
  const last = now() + lengthMs;
  const windowBar = (each) => ({
    start: each.start_ms,
    end: each.end_ms || last,
    style: hasRisk(each) ? "lost" : each.state === "OPEN" ? "used" : "reserved",
    text: `${time(each.start_ms)} to ${each.end_ms ? time(each.end_ms) : "no end"}`,
  });
  const lane = (row) => {
    const failed = unbooked(row).map(({ start_ms, code }) => ({ start: start_ms, end: start_ms + row.owner.template.duration_ms, style: "lost", text: words(code) }));
    const label = h("bdi.name", row.owner.name || row.owner.workflow_id);
    return { key: row.owner.id, label, bars: [...row.windows.map(windowBar), ...failed], note: schedule(row) };
  };
  return timeline({ first: now() - lengthMs * PAST_SHARE, last, now: now(), lanes: rows.map(lane) });
}

function schedule({ owner, windows }) {
  const { template } = owner;
  if (template?.cron) return `${template.cron} (${template.timezone || "UTC"}), for ${duration(template.duration_ms)}`;
  const [next] = windows;
  if (next) return next.end_ms ? `${time(next.start_ms)}, for ${duration(next.end_ms - next.start_ms)}` : `standing, from ${time(next.start_ms)}`;
  if (template.on_trigger) return `on trigger ${template.on_trigger}`;
  return template.on_workflow_start ? `when ${template.on_workflow_start} starts` : `when ${template.on_workflow_end} ends`;
}

/** A booked reservation has the total of its nodes. A series or condition has the amounts of one. */
function amounts({ resources: amountsByKind, gpu_models, template, nodes }) {
  const models = gpu_models.length > 0 && h("bdi.name", gpu_models.join(" or "));
  if (!Object.keys(amountsByKind).length) return h("span.chips", "whole nodes", models);
  const isPerNode = template?.all_nodes || template?.nodes > 1;
  const basis = isPerNode ? "per node" : nodes.length > 1 && "in total";
  return h("span.chips", resources(amountsByKind), models, basis && muted(basis));
}

function place({ owner }, showNode = nodeLink) {
  const { template } = owner;
  if (template) return h("span.nowrap", template.all_nodes ? "all nodes that match" : `any ${count(template.nodes, "node")}`);
  if (owner.nodes.length > 1) return h("span.nowrap", count(owner.nodes.length, "node"));
  const suppliers = [...new Set([owner.node_id, ...Object.values(owner.suppliers).sort()])].filter(Boolean);
  return suppliers.length ? suppliers.map((id) => h("div", showNode(id))) : muted("–");
}

/** What the dialog that cancels a reservation says it holds. */
const holdings = (row) => [["Resources", amounts(row.owner)], ["When", schedule(row)], ["Where", place(row, (id) => h("bdi", id))]];

function reservationTable(rows, above) {
  const state = (row) => {
    const risky = row.windows.find(hasRisk);
    const cause = risky?.risk_reason || risky?.end_reason || unbooked(row)[0]?.code;
    return stacked(badge(row.owner.state), cause && badge(`at risk: ${cause}`, "bad"));
  };
  const columns = [
    ["ID", ({ owner }) => stacked(String(owner.id), owner.name && h("bdi.name", owner.name)), "", ({ owner }) => owner.id],
    ["State", state],
    ["Workflow and quota", ({ owner }) => stacked(h("bdi.name", owner.workflow_id), !owner.maintenance && quotaLink(owner.agent_type))],
    ["Resources", ({ owner }) => amounts(owner)],
    ["When", schedule, "", ({ windows }) => windows[0]?.start_ms],
    ["Where", place],
    ["", (row) => reservationAction(row.owner, holdings(row)), "actions"],
  ];
  return pagedTable(rows, ({ owner }) => owner.id, columns, above);
}
