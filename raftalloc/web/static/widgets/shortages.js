// One line for each shortage, which the cluster words.

import { h } from "../dom.js";
import { amount, count, localTimes, unit } from "../format.js";
import { url } from "../router.js";
import { queryAt } from "../store.js";
import { link, moment, muted } from "./layout.js";
import { table } from "./table.js";

export const queryShortages = (filters) => queryAt("shortages", { with_shortages: true, ...filters }).data ?? { shortages: [] };

export function shortageLine({ id, subject, message, waiting_count }) {
  const details = waiting_count > 0 && h("a", { href: url("queue", { shortage: id }) }, "Holders and waiters");
  return h("p.note.shortage", h("span", h("strong", h("bdi", subject)), localTimes(message.slice(subject.length))), details);
}

export function shortageNotices() {
  const { shortages, other_waiting_count } = queryShortages();
  const others = shortages.length > 0 && other_waiting_count > 0 && muted(`${count(other_waiting_count, "more request")} waiting.`);
  return [...shortages.map(shortageLine), others];
}

export function holderTable({ kind, holders }) {
  if (!holders?.agents.length) return null;
  return table(holders.agents, (row) => row.agent_id, [
    ["Largest holders", ({ agent_id }) => link("allocations", { agent_id, state: "live" }, agent_id)],
    ["Holds", (row) => (kind ? `${amount(kind, row.amount)} ${unit(kind, row.amount)}` : count(row.amount, "allocation")), "number", (row) => row.amount],
    ["Since", (row) => h("a", { href: url("allocation", { id: row.allocation_id }) }, moment(row.granted_ms)), "number"],
  ]);
}

export function allHoldersLink({ quota, suppliers }) {
  const filter = quota ? { quota } : suppliers.length === 1 && { node_id: suppliers[0] };
  return filter && h("a", { href: url("allocations", { ...filter, state: "live" }) }, "All its allocations");
}
