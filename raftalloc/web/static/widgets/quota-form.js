// Creates or edits a quota in two steps: the form, then the changes that it would make.

import { call } from "../api.js";
import { h } from "../dom.js";
import { isBilled, sortKinds, unit } from "../format.js";
import { closeButton, openDialog, perform } from "./dialog.js";
import { field, formValues, select, textInput } from "./inputs.js";
import { muted, problem, sentence } from "./layout.js";
import { fixedTable } from "./table.js";

const COLUMNS = [
  ["limits", "Limit"],
  ["nominal", "Nominal"],
  ["borrowing_limits", "Borrowing limit"],
  ["lending_limits", "Lending limit"],
  ["agent_limits", "Per agent"],
  ["workflow_budgets", "Workflow budget"],
  ["budgets", "Budget"],
];

/** `offered` are the fleet's resource kinds. */
export function editQuota({ quota, form }, offered) {
  const name = quota.agent_type;
  openForm(`Edit quota ${name}`, form, offered, { name, version: quota.version });
}

export function createQuota(parent, offered) {
  openForm("New quota", { parent, weight: "1", enforcement: "strict" }, offered, null);
}

/** `existing` has the name and version of the quota to edit, or is null. */
function openForm(title, form, offered, existing) {
  const draw = openDialog(title, "wide");
  const configured = Object.keys(form).flatMap((key) => key.match(/\/(.*)/)?.[1] ?? []);
  const listed = ["cpu", "memory", "cost", "tokens", ...offered, ...configured];

  const toArguments = ({ name, ...values }) => {
    const changes = Object.fromEntries(Object.entries(values).filter(([key, text]) => text.trim() !== (form[key] ?? "")));
    return existing ? { ...existing, changes } : { name: name.trim(), create: true, changes: { ...changes, parent: values.parent } };
  };

  const addKind = (input) => {
    const typed = input.value.trim();
    if (!typed) return input.focus();
    const kind = listed.find((each) => each.toLowerCase() === typed.toLowerCase()) ?? typed;
    listed.push(kind);
    input.value = "";
    showForm(formValues(input.form));
    [...input.form.elements].find(({ name }) => name.endsWith(`/${kind}`)).focus();
  };

  const showForm = (values, error) => {
    const all = sortKinds(listed);
    const kinds = [...all.filter((kind) => !isBilled(kind)), ...all.filter(isBilled)];
    const buttons = [closeButton("Discard"), h("button.primary", { key: "review" }, "Review changes")];
    draw([fields(existing?.name, kinds, values, addKind), error && problem(error)], buttons, async (typed) => {
      const reply = await call("action/preview_quota", toArguments(typed));
      if (reply.data?.changes.length) showDiff(typed, reply.data, false);
      else showForm(typed, reply.error ?? { message: "nothing has changed" });
    });
  };

  const showDiff = (values, preview, isBusy, error) => {
    const buttons = [
      h("button", { key: "back", type: "button", onclick: () => showForm(values) }, "Go back"),
      h("button.primary", { key: "apply", disabled: isBusy }, "Apply changes"),
    ];
    draw([!existing && h("p", "Quota ", h("strong", h("bdi", values.name))), diff(preview.changes), excess(preview.warnings, values), doubts(preview.notes), error && problem(error)], buttons, async () => {
      const args = toArguments(values);
      showDiff(values, preview, true);
      showDiff(values, preview, false, await perform("edit_quota", args, (data) => [`Quota ${args.name} is ${existing ? "updated" : "created"}.`, ...(data.budget_warnings ?? []).map((each) => `Warning: ${each}.`)].join(" ")));
    });
    document.querySelector("dialog[open] button")?.focus();
  };

  showForm(form);
}

/** Adds a row for a kind that the fleet does not offer yet. */
function kindAdder(addKind) {
  const onkeydown = (event) => {
    if (event.key !== "Enter") return;
    event.preventDefault();
    addKind(event.target);
  };
  return h(
    "div.inline-field",
    textInput({ "aria-label": "Another kind", placeholder: "such as gpu or gpu:H100", onkeydown }),
    h("button", { type: "button", onclick: ({ target }) => addKind(target.previousSibling) }, "Add kind"),
  );
}

function fields(name, kinds, values, addKind) {
  const input = (key, props) => textInput({ name: key, value: values[key], ...props });
  const applies = (key, kind) => (key.endsWith("budgets") ? !kind.startsWith("gpu:") : !isBilled(kind));
  const column = ([key, title]) => [title, (kind) => applies(key, kind) && input(`${key}/${kind}`, { "aria-label": `${title} of ${kind}` })];
  return h(
    "div.quota-form",
    { key: "form" },
    !name && field("Name", input("name", { required: true }), "The agent type or team that it applies to."),
    fixedTable(kinds, (kind) => kind, [["Kind", (kind) => [h("strong", kind), " ", muted(unit(kind))]], ...COLUMNS.map(column)]),
    kindAdder(addKind),
    h("p.hint", "An empty field sets no limit. Amounts can have units, such as 512Mi. A budget looks like 100h/month or 50000/day; a workflow's needs no period."),
    h(
      "div.fields",
      name !== "root" && field("Parent", input("parent")),
      field("Weight", input("weight")),
      field("Enforcement", select({ name: "enforcement", value: values.enforcement }, ["strict", "soft"])),
      field("Allocations", input("allocations_max")),
      field("Allocations per agent", input("agent_allocations_max")),
      field("Default duration", input("default_duration", { placeholder: "such as 1h" })),
      field("Maximum duration", input("max_duration", { placeholder: "such as 4h" })),
      field("GPU idle timeout", input("gpu_idle_timeout", { placeholder: "such as 30m" })),
      field("Models", input("models", { placeholder: "any, or such as gpt-5*, claude-*" })),
    ),
  );
}

function excess(warnings, { enforcement }) {
  const effect =
    enforcement === "soft"
      ? "The quota is soft, so requests above its limits are still granted."
      : "New requests will wait or be rejected, and running work may be preempted if reclaim is enabled.";
  return warnings.length > 0 && h("div.verdict.warn", { role: "alert" }, warnings.map((text) => h("strong", text)), effect);
}

function doubts(notes) {
  return notes.length > 0 && h("div.verdict.warn", { role: "alert" }, notes.map((text) => h("strong", sentence(text))));
}

function diff(rows) {
  const value = (tag, text) => (text === "-" ? muted("not set") : h(tag, text));
  return h(
    "div.diff",
    { key: "diff" },
    fixedTable(rows, ([setting]) => setting, [
      ["Setting", ([setting]) => h("strong", setting)],
      ["Before", ([, before]) => value("del", before)],
      ["After", ([, , after]) => value("ins", after)],
    ]),
  );
}
