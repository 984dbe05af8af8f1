import { h } from "../dom.js";
import { UNITS, sortKinds, unit } from "../format.js";
import { navigate, url } from "../router.js";
import { query, queryAt } from "../store.js";
import { field, formValues, select, textInput } from "../widgets/inputs.js";
import { empty, loaded, panel } from "../widgets/layout.js";
import { explanationView } from "../widgets/requests.js";

const OPTIONS = ["agent_type", "priority", "count", "duration", "pool", "gpu_models", "constraints", "gang"];

export default {
  title: "Try a request",
  shortcut: "t",
  hasHistory: true,
  view(params) {
    const given = (isWanted) => Object.fromEntries(Object.entries(params).filter(([name]) => isWanted(name)));
    const offered = queryAt("utilization").data?.kinds.map(({ kind }) => kind) ?? Object.keys(UNITS);
    const resources = given((name) => offered.includes(name) || Object.hasOwn(UNITS, name.split(".")[0]));
    const answer = Object.keys(resources).length
      ? loaded(queryAt("try_request", { resources, ...given((name) => OPTIONS.includes(name)) }), explanationView)
      : empty("Enter at least one amount to see whether it would start, and where.");
    return {
      summary: "Asks the scheduler about a request without submitting it.",
      content: h("div.grid", panel("Request", form(params, sortKinds(["cpu", "memory", ...offered, ...Object.keys(resources)]))), panel("Answer", answer)),
    };
  },
};

function form(params, kinds) {
  const defaults = query("try_defaults").data ?? {};
  const input = (name, placeholder) => textInput({ name, placeholder, value: params[name] });
  const onsubmit = (event) => {
    event.preventDefault();
    const trimmed = Object.entries(formValues(event.target)).map(([name, text]) => [name, text.trim()]);
    navigate(url("try", Object.fromEntries(trimmed)));
  };
  return h(
    "form.padded",
    { onsubmit },
    h("div.fields", kinds.map((kind) => h("div", { key: kind }, field(kind, input(kind, unit(kind)))))),
    h("hr"),
    h(
      "div.fields",
      field("Quota", input("agent_type", defaults.agent_type || "default")),
      field("Priority", select({ name: "priority", value: params.priority ?? "medium" }, ["low", "medium", "high", "critical"])),
      field("Duration", input("duration", "until released")),
      field("Count", input("count", "1")),
      field("Members start", select({ name: "gang", value: params.gang }, [["", "independently"], ["yes", "together (gang)"]])),
      field("Pool", input("pool", defaults.pool || "any")),
      field("GPU models", input("gpu_models", "such as A100, H100")),
      field("Constraints", input("constraints", "such as zone=eu")),
    ),
    h("button.primary", "Explain"),
  );
}
