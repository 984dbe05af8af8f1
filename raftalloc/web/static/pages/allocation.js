import { h } from "../dom.js";
import { DAY, amount, duration, localTimes, number, words } from "../format.js";
import { route } from "../router.js";
import { query, queryAt } from "../store.js";
import { allocationAction, priorityAction } from "../widgets/actions.js";
import { allocationLink, allocationUrl, badge, empty, facts, fullTime, link, loaded, muted, nodeLink, panel, quotaLink } from "../widgets/layout.js";
import { agentLink, demand, explanationView, findEnd, job, nodeFilters, outcome, workflowLink, gpuIdle } from "../widgets/requests.js";

// A wait without a limit is stored as ten years.
const ENDLESS_WAIT = 9 * 366 * DAY;
// By the numbers of `Constraint.Operator`.
const OPERATORS = ["", "in", "not in", "exists", ">", "<", ">=", "<=", "does not exist"];

export default {
  title: "Allocation",
  parent: "allocations",
  hasHistory: true,
  view({ id = "", waiting }) {
    const [requestResult, request] = findRequest(id);
    // A link to a waiting request must not show its running member, not even while loading.
    const showsRequest = waiting && (request || !requestResult.data);
    const [result, allocation] = showsRequest ? [requestResult, request] : findAllocation(id);
    if (!allocation) {
      return { title: `Allocation ${id}`, content: panel("", loaded(result, () => empty("It was neither live nor waiting at this time."))) };
    }
    const isWaiting = allocation.state === "WAITING";
    const [explanation, preemption] = queryExplanations(allocation);
    const explain = (answer) => (!answer ? empty("The record of its grant is no longer kept.") : answer.decision ? decisionView(answer) : explanationView(answer));
    return {
      title: `${allocation.granted_ms ? "Allocation" : "Request"} ${id}`,
      badges: badge(allocation.state),
      controls: [request && !isWaiting && h("a.button", { href: allocationUrl(request) }, "Waiting members"), priorityAction(allocation), allocationAction(allocation)],
      content: h("div.grid", panel("Details", details(allocation)), panel(isWaiting ? "Explanation" : "Decision", loaded(explanation, explain)), preemption && panel("Preemption", decisionView(preemption))),
    };
  },
};

/** Returns a query's result and the allocation in it. Only a listing can read the past. */
export function findAllocation(id) {
  if (!route.at) {
    const result = query("allocation", { id });
    return [result, result.data?.allocation];
  }
  const result = queryAt("allocations", { page_after: Math.max(id - 1, 0) || 0, page_size: 1 });
  return [result, result.data?.allocations.find((each) => each.id === Number(id))];
}

/** Like `findAllocation`, for a waiting request. One that has partly started shares its ID with its first member. */
export function findRequest(id) {
  const result = queryAt("allocations", { request_id: id, state: "STATE_WAITING" });
  return [result, result.data?.allocations.find((each) => each.id === Number(id))];
}

/** Queries the event that queued a request or granted an allocation. */
function queryEvent({ id, index, granted_ms }) {
  const filter = { subject: id, types: [granted_ms ? "Granted" : "Queued"] };
  return query("events", { from_index: index, page_size: 1, filter });
}

/** Returns the query that explains a wait or a grant, and the explanation of any preemption up to the selected time. */
function queryExplanations(allocation) {
  if (allocation.state === "WAITING") return [queryAt("explain", { request_id: allocation.id })];
  // An ID selects the latest decision, or the request of the members that still wait.
  const byId = query("explain", { request_id: allocation.id });
  const decision = byId.data?.decision;
  if (!byId.data || (decision && decision.event !== "Preempting")) return [byId];
  const preemption = decision && !(route.at && decision.at_ms > route.at) && byId.data;
  const events = queryEvent(allocation);
  const grant = events.data?.events[0];
  if (grant) return [query("explain", { event_index: grant.index, event_sequence: grant.sequence }), preemption];
  return [events.data ? { data: null } : events, preemption];
}

/** Returns the terms of the request, from its event. */
function requestFacts(allocation) {
  const event = queryEvent(allocation).data?.events[0];
  if (!event) return [];
  const detail = JSON.parse(event.detail_json);
  const { gpu_models = [], constraints = [], terms = {} } = detail.wish ?? detail;
  const lengthMs = detail.duration_ms ?? (detail.ends_ms && detail.ends_ms - event.at_ms);
  const constraint = (each) => {
    const [key, operator, values = []] = Array.isArray(each) ? each : [each.key, each.operator, each.values];
    return h("div", h("bdi", `${key} ${OPERATORS[operator]} ${values.join(", ")}`));
  };
  return [
    ["Duration", lengthMs ? duration(lengthMs) : "until released"],
    ["Pool", terms.pool && link("fleet", { pool: terms.pool }, terms.pool)],
    ["GPU models", gpu_models.join(", ")],
    ["GPU memory", terms.gpu_memory_mib && `${amount("memory", terms.gpu_memory_mib)} GB`],
    ["Constraints", constraints.length > 0 && constraints.map(constraint)],
  ];
}

function end(allocation) {
  const [endMs, outage] = findEnd(allocation);
  const reason = outage ? [`, for the ${outage.cause} of `, nodeLink(outage.node_id)] : allocation.end_imposed && ", if a reservation needs its resources";
  return endMs > 0 && [fullTime(endMs), reason];
}

function details(allocation) {
  const { node_id, devices, reservation_id, end_reason } = allocation;
  const providers = [...new Set(Object.values(allocation.suppliers))].filter((supplier) => supplier !== node_id);
  return facts([
    ["Agent", agentLink(allocation.agent_id)],
    ["Quota", quotaLink(allocation.agent_type)],
    ["Workflow", workflowLink(allocation.workflow_id)],
    ["Principal", allocation.principal],
    ["Job", job(allocation)],
    ["Priority", allocation.priority && [badge(allocation.priority), allocation.non_preemptible && " not preemptible"]],
    ["Resources", Object.keys(allocation.resources).length > 0 && demand(allocation)],
    ...requestFacts(allocation),
    ["Node", nodeLink(node_id)],
    ["GPU device numbers", devices.join(", ")],
    ["GPUs idle", gpuIdle(allocation)],
    ["Providers", providers.length > 0 && h("span.chips", providers.map(nodeLink))],
    ["Reservation", reservation_id && link("reservations", { q: reservation_id }, String(reservation_id))],
    ["Queue position", allocation.position],
    ["Queued", fullTime(allocation.queued_ms)],
    ["Gives up", allocation.deadline_ms - allocation.queued_ms > ENDLESS_WAIT ? "never" : fullTime(allocation.deadline_ms)],
    ["Granted", fullTime(allocation.granted_ms)],
    ["Lease expires", !end_reason && fullTime(allocation.expires_ms)],
    ["Ends", !end_reason && end(allocation)],
    ["Preempted", fullTime(allocation.preempt_ms)],
    ["Preempted for", allocationLink(allocation.preemptor_id)],
    ["Replacement", allocationLink(allocation.replacement_id)],
    ["Ended", fullTime(allocation.ended_ms)],
    ["End reason", words(end_reason)],
    ["Ended by", allocation.terminated_by],
    ["Reason given", allocation.termination_reason],
    ["Fencing token", allocation.fencing_token],
  ]);
}

function decisionView(explanation) {
  const { decision } = explanation;
  const { wait } = decision;
  const waited_ms = wait ? wait.ended_ms - wait.queued_ms : decision.waited_ms;
  const candidate = (each) => each?.node_id && [nodeLink(each.node_id), muted(` policy cost ${number(each.cost)}`)];
  return facts([
    [decision.event, fullTime(decision.at_ms)],
    ["Waited", decision.event !== "Preempting" && (waited_ms ? duration(waited_ms) : "no")],
    ["Never ran", wait && wait.outcome !== "GRANTED" && outcome(wait.outcome)],
    ["Members that never ran", !route.at && wait?.withdrawn_count > 0 && [`${wait.withdrawn_count} `, outcome(wait.withdrawn_reason)]],
    ["First waited for", wait?.cause],
    ["When it was queued", wait?.shortages.length > 0 && wait.shortages.map(({ message }) => h("div", localTimes(message)))],
    ["Policy", words(decision.policy)],
    ["Chosen node", candidate(decision.chosen) || nodeLink(decision.node_id)],
    ["Runner-up", candidate(decision.runner_up)],
    ["Nodes at the time", nodeFilters(explanation)],
    ["Log index", decision.index],
  ]);
}
