// Time series charts. This is the only module that uses uPlot.

import { h } from "../dom.js";
import { compact, number, tick, time } from "../format.js";

const COLORS = 8;

/**
 * Draws `series` of `{ label, values, color, dashed, filled }`, whose values are `stepMs` apart.
 * `band` names two series to shade between, and `onpick` receives the time of a click.
 */
export function chart({ label, startMs, stepMs, series, suffix = "", max, band, height = 200, onpick }) {
  const model = { startMs, stepMs, series, suffix, max, band, height, onpick };
  return h("time-chart", { role: "group", "aria-label": label, class: onpick && "pickable", model });
}

export const themeColor = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

class TimeChart extends HTMLElement {
  #model;
  #plot;
  #shape;
  #data;
  #observer = new ResizeObserver(() => requestAnimationFrame(() => this.#draw()));

  set model(model) {
    this.#model = model;
    this.#draw();
  }

  connectedCallback() {
    this.#observer.observe(this);
    this.#draw();
  }

  disconnectedCallback() {
    this.#observer.disconnect();
    this.#plot?.destroy();
    this.#plot = this.#shape = undefined;
  }

  #draw() {
    if (!this.clientWidth) return;
    const { startMs, stepMs, series, suffix, max } = this.#model;
    const steps = Math.max(...series.map(({ values }) => values.length));
    const times = Array.from({ length: steps }, (_, step) => (startMs + step * stepMs) / 1000);
    const data = [times, ...series.map(({ values }) => values)];
    const styles = series.map(({ values, ...style }) => style);
    const shape = JSON.stringify([styles, suffix, max, this.clientWidth, document.documentElement.dataset.theme]);
    const text = JSON.stringify(data);
    if (shape !== this.#shape) this.#create(data);
    else if (text !== this.#data) this.#plot.setData(data);
    [this.#shape, this.#data] = [shape, text];
  }

  #create(data) {
    const { series, suffix, max, band, height } = this.#model;
    const axis = {
      stroke: themeColor("muted"),
      font: `11px ${themeColor("font")}`,
      grid: { stroke: themeColor("line"), width: 1 },
      ticks: { show: false },
    };
    // Without a cursor, the legend shows the latest values.
    const format = (_plot, value, index, step) => {
      const shown = step === null ? this.#plot?.data[index].findLast((each) => each !== null) : value;
      return shown == null ? "–" : number(shown) + suffix;
    };
    const line = ({ label, color, dashed, filled, hidden }, position) => {
      const stroke = themeColor(color ?? `series-${position % COLORS}`);
      return {
        label,
        stroke,
        width: hidden ? 0 : 1.75,
        dash: dashed ? [5, 4] : undefined,
        fill: filled ? `${stroke}22` : undefined,
        points: { show: (plot) => !hidden && plot.data[0].length < 8, size: 5, fill: stroke },
        value: format,
      };
    };
    const timeRange = (_plot, first, last) => [Math.min(first, last - (4 * this.#model.stepMs) / 1000), last];
    this.#plot?.destroy();
    this.#plot = new uPlot(
      {
        width: this.clientWidth,
        height,
        padding: [10, 18, 0, 0],
        cursor: { drag: { x: false, y: false }, y: false },
        scales: {
          x: { range: timeRange },
          y: { range: (_plot, _low, high) => [0, max ? Math.max(max, high) : high * 1.08 || 1] },
        },
        axes: [
          {
            ...axis,
            grid: { show: false },
            size: 26,
            space: 70,
            incrs: [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720, 1440, 2880, 10080, 20160, 43200].map((each) => each * 60),
            values: (_plot, ticks) => ticks.map((each) => tick(each * 1000)),
          },
          { ...axis, size: 50, space: 36, values: (_plot, ticks) => ticks.map((each) => compact(each) + suffix) },
        ],
        series: [{ label: "Time", value: (_plot, seconds) => (seconds ? time(seconds * 1000) : "latest") }, ...series.map(line)],
        bands: band ? [{ series: band.map((position) => position + 1), fill: `${themeColor("series-1")}30` }] : [],
      },
      data,
      this,
    );
    this.#plot.over.onclick = () => this.#model.onpick?.(Math.round(this.#plot.posToVal(this.#plot.cursor.left, "x")) * 1000);
  }
}

customElements.define("time-chart", TimeChart);
