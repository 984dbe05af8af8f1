// The buttons that change the cluster. The cluster enforces roles; a disabled button only says so sooner.

import { h } from "../dom.js";
import { ZONE, count, duration, number, relative, time } from "../format.js";
import { route } from "../router.js";
import { query } from "../store.js";
import { confirmAction } from "./dialog.js";
import { field, select, textInput } from "./inputs.js";
import { facts, resources } from "./layout.js";

/** Returns the reason that the user cannot act, or an empty string. */
export function obstacle(permission, scope = {}) {
  if (route.at) return "Return to the live view to make changes";
  const { data, error } = query("can_i", { permission, ...scope });
  if (!data) return error ? error.message : "Checking your permissions";
  return data.allowed ? "" : `Not allowed: ${data.reason}`;
}

export function actionButton(label, reason, onclick) {
  return h("button", { key: label, disabled: Boolean(reason), title: reason || null, onclick }, label);
}

const confirmButton = (label, reason, options) => actionButton(label, reason, () => confirmAction(options));

const reasonField = field("Reason", textInput({ name: "reason", required: true, maxlength: 256 }), "Recorded in the audit log.");
const GRACES = [["0", "None"], ["30000", "30 seconds"], ["300000", "5 minutes"], ["1800000", "30 minutes"]];
const graceField = field("Grace period", h("select", { name: "grace_ms" }, GRACES.map(([value, text]) => h("option", { key: value, value }, text))), "Time for its holder to save its work.");

const instant = (ms) => `${time(ms)} (${relative(ms)})`;
const atOnce = (subject) => h("strong", `${subject} at once, at ${time(Date.now())}.`);
const named = (text) => text && h("bdi", text);

/** Says whose work a dialog would end. */
const ownerFacts = ({ principal, agent_type, agent_id, workflow_id }) => [
  ["Owner", named(principal)],
  ["Quota", named(agent_type)],
  ["Agent", named(agent_id)],
  ["Workflow", named(workflow_id)],
];

// A previewed time has a fixed `at_ms`, or a `delay_ms` that counts from the confirmation.
const drainPreview = (...fields) => ({ action: "preview_drain", fields, expiry: ({ plan }) => (plan.deadline ?? plan.start)?.at_ms ?? Infinity });
const END_PREVIEW = { action: "preview_terminate", fields: ["grace_ms"], expiry: () => Infinity };
const UNSIMULATED = "The cluster cannot tell now when the work would end. The result will say.";

/** Names the deadline and the maintenance windows that a drain replaces. */
function replaced({ deadline, replaced_deadline_ms, replaced_windows }) {
  const windows = replaced_windows.map((each) => ` This replaces the maintenance from ${time(each.start_ms)} to ${time(each.end_ms)}.`);
  const earlier = replaced_deadline_ms ? ` This ${deadline ? "replaces" : "removes"} the deadline ${time(replaced_deadline_ms)}.` : "";
  return earlier + windows.join("");
}

function drainEnding(ending) {
  if (!ending) return UNSIMULATED;
  if (ending.at_ms) return `Allocations that remain end at ${instant(ending.at_ms)}.`;
  if (ending.delay_ms) return `Allocations that remain end ${duration(ending.delay_ms)} after you confirm, at about ${time(Date.now() + ending.delay_ms)}.`;
  return ending.delay_ms === 0 ? "Its allocations end as soon as you confirm, without time to move." : "There is no deadline, so no allocation is ended.";
}

function drainEffect({ plan, ending }) {
  const isOverruled = ending?.at_ms && ending.at_ms !== plan.deadline?.at_ms;
  return [h("strong", drainEnding(ending)), isOverruled ? `Maintenance is booked for this node${plan.deadline ? " before the deadline" : ""}.` : "", replaced(plan)];
}

function endEffect({ ending }) {
  if (!ending) return h("strong", UNSIMULATED);
  if (ending.at_ms) return [h("strong", `Its holder gets a notice, and it ends by ${instant(ending.at_ms)}.`), "It is already due to end then, and a grace period does not postpone that."];
  return ending.delay_ms ? h("strong", `Its holder gets a notice, and it ends by ${instant(Date.now() + ending.delay_ms)}.`) : atOnce("It ends");
}

function drainResult(node_id, result) {
  const { moving_count, staying_count, ended_count, ends_ms } = result;
  const counts = `${number(moving_count)} moving, ${number(staying_count)} staying, ${number(ended_count)} ended`;
  const ending = ends_ms && moving_count + staying_count ? ` Allocations that remain end at ${time(ends_ms)}.` : "";
  return `${node_id} is draining: ${counts}.${ending}${replaced(result)}`;
}

function maintenanceEffect({ plan: drain, ending }) {
  const startMs = drain.start?.at_ms ?? Date.now();
  const span = drain.start ? `lasts from ${time(startMs)} to ${time(startMs + drain.duration_ms)}` : `starts when you confirm, and lasts ${duration(drain.duration_ms)}`;
  return [h("strong", drainEnding(ending)), `The window ${span}.`, replaced(drain)];
}

const gracePeriod = () => query("queue_settings").data?.settings.grace_ms ?? 0;

const KUBERNETES_ATTRIBUTE = "raftalloc.io/cluster";
const withNotes = (text, { notes }) => [text, ...notes.map((note) => `${note[0].toUpperCase()}${note.slice(1)}.`)].join(" ");

/** The buttons of one GPU. A withheld card has both, because it would otherwise return by itself. */
export function cardActions(node, gpu, { cordoned, withheld, process }) {
  const { node_id } = node;
  const name = `GPU ${gpu} of ${node_id}`;
  const reason = KUBERNETES_ATTRIBUTE in node.attributes ? "The kubelet chooses the GPUs of this node" : obstacle("manage_nodes", { pool: node.attributes.pool ?? "" });
  return h(
    "div.card-actions",
    !cordoned &&
      confirmButton("Cordon GPU", reason, {
        title: `Cordon ${name}?`,
        body: h("p", "The card accepts no new allocations, and its current ones keep running. Reservations leave it, or are at risk."),
        verb: "Cordon",
        action: "cordon",
        args: { node_id, gpu },
        done: () => `${name} is out of service.`,
      }),
    (cordoned || withheld > 0) &&
      confirmButton("Return GPU", reason, {
        title: `Return ${name} to service?`,
        body: [
          h("p", "The card accepts new allocations again."),
          withheld > 0 && h("p", h("strong", "It is still in use by ", h("bdi", process || "its former holder"), ","), " so new work may run out of memory."),
        ],
        verb: "Return",
        danger: withheld > 0,
        action: "uncordon",
        args: { node_id, gpu },
        done: (result) => withNotes(`${name} is in service.`, result),
      }),
  );
}

export function nodeActions(node) {
  const { node_id } = node;
  const reason = obstacle("manage_nodes", { pool: node.attributes.pool ?? "" });
  const isStopped = node.state === "CORDONED" || node.state === "DRAINING";
  return [
    isStopped
      ? confirmButton("Uncordon", reason, {
          title: `Uncordon ${node_id}?`,
          body: h("p", "The node accepts new allocations again, and any drain or open maintenance window ends. A GPU that is out of service stays so."),
          verb: "Uncordon",
          action: "uncordon",
          args: { node_id },
          done: (result) => withNotes(`${node_id} accepts allocations again.`, result),
        })
      : confirmButton("Cordon", reason, {
          title: `Cordon ${node_id}?`,
          body: h("p", "The node accepts no new allocations. Its current allocations keep running."),
          verb: "Cordon",
          action: "cordon",
          args: { node_id },
          done: () => `${node_id} is cordoned.`,
        }),
    confirmButton("Drain", reason, {
      title: `Drain ${node_id}?`,
      body: [
        h("p", `The node is cordoned, and its work moves to other nodes where it fits. It has ${count(node.allocations_count, "allocation")}.`),
        field(
          "Deadline",
          textInput({ name: "deadline", placeholder: "such as 30m or 2027-01-09 18:00" }),
          `Without one, the drain waits for the holders. A date is in your time zone, ${ZONE}. End the time with Z for UTC.`,
        ),
      ],
      verb: "Drain",
      danger: true,
      action: "drain",
      args: { node_id, zone: ZONE },
      preview: drainPreview("deadline"),
      effect: drainEffect,
      done: (result) => drainResult(node_id, result),
    }),
    confirmButton("Maintenance", reason, {
      title: `Schedule maintenance of ${node_id}?`,
      body: [
        h("p", "Until the start, the node runs work that ends in time. The rest is migrated or preempted, and the node returns afterwards."),
        field("Start", h("input", { type: "datetime-local", name: "start" }), `In your time zone, ${ZONE}. Leave it empty to start now.`),
        field("Duration", textInput({ name: "duration", required: true, placeholder: "such as 4h" })),
      ],
      verb: "Schedule",
      action: "drain",
      args: { node_id, zone: ZONE },
      preview: drainPreview("start", "duration"),
      effect: maintenanceEffect,
      done: (result) => `Maintenance of ${node_id} from ${result.start_ms ? time(result.start_ms) : "now"} is booked as reservation ${result.reservation_id}.${replaced(result)}`,
    }),
  ];
}

/** Ends a live allocation, or cancels a pending request. */
export function allocationAction(allocation) {
  const { id, request_id, agent_id, agent_type, state } = allocation;
  if (state === "ENDED") return "";
  const members = allocation.waiting_count > 1 && ` for each of ${count(allocation.waiting_count, "member")}`;
  const holding = facts([...ownerFacts(allocation), ["Resources", [resources(allocation.resources), members]], ["Node", named(allocation.node_id)]]);
  const asOperator = () => obstacle("terminate", { quota: agent_type });
  if (state !== "WAITING") {
    return confirmButton("End", asOperator(), {
      title: `End allocation ${id}?`,
      body: [holding, h("p", "Its resources are freed, and its holder loses them."), reasonField, graceField],
      preview: END_PREVIEW,
      effect: endEffect,
      verb: "End allocation",
      danger: true,
      action: "terminate",
      args: { allocation_id: id },
      done: ({ ends_ms }) => `Allocation ${id} ${ends_ms ? `ends by ${time(ends_ms)}` : "has ended"}.`,
    });
  }
  const isOwn = query("identity").data?.principal === allocation.principal;
  return confirmButton("Cancel", isOwn ? obstacle("allocate") : asOperator(), {
    title: `Cancel request ${request_id}?`,
    body: [holding, h("p", "The request leaves the queue. Members that have started keep running."), !isOwn && reasonField],
    verb: "Cancel request",
    danger: true,
    action: isOwn ? "cancel" : "terminate",
    args: isOwn ? { request_id, agent_id } : { allocation_id: request_id, pending_only: true },
    done: () => `Request ${request_id} is cancelled.`,
  });
}

const CALLS_GO_ON = "Its API calls go on, and are billed. To stop them, stop its agents, revoke their tokens, or give its quota a workflow budget.";

/** Ends a workflow's allocations and waiting requests. `rows` are those that the page lists. */
export function workflowAction(workflow_id, rows) {
  const quotas = [...new Set(rows.map((row) => row.agent_type))].sort();
  const reason = quotas.map((quota) => obstacle("terminate", { quota })).find(Boolean);
  const remaining = (result) => (result.remaining_count ? ` Its agents have submitted ${result.remaining_count} more.` : "");
  return confirmButton("End all", reason, {
    title: `End all work of ${workflow_id}?`,
    body: [h("p", "Its allocations end and its waiting requests are cancelled, under ", h("bdi", quotas.join(", ")), ". Its reservations stay, and its agents can submit again."), reasonField],
    effect: () => [atOnce("Its work ends"), CALLS_GO_ON],
    verb: "End all work",
    danger: true,
    action: "end_workflow",
    args: { workflow_id },
    done: (result) => `${count(result.ended_count, "allocation")} ended and ${count(result.cancelled_count, "request")} cancelled.${remaining(result)}`,
  });
}

/** Changes the priority of a pending request. */
export function priorityAction({ request_id, agent_type, principal, priority, state }) {
  if (state !== "WAITING") return "";
  const isOwn = query("identity").data?.principal === principal;
  const choices = ["LOW", "MEDIUM", "HIGH", "CRITICAL"].map((name) => [`PRIORITY_${name}`, name.toLowerCase()]);
  return confirmButton("Priority", isOwn ? obstacle("allocate") : obstacle("terminate", { quota: agent_type }), {
    title: `Change the priority of request ${request_id}?`,
    body: field("Priority", select({ name: "priority", value: `PRIORITY_${priority}` }, choices), "The request keeps its ID and its age."),
    verb: "Change priority",
    action: "prioritize",
    args: { request_id },
    done: () => `The priority of request ${request_id} is changed.`,
  });
}

/** Cancels a reservation. `holdings` are the facts about what it holds. */
export function reservationAction(reservation, holdings) {
  const { id, name, principal, agent_type, maintenance, state, start_ms, end_ms } = reservation;
  const owner = ownerFacts(maintenance ? { principal } : reservation);
  const graceMs = gracePeriod();
  const drawsEnd = () => Math.min(Date.now() + graceMs, end_ms || Infinity);
  // A booked window can open while the dialog is shown.
  const mayHaveDraws = () => !maintenance && (["OPEN", "RECURRING"].includes(state) || (state === "BOOKED" && start_ms <= Date.now()));
  const isOwn = query("identity").data?.principal === principal;
  const reason = isOwn ? obstacle("reserve") : obstacle("terminate", { quota: agent_type });
  return confirmButton("Cancel", reason, {
    title: `Cancel reservation ${id}?`,
    body: [facts([["Name", named(name)], ...owner, ...holdings]), h("p", maintenance ? "The node stays in service, or returns to it." : "All its windows are given up."), !isOwn && reasonField],
    effect: () => mayHaveDraws() && [h("strong", `Allocations that named it end by ${instant(drawsEnd())}.`), "Your own without a lease end at once."],
    verb: "Cancel reservation",
    danger: true,
    action: isOwn ? "cancel_reservation" : "terminate",
    args: isOwn ? { id } : { allocation_id: id },
    done: () => `Reservation ${id} is cancelled.`,
  });
}

export function resumeAction(name) {
  return confirmButton("Resume", obstacle("manage_quotas", { quota: "root" }), {
    title: `Resume ${name}?`,
    body: h("p", "This clears its billing block and pause, closes its breaker and restores its full rate."),
    verb: "Resume",
    action: "resume_provider",
    args: { name },
    done: () => `${name} is resumed.`,
  });
}
