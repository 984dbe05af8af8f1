// One cell per node, on a canvas, because 10,000 elements would be slow to refresh.

import { h } from "../dom.js";
import { themeColor } from "./chart.js";
import { legend } from "./layout.js";

const LEVELS = ["empty", "1–24%", "25–49%", "50–74%", "75–99%", "full"];
const STATE_COLORS = { CORDONED: "cordoned", DRAINING: "cordoned", LOST: "lost" };

/** Returns the theme color of a node's cell. `load` is a percentage, or negative if the kind is absent. */
export function cellColor(state, load) {
  return STATE_COLORS[state] ?? (load < 0 ? "absent" : `heat-${load && Math.min(1 + Math.floor(load / 25), 5)}`);
}

/** `describe` and `open` receive the position of a cell. `total` is the number of cells on the page. */
export function heatMap({ label, colors, total, describe, open }) {
  const pitch = total <= 250 ? 28 : total <= 600 ? 20 : total <= 3000 ? 13 : 8;
  const model = { colors, pitch, describe, open };
  return h("heat-map", { tabindex: 0, role: "application", "aria-label": `${label}. Use the arrow keys and Enter.`, model });
}

export const heatLegend = () =>
  legend([...LEVELS.map((text, level) => [`heat-${level}`, text]), ["cordoned", "cordoned or draining"], ["lost", "lost"]]);

class HeatMap extends HTMLElement {
  #model;
  #drawn;
  #columns = 1;
  #selected = -1;
  #canvas = document.createElement("canvas");
  #cursor = Object.assign(document.createElement("div"), { className: "cursor", hidden: true });
  #tip = Object.assign(document.createElement("div"), { className: "tip", role: "status", hidden: true });
  #observer = new ResizeObserver(() => requestAnimationFrame(() => this.#draw()));

  set model(model) {
    this.#model = model;
    this.#draw();
  }

  connectedCallback() {
    this.append(this.#canvas, this.#cursor, this.#tip);
    this.#canvas.onpointermove = (event) => this.#select(this.#cellAt(event));
    this.#canvas.onclick = (event) => this.#open(this.#cellAt(event));
    this.onpointerleave = this.onblur = () => this.#select(-1);
    this.onfocus = () => this.matches(":focus-visible") && this.#select(0);
    this.onkeydown = (event) => this.#handleKey(event);
    this.#observer.observe(this);
    this.#draw();
  }

  disconnectedCallback() {
    this.#observer.disconnect();
  }

  #draw() {
    if (!this.clientWidth) return;
    const { colors, pitch } = this.#model;
    this.#columns = Math.max(Math.floor(this.clientWidth / pitch), 1);
    this.#select(this.#selected);
    const signature = [this.#columns, pitch, devicePixelRatio, document.documentElement.dataset.theme, colors].join();
    if (signature === this.#drawn) return;
    this.#drawn = signature;
    const [width, height] = [this.#columns * pitch, Math.ceil(colors.length / this.#columns) * pitch];
    Object.assign(this.#canvas, { width: width * devicePixelRatio, height: height * devicePixelRatio });
    Object.assign(this.#canvas.style, { width: `${width}px`, height: `${height}px` });
    const context = this.#canvas.getContext("2d");
    context.scale(devicePixelRatio, devicePixelRatio);
    const palette = Object.fromEntries([...new Set(colors)].map((name) => [name, themeColor(name)]));
    const size = pitch - Math.ceil(pitch / 10);
    colors.forEach((color, cell) => {
      context.fillStyle = palette[color];
      if (pitch < 10) return context.fillRect(...this.#corner(cell), size, size);
      context.beginPath();
      context.roundRect(...this.#corner(cell), size, size, pitch / 8);
      context.fill();
    });
  }

  #corner(cell) {
    return [(cell % this.#columns) * this.#model.pitch, Math.floor(cell / this.#columns) * this.#model.pitch];
  }

  #cellAt({ offsetX, offsetY }) {
    return Math.floor(offsetY / this.#model.pitch) * this.#columns + Math.floor(offsetX / this.#model.pitch);
  }

  #select(cell) {
    const { colors, pitch, describe } = this.#model;
    this.#selected = cell in colors ? cell : -1;
    this.#cursor.hidden = this.#tip.hidden = this.#selected < 0;
    if (this.#selected < 0) return;
    const [x, y] = this.#corner(cell);
    const size = `${pitch - Math.ceil(pitch / 10)}px`;
    Object.assign(this.#cursor.style, { left: `${x}px`, top: `${y}px`, width: size, height: size });
    if (this.#tip.textContent !== describe(cell)) this.#tip.textContent = describe(cell);
    const left = Math.max(Math.min(x, this.clientWidth - this.#tip.offsetWidth), 0);
    Object.assign(this.#tip.style, { left: `${left}px`, top: `${y + pitch + 4}px` });
  }

  #open(cell) {
    if (cell in this.#model.colors) this.#model.open(cell);
  }

  #handleKey(event) {
    const step = { ArrowLeft: -1, ArrowRight: 1, ArrowUp: -this.#columns, ArrowDown: this.#columns }[event.key];
    if (event.key === "Enter") this.#open(this.#selected);
    if (!step) return;
    event.preventDefault();
    this.#select(Math.max(Math.min(this.#selected + step, this.#model.colors.length - 1), 0));
  }
}

customElements.define("heat-map", HeatMap);
