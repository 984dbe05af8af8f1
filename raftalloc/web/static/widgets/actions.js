// The buttons that change the cluster. The cluster enforces roles; a disabled button only says so sooner.

import { h } from "../dom.js";
import { ZONE, count, time, zoneName } from "../format.js";
import { route } from "../router.js";
import { query } from "../store.js";
import { confirmAction } from "./dialog.js";
import { field, select, textInput } from "./inputs.js";
import { resources } from "./layout.js";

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

export function nodeActions(node) {
  const { node_id } = node;
  const reason = obstacle("manage_nodes", { pool: node.attributes.pool ?? "" });
  const isStopped = node.state === "CORDONED" || node.state === "DRAINING";
  return [
    isStopped
      ? confirmButton("Uncordon", reason, {
          title: `Uncordon ${node_id}?`,
          body: h("p", "The node accepts new allocations again, and any drain or open maintenance window ends."),
          verb: "Uncordon",
          action: "uncordon",
          args: { node_id },
          done: () => `${node_id} accepts allocations again.`,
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
        h("p", `The node is cordoned, and its ${count(node.allocations_count, "allocation")} move to other nodes where they fit.`),
        field(
          "Deadline",
          textInput({ name: "deadline", placeholder: "such as 30m" }),
          "Allocations that remain at the deadline are ended. Without one, the drain waits for their holders.",
        ),
      ],
      verb: "Drain",
      danger: true,
      action: "drain",
      args: { node_id },
      done: (result) => `${node_id} is draining: ${result.moving_count} moving, ${result.staying_count} staying${result.deadline_ms ? ` until ${time(result.deadline_ms)}` : ""}.`,
    }),
    confirmButton("Maintenance", reason, {
      title: `Schedule maintenance of ${node_id}?`,
      body: [
        h("p", "Until the start, the node runs work that ends in time. The rest is migrated or preempted, and the node returns afterwards."),
        field(
          "Start",
          textInput({ name: "start", required: true, placeholder: "such as +2h or 2027-01-09 08:00" }),
          `In your time zone, ${ZONE} (${zoneName(Date.now())}). End the time with Z for UTC.`,
        ),
        field("Duration", textInput({ name: "duration", required: true, placeholder: "such as 4h" })),
      ],
      verb: "Schedule",
      action: "drain",
      args: { node_id, zone: ZONE },
      done: (result) => `Maintenance of ${node_id} from ${time(result.start_ms)} is booked as reservation ${result.reservation_id}.`,
    }),
  ];
}

/** Ends a live allocation, or cancels a pending request. */
export function allocationAction(allocation) {
  const { id, request_id, agent_id, agent_type, state } = allocation;
  if (state === "ENDED") return "";
  const holding = h("p", h("bdi", agent_id), " ", resources(allocation.resources));
  const asOperator = () => obstacle("terminate", { quota: agent_type });
  if (state !== "WAITING") {
    return confirmButton("End", asOperator(), {
      title: `End allocation ${id}?`,
      body: [holding, h("p", "Its resources are freed at once, and its holder loses them."), reasonField],
      verb: "End allocation",
      danger: true,
      action: "terminate",
      args: { allocation_id: id },
      done: () => `Allocation ${id} has ended.`,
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

export function reservationAction({ id, principal, agent_type, maintenance }) {
  const isOwn = query("identity").data?.principal === principal;
  const reason = isOwn ? obstacle("reserve") : obstacle("terminate", { quota: agent_type });
  return confirmButton("Cancel", reason, {
    title: `Cancel reservation ${id}?`,
    body: [h("p", maintenance ? "The node stays in service, or returns to it." : "All its windows are given up, and the allocations that named it end within the grace period."), !isOwn && reasonField],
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
