// Time series charts. This is the only module that uses uPlot.

import { h } from "../dom.js";
import { DAY, compact, number, sum, tick, time } from "../format.js";

export const COLORS = 8;
const TICK_SECONDS = [1, 2, 5, 10, 15, 30, 60, 120, 180, 360, 720, 1440, 2880, 10080, 20160, 43200, 129600].map((minutes) => minutes * 60);

/**
 * Draws `series` of `{ label, values, color, dashed, filled }`, whose values are `stepMs` apart.
 * `band` names two series to shade between, and `onpick` receives the time of a click.
 * `stacked` draws bars on top of each other, and `timesMs` replaces even steps. Dragging zooms in.
 */
export function chart({ label, ...options }) {
  const model = { suffix: "", height: 200, format: number, ...options };
  return h("time-chart", { role: "group", "aria-label": label, class: model.stacked ? "stacked-bars" : model.onpick && "pickable", model });
}

export const themeColor = (name) => getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();

class TimeChart extends HTMLElement {
  #model;
  #plot;
  #shape;
  #data;
  #zoom;
  #reset = Object.assign(document.createElement("button"), { textContent: "Reset zoom", onclick: () => this.#setZoom() });
  #observer = new ResizeObserver(() => requestAnimationFrame(() => this.#draw()));

  set model(model) {
    if (this.#zoom && model.stepMs !== this.#model.stepMs) this.#setZoom();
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

  #setZoom(range) {
    this.#zoom = range;
    if (range) this.append(this.#reset);
    else this.#reset.remove();
    this.#plot?.setData(this.#plot.data);
  }

  #draw() {
    if (!this.clientWidth) return;
    const { startMs, stepMs, timesMs, series, suffix, max, stacked } = this.#model;
    const steps = Math.max(...series.map(({ values }) => values.length));
    const times = Array.from({ length: steps }, (_, step) => (timesMs?.[step] ?? startMs + step * stepMs) / 1000);
    // Each bar reaches from zero to the top of its part, and later ones cover earlier ones.
    const top = (position) => times.map((_, step) => sum(series.slice(position), ({ values }) => values[step]));
    const data = [times, ...series.map(({ values }, position) => (stacked ? top(position) : values))];
    const styles = series.map(({ values, ...style }) => style);
    const shape = JSON.stringify([styles, suffix, max, this.clientWidth, document.documentElement.dataset.theme]);
    const text = JSON.stringify(data);
    if (shape !== this.#shape) this.#create(data);
    else if (text !== this.#data) this.#plot.setData(data);
    [this.#shape, this.#data] = [shape, text];
  }

  #create(data) {
    const { series, suffix, max, band, height, stacked } = this.#model;
    const axis = {
      stroke: themeColor("muted"),
      font: `11px ${themeColor("font")}`,
      grid: { stroke: themeColor("line"), width: 1 },
      ticks: { show: false },
    };
    // Without a cursor, the legend shows the latest values.
    const format = (_plot, _value, index, step) => {
      const values = this.#model.series[index - 1]?.values ?? [];
      const shown = step === null ? values.findLast((each) => each !== null) : values[step];
      return shown == null ? "–" : this.#model.format(shown) + suffix;
    };
    const line = ({ label, color, dashed, filled, hidden }, position) => {
      const stroke = themeColor(color ?? `series-${position % COLORS}`);
      if (stacked) return { label, stroke, fill: stroke, paths: uPlot.paths.bars({ size: [0.8, 48] }), points: { show: false }, value: format };
      return {
        label,
        stroke,
        width: hidden ? 0 : 1.75,
        dash: dashed ? [5, 4] : undefined,
        fill: filled ? `${stroke}22` : undefined,
        points: { show: (plot) => !hidden && plot.data[0].length < 8, filter: isolatedPoints, size: 5, fill: stroke },
        value: format,
      };
    };
    const timeRange = ({ data: [times] }) => {
      const step = this.#model.stepMs / 1000;
      const margin = stacked ? step / 2 : 0;
      return this.#zoom ?? [Math.min(times[0], times.at(-1) - 4 * step) - margin, times.at(-1) + margin];
    };
    const zoomIn = (plot) => {
      const { left, width } = plot.select;
      plot.setSelect({ width: 0 }, false);
      if (width > 0) this.#setZoom([left, left + width].map((x) => plot.posToVal(x, "x")));
    };
    this.#plot?.destroy();
    this.#plot = new uPlot(
      {
        width: this.clientWidth,
        height,
        padding: [10, 18, 0, 0],
        cursor: { drag: { x: true, y: false, dist: 8, setScale: false }, y: false },
        hooks: { setSelect: [zoomIn] },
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
            incrs: () => TICK_SECONDS.filter((each) => each * 1000 >= Math.min(this.#model.stepMs, DAY)),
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

/** A value between two gaps has no line, so it needs a point. */
function isolatedPoints(plot, index, showsAll) {
  const values = plot.data[index];
  return showsAll ? null : [...values.keys()].filter((step) => values[step] != null && values[step - 1] == null && values[step + 1] == null);
}

customElements.define("time-chart", TimeChart);
