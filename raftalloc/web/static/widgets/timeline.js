// Lanes of bars over a shared time axis.

import { h } from "../dom.js";
import { DAY, HOUR, MINUTE, tick } from "../format.js";

const TICKS_MAX = 10;
const STEPS = [1000, 5000, 15_000, MINUTE, 2 * MINUTE, 5 * MINUTE, 15 * MINUTE, HOUR, 3 * HOUR, 12 * HOUR, DAY, 2 * DAY, 7 * DAY, 30 * DAY];

/** Each lane is `{ key, label, bars, note }`, and each bar `{ start, end, style, text }`. */
export function timeline({ first, last, now, lanes }) {
  const position = (ms) => (100 * (Math.min(Math.max(ms, first), last) - first)) / (last - first);
  const at = (ms) => ({ style: { left: `${position(ms)}%` } });
  const bar = ({ start, end, style, text }) =>
    h("i", { class: style, title: text, style: { ...at(start).style, width: `${position(end) - position(start)}%` } });
  const marks = ticks(first, last);
  const lines = [marks.map((ms) => h("b", at(ms))), now <= last && h("b.now", at(now))];
  const lane = ({ key, label, bars, note }) => {
    const shown = bars.filter((each) => each && each.start <= last && each.end >= first);
    return h("div.lane", { key }, label, h("div.track", lines, shown.length ? shown.map(bar) : h("small", note)));
  };
  const axis = marks.map((ms) => h("span", at(ms), tick(ms)));
  return h("div.scroll", { tabindex: 0, role: "group", "aria-label": "Timeline" }, h("div.timeline", h("div.lane.axis", h("span"), h("div.track", axis)), lanes.map(lane)));
}

/** Returns round local times between two timestamps. */
function ticks(first, last) {
  const step = STEPS.find((each) => (last - first) / each <= TICKS_MAX) ?? 365 * DAY;
  const date = new Date(step < HOUR ? first - (first % step) : new Date(first).setHours(0, 0, 0, 0));
  const marks = [];
  while (date < last) {
    if (date > first) marks.push(date.getTime());
    if (step < HOUR) date.setTime(date.getTime() + step);
    else date.setHours(date.getHours() + step / HOUR);
  }
  return marks;
}
