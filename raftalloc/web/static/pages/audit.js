import { h } from "../dom.js";
import { time, words } from "../format.js";
import { query } from "../store.js";
import { actionButton } from "../widgets/actions.js";
import { showDialog } from "../widgets/dialog.js";
import { download } from "../widgets/download.js";
import { filterBox, filterSelect, rangePicker } from "../widgets/inputs.js";
import { badge, empty, facts, loaded, muted, notes, panel, stacked, timestamp } from "../widgets/layout.js";
import { pager, serverPage, table } from "../widgets/table.js";

const CHANGES = ["access", "budget", "cluster", "denial", "disclosure", "node", "pool", "price", "queue", "quota", "rate_limit", "reservation"];
const KINDS = [...CHANGES, "allocation", "rejection"].sort();
// The cluster makes these changes by itself, and a failing provider causes many.
const AUTOMATIC = ["BreakerChanged", "ProviderBlocked", "ProviderPaused", "RateAdapted", "ReservationOpened"];
// A month of workflows causes many of these. An export has room for them.
const UNLISTED = [...AUTOMATIC, "BudgetReached"];
const FORMATS = [["csv", "Export CSV"], ["jsonl", "Export signed log"]];

export default {
  title: "Audit log",
  shortcut: "d",
  view({ principal = "", name = "", kind = "", after = "" }) {
    const [last_ms, picker] = rangePicker(["1h", "24h", "7d", "30d", "90d"], "7d");
    const filter = { last_ms, principal_contains: principal.trim(), name_contains: name.trim(), kinds: kind === "all" ? [] : kind ? [kind] : CHANGES };
    const result = query("audit", { ...filter, cursor: after, ...(!kind && { excluded_events: UNLISTED }) });
    const exported = { ...result.args, cursor: undefined, ...(!kind && { excluded_events: AUTOMATIC }) };
    const reason = result.data ? "" : (result.error?.message ?? "Loading");
    const list = ({ records, cursor, has_more, warnings }) => [
      records.length ? recordTable(serverPage(records, has_more)) : empty(has_more ? "No record matches so far. The next page searches further back." : "No record matches."),
      pager(has_more ? cursor : ""),
      notes(warnings),
    ];
    return {
      summary: `Changes with their principals and previous values, newest first.${kind ? "" : " For allocations, budget warnings and other automatic records, choose Everything."}`,
      controls: FORMATS.map(([format, label]) => actionButton(label, reason, () => download(`raftalloc-audit.${format}`, { ...exported, format }))),
      content: [
        // Each change of a filter would be denied and recorded again.
        result.error?.code !== "Forbidden" && h(
          "div.controls",
          filterBox("principal", "Principal"),
          filterBox("name", "Object name or ID"),
          filterSelect("kind", "Kind", [["", "Administrative changes"], ["all", "Everything"], ...KINDS.map((each) => [each, words(each)])]),
          picker,
        ),
        panel("", loaded(result, list)),
      ],
    };
  },
};

function recordTable(records) {
  return table(records, ({ index, sequence }) => `${index}/${sequence}`, [
    ["Time", (record) => timestamp(record.at_ms)],
    ["Principal", (record) => h("bdi.name", record.principal)],
    ["Action", (record) => record.action || record.event],
    ["Object", (record) => stacked(h("bdi.name", record.name), words(record.kind))],
    ["Change", (record) => h("bdi.clamp", record.summary), "wide"],
    ["Outcome", (record) => badge(record.outcome)],
    ["", (record) => h("button", { onclick: () => showRecord(record) }, "Details"), "actions"],
  ]);
}

function showRecord(record) {
  const value = (title, json) => h("div", h("h3", title), json && json !== "null" ? h("pre", JSON.stringify(JSON.parse(json), null, 2)) : muted("none"));
  const details = facts([
    ["Time", time(record.at_ms)],
    ["Principal", record.principal],
    ["Action", record.action],
    ["Change", record.summary],
    ["Log position", `${record.index}/${record.sequence}`],
  ]);
  showDialog(`${record.event} ${record.name}`, [details, h("div.grid", value("Before", record.previous_json), value("After", record.value_json))], "wide");
}
