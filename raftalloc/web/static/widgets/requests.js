// Views of allocations and pending requests that several pages share.

import { whoCan } from "../access.js";
import { h } from "../dom.js";
import { MINUTE, count, duration, localTimes, number, prose, time, words } from "../format.js";
import { now, route } from "../router.js";
import { allocationAction } from "./actions.js";
import { filterChip } from "./inputs.js";
import { allocationLink, badge, elapsed, fullTime, link, moment, muted, nodeLink, quotaLink, resources, sentence, stacked } from "./layout.js";
import { holderTable, shortageLine } from "./shortages.js";
import { pagedTable, table } from "./table.js";

const SIZES_SHOWN = 4;
const UNKNOWN_STARTS = {
  NOTHING_ENDS: "no end in sight",
  WAIT_ENDS_FIRST: "after its deadline",
  TOO_FAR: "too far ahead",
  NOT_READY: "being estimated",
  PAUSED: "scheduling is paused",
};
// Blockers that add to the minimal sets, which do not repeat them.
const CONTEXT_CODES = ["AWAITING_NODE", "CARD_CORDONED", "CARD_WITHHELD", "MAINTENANCE", "NODE_LOST", "NODE_NOT_READY", "OVERTAKEN", "POOL_NOT_GROWING", "PREEMPTION", "RESERVED"];
// Blockers that say all about their set, whose other members only narrow down the nodes.
const HOLD_CODES = ["AWAITED", "NODE_THROTTLED", "PROMISED", "RESERVED"];
const NODE_CLAUSES = { NODE_STATE: "is ready", RESERVED: "is not reserved" };
const EITHER = new Intl.ListFormat("en", { type: "disjunction" });
const BOTH = new Intl.ListFormat("en");
const RIVALS = ["AHEAD", "OVERTAKING"];
const VERDICTS = {
  FITS_NOW: ["good", "This request can start now"],
  MUST_WAIT: ["warn", "This request has to wait"],
  NEVER_FITS: ["bad", "This request can never start"],
};

export const agentLink = (id) => link("allocations", { agent_id: id }, id);
/** A workflow's page shows only the present, so at a past time the link lists its work of that time. */
export const workflowLink = (id, text = id) => id && (route.at ? link("allocations", { workflow_id: id }, text) : link("workflow", { id }, text));
export const job = ({ labels = {} }) =>
  labels["run.user"] && h("span", h("bdi", labels["run.user"]), ": ", h("bdi", [labels["run.program"], labels["run.script"]].filter(Boolean).join(" ")));
export const rowKey = (allocation) => `${allocation.id} ${allocation.state === "WAITING"}`;

/** The filters by which a link selects one row of a report, each with its label. */
export const ROW_FILTERS = { team: "Team", agent_type: "Agent type", agent: "Agent" };
const FINER = { team: "agent_type", agent_type: "workflow", agent: "model" };

export const pickParams = (names) => Object.fromEntries(names.filter((name) => route.params[name]).map((name) => [name, route.params[name]]));
export const rowFilters = () => pickParams(Object.keys(ROW_FILTERS));
export const rowChips = () => Object.entries(ROW_FILTERS).map(([name, label]) => filterChip(name, label));

/** Links a row of a report to its parts. The period and filters stay, so the parts add up to the row. */
export function groupLink(by, name, defaultRange) {
  const text = h("strong.name", h("bdi", name || "(none)"));
  if (["", "(none)", "(others)"].includes(name)) return text;
  if (FINER[by]) {
    // The rollups cannot split an agent's use by workflow.
    const finer = route.params.agent ? "model" : FINER[by];
    return link(route.page, { ...route.params, after: "", q: "", [by]: name, by: finer }, name);
  }
  const selection = pickParams(["range", "month", "from", "to", "quota", "team", "agent_type", "provider"]);
  return by === "workflow" ? link("workflow", { id: name, range: defaultRange, ...selection }, name) : text;
}

/** Shows a state or end reason. A holder that releases on notice was still preempted. */
export const outcome = (state, preempted) =>
  h("span.chips", preempted && state !== "PREEMPTED" && badge("preempted"), badge(state === "DEADLINE" ? "timed out" : state));

export function endedTable(rows) {
  return table(rows, (row) => row.allocation_id, [
    ["ID", (row) => allocationLink(row.allocation_id)],
    ["Outcome", (row) => outcome(row.end_reason, row.preempted)],
    ["Agent", (row) => stacked(link("allocations", { agent_id: row.agent_id, state: "ended" }, row.agent_id), workflowLink(row.workflow_id))],
    ["Quota and node", (row) => stacked(quotaLink(row.agent_type), nodeLink(row.node_id))],
    ["Resources", sizes],
    ["Waited", (row) => elapsed(row.waited_ms), "number"],
    ["Ran", (row) => elapsed(row.ended_ms - row.granted_ms), "number"],
    ["Ended", (row) => moment(row.ended_ms), "number"],
  ]);
}

/** Shows each size that an allocation of the history had, and for how long. */
export function sizes(row) {
  const { periods = [] } = row;
  const isPartial = periods.some((each) => !each.known || each.start_ms !== row.granted_ms || each.end_ms !== row.ended_ms);
  if (!isPartial) return demand(row);
  const line = (period) => {
    const length = period.end_ms ? `for ${duration(period.end_ms - period.start_ms)}` : "now";
    const note = muted(period.known ? length : "latest size; any resizes are not recorded");
    return h("div", { title: `From ${time(period.start_ms)}` }, h("span.chips", resources((period.known ? period : row).resources), note));
  };
  const earlier = periods.slice(0, -SIZES_SHOWN);
  const folded = earlier.length > 0 && h("details", h("summary", count(earlier.length, "earlier size")), earlier.map(line));
  return h("div", folded, periods.slice(-SIZES_SHOWN).map(line));
}

export function demand(allocation) {
  const members = allocation.waiting_count > 1 && h("b.times", `${number(allocation.waiting_count)} ×`);
  return h("span.chips", members, resources(allocation.resources));
}

/** Returns an allocation's earliest known end, or 0, and the outage that causes it, if any. */
export function findEnd({ preempt_ms, migrate_ms, ends_ms, outage }) {
  const endMs = Math.min(...[preempt_ms, migrate_ms, ends_ms].filter(Boolean));
  if (outage && outage.at_ms <= endMs) return [outage.at_ms, outage];
  return [endMs < Infinity ? endMs : 0, null];
}

/** Says how long an allocation's GPUs have been idle. It is empty if it holds none. */
export function gpuIdle({ devices, state, gpu_idle_ms }) {
  if (!devices.length || state === "ENDED") return "";
  if (gpu_idle_ms == null) return muted("not measured");
  return gpu_idle_ms ? duration(Math.max(gpu_idle_ms, 1000)) : "no";
}

/** `isPaged` shows one page of the list at a time. */
export function allocationTable(allocations, { ofNode = false, isPaged = ofNode } = {}) {
  const end = (row) => {
    const [endMs, outage] = findEnd(row);
    return stacked(moment(endMs), outage && h("span", { title: `The ${outage.cause} of ${outage.node_id}` }, outage.cause));
  };
  return (isPaged ? pagedTable : table)(allocations, rowKey, [
    ["ID", (row) => allocationLink(row.id, row.state)],
    ["State", (row) => badge(row.state)],
    ["Agent", (row) => stacked(agentLink(row.agent_id), workflowLink(row.workflow_id) || job(row))],
    ["Quota", (row) => quotaLink(row.agent_type)],
    ["Resources", demand],
    !ofNode && ["Node", (row) => nodeLink(row.node_id) || muted("–")],
    allocations.some(gpuIdle) && ["GPUs idle", gpuIdle, "number", (row) => (gpuIdle(row) ? row.gpu_idle_ms : null)],
    ["Started", (row) => moment(row.granted_ms)],
    ["Ends", end],
    ["", allocationAction, "actions"],
  ]);
}

export const waited = (request) => elapsed(Math.max(now() - request.queued_ms, 1000));

export const RANGE_BASIS = "About 3 starts in 4 fall in the likely range, judging by recent work.";

const upcoming = (ms) => moment(Math.max(ms, now()));

export function estimatedStart(estimate) {
  if (!estimate) return muted("…");
  const { likely, start_ms } = estimate;
  if (likely?.median_ms) return stacked(h("strong", upcoming(likely.median_ms)), h("span.range", likelyRange(likely)));
  if (start_ms) return h("strong", upcoming(start_ms));
  const { unknown, message } = likely && likely.unknown !== "NO_HISTORY" ? likely : estimate;
  return h("span.muted", { title: localTimes(message) }, UNKNOWN_STARTS[unknown] ?? words(unknown));
}

function likelyRange({ earliest_ms, latest_ms }) {
  // Seconds would overstate the precision of a long wait.
  const ahead = (ms, round) => {
    const unit = ms - now() > 2 * MINUTE ? MINUTE : 1000;
    return duration(round((ms - now()) / unit) * unit);
  };
  if (latest_ms && latest_ms < now()) return "was likely by now";
  return `likely ${ahead(earliest_ms, Math.floor)} ${latest_ms ? `to ${ahead(latest_ms, Math.ceil)}` : "or more"}`;
}

function estimateView({ likely, start_ms, unknown, message, assumptions }) {
  const hasRange = likely?.median_ms > 0;
  if (!hasRange && !start_ms && [unknown, likely?.unknown].includes("NOT_READY")) return h("p", "Being estimated…");
  return [
    hasRange && [h("p", "Around ", fullTime(Math.max(likely.median_ms, now())), ", ", h("span.range", likelyRange(likely))), h("p.hint", RANGE_BASIS)],
    start_ms > 0 && [h("p", hasRange && "By declared durations: ", fullTime(Math.max(start_ms, now()))), h("p.hint", localTimes(`Assuming ${assumptions.join("; ")}.`))],
    start_ms > 0 && likely?.unknown === "NOT_READY" && h("p.hint", "The likely range is not ready yet."),
    !hasRange && !start_ms && h("p", localTimes(`Unknown: ${[...new Set([message, likely?.message])].filter(Boolean).join("; ")}`)),
  ];
}

/** Returns one sentence for each independent cause of a wait, from the minimal blocker sets and any other shortage. */
export function reasons({ sets, blockers, possible_deadlock, deadlock_unlikely }) {
  const isShortage = ({ code, kind }) => kind && ["NO_CAPACITY", "NO_DEVICE"].includes(code);
  const isState = ({ code }) => code === "NODE_STATE";
  const isAbsent = ({ message }) => message.startsWith("no node has");
  const shortKind = ({ code, kind, subject }) => (code === "NO_DEVICE" && subject ? `${subject.replaceAll("|", " or ")} GPUs` : kind);
  const shortagesByPlace = new Map();
  const sentences = [];
  for (const set of sets) {
    const kinds = set.blockers.filter((each) => isShortage(each) && !isAbsent(each)).map(shortKind);
    const place = qualifier(set.blockers.filter((each) => !isShortage(each)));
    const hold = set.blockers.find(({ code }) => HOLD_CODES.includes(code));
    if (kinds.length) shortagesByPlace.set(place, [...(shortagesByPlace.get(place) ?? []), kinds.join(" with ")]);
    else if (hold) sentences.push(describe(hold.code === "RESERVED" ? (blockers.find(({ code }) => code === "MAINTENANCE") ?? hold) : hold));
    else if (set.blockers.some(isState)) sentences.push(`no node${qualifier(set.blockers.filter((each) => !isState(each)))} is ready`);
    else sentences.push(set.blockers.map(describe).join(", and "));
  }
  for (const [place, kinds] of shortagesByPlace) sentences.push(`no node${place} has enough free ${EITHER.format(new Set(kinds))}`);
  const named = sets.flatMap((set) => set.blockers.filter(isShortage).map(({ kind }) => kind));
  const lacking = blockers.filter((each) => isShortage(each) && each.available < each.asked && !named.includes(each.kind)).map(({ kind }) => kind);
  if (sets.length && lacking.length) sentences.push(`the nodes that it may use have too little free ${BOTH.format(new Set(lacking))}`);
  if (possible_deadlock && !deadlock_unlikely) sentences.push(possible_deadlock);
  const context = blockers.filter(({ code }) => !sets.length || CONTEXT_CODES.includes(code));
  return [...new Set([...sentences, ...context.map(describe)])].map(prose);
}

/** Returns the main cause of a wait, without any advice. */
export function mainReason(explanation) {
  const { blockers, filtered, feasible_count, possible_deadlock, deadlock_unlikely } = explanation;
  if (possible_deadlock && !deadlock_unlikely) return prose(possible_deadlock.split(";")[0]);
  const [reason = "It fits, and waits for its turn"] = reasons(explanation);
  const kept = blockers.find(({ code }) => code === "CARD_WITHHELD")?.message;
  const first = kept && !reason.includes(prose(kept)) ? `${reason}; ${prose(kept)}` : reason;
  const unready = blockers.find(({ code, alternative }) => code === "NODE_NOT_READY" && !alternative);
  if (!unready) return first;
  const [subject, rule] = [unready.subject, localTimes(unready.rule)];
  const hasFullNode = Object.entries(filtered).some(([filter, nodes]) => nodes && /^(capacity|device|reserved)/.test(filter));
  if (feasible_count || hasFullNode || !filtered.state) return `${first}; ${subject} is ${rule}`;
  return filtered.state === 1 ? `Its only node, ${subject}, is ${rule}` : `None of its nodes is ready: ${subject} is ${rule}`;
}

function describe({ code, rule, subject, message }) {
  if (code === "NODE_NOT_READY" && message.includes("`")) return message + whoCan("READY");
  return rule && code.endsWith("_EXCEEDED") && message.startsWith(`${subject}:`) ? `quota ${message}` : message;
}

function qualifier(filters) {
  const clause = ({ code, subject }) => NODE_CLAUSES[code] ?? `passes its ${words(code)} rule${subject && ` (${subject})`}`;
  const phrases = filters.filter(({ nodes }) => nodes).map(({ nodes }) => ` ${nodes}`);
  const clauses = filters.filter(({ nodes }) => !nodes).map(clause);
  return phrases.join("") + (clauses.length ? ` that ${BOTH.format(clauses)}` : "");
}

/** The full answer of Explain, for a pending or hypothetical request. */
export function explanationView(explanation) {
  const { verdict, never, chosen_node_id, changes, estimate, imposed_end_ms, reservation_id } = explanation;
  const { starting_count, members_count } = explanation;
  const startsInPart = starting_count > 0 && starting_count < members_count;
  const [tone, headline] = startsInPart ? ["warn", `${number(starting_count)} of ${number(members_count)} members can start now`] : VERDICTS[verdict];
  const section = (title, content) => h("div.section", h("h3", title), content);
  const list = (texts) => h("ul", texts.map((text) => h("li", sentence(text))));
  const steps = changes.filter(({ what }) => !RIVALS.includes(what)).map(({ what, message }) => message + whoCan(what));
  const rivals = changes.filter(({ what }) => RIVALS.includes(what)).map(({ message }) => message);
  const causes = verdict === "MUST_WAIT" ? reasons(explanation) : [];
  const nodes = nodeFilters(explanation);
  return h(
    "div.explanation",
    h(
      "div.verdict",
      { class: tone },
      h("strong", headline),
      chosen_node_id && h("span", `${members_count > 0 ? "The first member" : "It"} would be placed on `, nodeLink(chosen_node_id), "."),
      reservation_id > 0 && h("span", `It would draw from reservation ${reservation_id}.`),
      imposed_end_ms > 0 && h("span", "A reservation would end it at ", fullTime(imposed_end_ms), "."),
      never && h("span", prose(never.message)),
    ),
    causes.length > 0 && section(startsInPart ? "Why the others wait" : "Why it waits", list(causes)),
    steps.length > 0 && section("Smallest change that would admit it", h("div.remedy", list(steps))),
    rivals.length > 0 && h("p.hint.caveat", localTimes(`Caveat: ${rivals.join("; ")}.`)),
    estimate && section("Estimated start", estimateView(estimate)),
    explanation.shortages.map((each) => h("div", shortageLine(each), holderTable(each))),
    nodes && section("Nodes", nodes),
  );
}

/** Says how many nodes can hold a request. Returns null if none was examined, as for a request that needs no node. */
export function nodeFilters({ filtered, feasible_count, nodes_count }) {
  if (!feasible_count && !Object.keys(filtered).length) return null;
  const excluded = Object.entries(filtered).filter(([, nodes]) => nodes);
  const causes = excluded.map(([filter, nodes]) => `${number(nodes)} by ${filter}`).join(", ");
  return h("p", `${number(feasible_count)} of ${count(nodes_count, "node")} can hold it.`, causes && ` Ruled out: ${causes}.`);
}
