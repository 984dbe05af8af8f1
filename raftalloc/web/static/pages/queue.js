import { isScoped } from "../access.js";
import { h } from "../dom.js";
import { count, localTimes, words } from "../format.js";
import { url } from "../router.js";
import { queryAt } from "../store.js";
import { allocationAction, priorityAction } from "../widgets/actions.js";
import { filterBox } from "../widgets/inputs.js";
import { allocationLink, allocationUrl, badge, empty, loaded, muted, noticeList, panel, quotaLink, stacked } from "../widgets/layout.js";
import { RANGE_BASIS, agentLink, demand, estimatedStart, mainReason, waited } from "../widgets/requests.js";
import { allHoldersLink, holderTable, queryShortages, shortageLine } from "../widgets/shortages.js";
import { pager, serverPage, table } from "../widgets/table.js";
import { waiterNotices } from "./limits.js";

const OVERDUE = 5;

export default {
  title: "Queue",
  shortcut: "q",
  hasHistory: true,
  view({ q, after, shortage }) {
    const args = { ...(q && { search: q.trim() }), ...(shortage && { shortage_id: shortage }), ...(after && { page_after: after }) };
    // On a large cluster, causes and estimates take longer than the list, so each has its own query.
    const queue = queryAt("queue", { ...args, without_estimates: true });
    const [explanations, estimates] = ["queue_reasons", "queue_estimates"].map((name) => (queue.data?.rows.length ? queryAt(name, args) : {}));
    const assumptions = estimates.data?.assumptions ?? [];
    const hasRange = estimates.data?.rows.map((row) => row.request.estimate.likely?.median_ms > 0) ?? [];
    const list = ({ rows, next_page_after }) => [
      rows.length ? queueTable(serverPage(rows, next_page_after), explanations, estimates) : q || shortage ? empty("No waiting request matches.") : emptyQueue("raftalloc submit cpu=4 --wait 1h"),
      pager(next_page_after),
      hasRange.includes(true) && h("p.footnote", RANGE_BASIS),
      assumptions.length > 0 && hasRange.includes(false) && h("p.footnote", `Estimates without a range assume that ${localTimes(assumptions.join("; "))}.`),
    ];
    return {
      summary: summarize(queryAt("queue_settings").data),
      controls: [shortage && h("a.button", { href: url("queue") }, "Whole queue"), filterBox("q", "Filter by name or kind"), h("a.button", { href: url("try") }, "Try a request")],
      content: [shortage ? shortageView(shortage) : notices(), panel(shortage ? "Waiting for it" : "", loaded(queue, list))],
    };
  },
};

export const emptyQueue = (command) => empty(`${isScoped() ? "None of your requests" : "No request"} is waiting for resources.`, command);

/** Folds several notices into one line, so that the rows come first. */
function notices() {
  const lines = [...queryShortages().shortages.map(shortageLine), ...waiterNotices(queryAt("limits").data?.limits ?? [])].filter(Boolean);
  if (lines.length < 2) return noticeList(lines);
  return h("details.folded", h("summary.note", `${count(lines.length, "shortage")}, with holders and waiters`), noticeList(lines));
}

function shortageView(id) {
  const found = queryShortages().shortages.find((each) => each.id === id);
  const holders = found && holderTable(found);
  return found && [shortageLine({ ...found, waiting_count: 0 }), holders && panel("Holding it", holders, allHoldersLink(found))];
}

function summarize(queue) {
  if (!queue) return "";
  const { order, backfill, preemption } = queue.settings;
  return `${count(queue.waiting_count, "request")} waiting in the whole cluster. Order: ${words(order)}. Backfill: ${words(backfill)}. Preemption: ${words(preemption)}.`;
}

function queueTable(rows, explanations, estimates) {
  const why = ({ request, claim }) => {
    const explanation = explanations.data?.[request.request_id];
    if (claim) return "Preempted work is ending to make room for it";
    if (!explanation) return muted(explanations.error?.message ?? "…");
    return h("a.cause", { href: allocationUrl(request), title: "Every cause, and what would admit it" }, mainReason(explanation));
  };
  return table(rows, ({ request }) => request.id, [
    ["#", ({ request }) => muted(request.position), "number"],
    ["Request", ({ request, standing }) => stacked(allocationLink(request.id, request.state), standing === OVERDUE ? badge("overdue", "bad") : badge(request.priority))],
    ["Agent, quota and resources", ({ request }) => [h("div", agentLink(request.agent_id)), h("span.chips", h("small", quotaLink(request.agent_type)), demand(request))], "demand"],
    ["Why it waits", why, "wide causes"],
    ["Waited", ({ request }) => waited(request), "number"],
    ["Estimated start", ({ request }) => estimatedStart(estimates.data?.rows.find((row) => row.request.id === request.id)?.request.estimate), "number"],
    ["", ({ request }) => [priorityAction(request), allocationAction(request)], "actions"],
  ]);
}
