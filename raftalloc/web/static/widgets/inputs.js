// Form fields, and the filters that keep their values in the URL.

import { h } from "../dom.js";
import { DAY, HOUR } from "../format.js";
import { route, setParams, urlWith } from "../router.js";
import { menuQuery } from "../store.js";

const TYPING_MS = 200;
const RANGES = { "1h": HOUR, "6h": 6 * HOUR, "24h": DAY, "7d": 7 * DAY, "14d": 14 * DAY, "30d": 30 * DAY, "90d": 90 * DAY };

export function filterBox(name, placeholder) {
  const oninput = ({ target }) => {
    clearTimeout(target.timer);
    target.timer = setTimeout(() => target.isConnected && setParams({ [name]: target.value }), TYPING_MS);
  };
  return h("input", { key: name, type: "search", placeholder, "aria-label": placeholder, value: route.params[name], oninput });
}

/** Shows a filter that a link has set. A click removes it. */
export function filterChip(name, label) {
  const value = route.params[name];
  return value && h("a.button", { key: name, href: urlWith({ [name]: "" }), title: "Remove this filter" }, h("span.name", `${label}: `, h("bdi", value)), "\u00a0×");
}

/** Each option is a value or a [value, label] pair. The first is the default. */
export function select(props, options) {
  const pairs = options.map((option) => (Array.isArray(option) ? option : [option, option]));
  const value = props.value || pairs[0][0];
  if (!pairs.some(([each]) => each === value)) pairs.push([value, value]);
  return h("select", { ...props, value }, pairs.map(([each, text]) => h("option", { key: each, value: each }, text)));
}

export function filterSelect(name, label, options) {
  const onchange = ({ target }) => setParams({ [name]: target.value });
  return select({ key: name, "aria-label": label, value: route.params[name], onchange }, options);
}

export function poolSelect() {
  const names = menuQuery("pools").data?.pools.map((pool) => pool.spec.name) ?? [];
  return (names.length > 0 || route.params.pool) && filterSelect("pool", "Pool", [["", "All pools"], ...names]);
}

export function quotaSelect() {
  const names = menuQuery("quotas", { with_implicit: true }).data?.quotas.map((quota) => quota.agent_type) ?? [];
  return filterSelect("quota", "Quota", [["", "All quotas"], ...names.filter((name) => name !== "root").sort()]);
}

/** Returns the selected length of time and its control. A choice clears the `replaced` parameters. */
export function rangePicker(names, initial, replaced = {}) {
  const current = names.includes(route.params.range) ? route.params.range : initial;
  const choice = (name) => h("a", { href: urlWith({ ...replaced, range: name }), "aria-current": name === current && "true" }, name);
  return [RANGES[current], h("div.segmented", { role: "group", "aria-label": "Time range" }, names.map(choice))];
}

export function field(label, control, hint) {
  return h("label.field", h("span", label), control, hint && h("small", hint));
}

export const textInput = (props) => h("input", { type: "text", autocomplete: "off", spellcheck: "false", ...props });

/** A date that is half typed is not applied, and the field returns to `value` if it is left so. */
export function dateInput(label, value = "", apply) {
  const onchange = ({ target }) => target.validity.valid && target.value !== value && apply(target.value);
  // Emptying the last part of a date fires no `change`.
  const onblur = (event) => (event.target.validity.valid ? onchange(event) : (event.target.value = value));
  return h("input", { type: "date", "aria-label": label, min: "1970-01-01", max: "9999-12-31", value, onchange, onblur });
}

export const formValues = (form) => Object.fromEntries(new FormData(form));
