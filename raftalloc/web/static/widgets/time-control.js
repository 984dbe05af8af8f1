// Selects the time at which the fleet, queue and quotas are shown.

import { h } from "../dom.js";
import { DAY, duration, zoneName } from "../format.js";
import { atParam, navigate, route, urlWith } from "../router.js";
import { query } from "../store.js";

const STEPS = 1000;
let isEditing = false;
let shownNow = 0;

export function timeControl() {
  const end = Date.now();
  const start = Math.min(query("history_start").data?.start_ms || end - DAY, end - 1000);
  const toTime = (step) => Math.ceil((start + ((end - start) * step) / STEPS) / 1000) * 1000;
  const show = (ms) => navigate(urlWith({ at: ms < Date.now() ? atParam(ms) : "" }), { replace: route.at > 0 });
  if (!isEditing) shownNow = end;
  return h(
    "div.time-control",
    { role: "group", "aria-label": "Time" },
    route.at ? h("strong", `${duration(Math.max(end - route.at, 1000))} ago`) : h("span.muted", "Go back in time"),
    h("input", {
      type: "range",
      min: 0,
      max: STEPS,
      "aria-label": "Move through history",
      value: route.at ? Math.round((STEPS * (route.at - start)) / (end - start)) : STEPS,
      oninput: ({ target }) => {
        isEditing = true;
        target.nextSibling.value = toLocal(toTime(target.value));
      },
      onchange: ({ target }) => {
        isEditing = false;
        show(toTime(target.value));
      },
    }),
    h("input", {
      type: "datetime-local",
      step: 1,
      "aria-label": "Show the state at this time",
      value: toLocal(route.at || shownNow),
      onfocus: () => (isEditing = true),
      onblur: ({ target }) => {
        isEditing = false;
        // A time in the future is not applied, so the field must not keep it.
        target.value = toLocal(route.at || shownNow);
      },
      onchange: ({ target }) => {
        const ms = new Date(target.value).getTime();
        if (ms > 0 && ms < Date.now()) show(ms);
      },
    }),
    h("small.muted", zoneName(route.at || end)),
    route.at ? h("a.button.primary", { href: urlWith({ at: "" }) }, "Back to live") : h("span.live", "Live"),
  );
}

function toLocal(ms) {
  return new Date(ms - new Date(ms).getTimezoneOffset() * 60_000).toISOString().slice(0, 19);
}
