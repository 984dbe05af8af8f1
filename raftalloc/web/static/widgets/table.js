// Sortable tables and paging. The URL holds the order, as `sort=Title` or `sort=-Title`.
//
// Each column is [title, cell, class, sort value]. The class is `number`, `wide`, `demand`,
// `meter-cell` or `actions`. The sort value defaults to the `data-sort` of an element in the cell,
// then to its number or text.
//
// A sort covers all rows. So a table has no order to choose if its rows are an `excerpt`.

import { h } from "../dom.js";
import { number } from "../format.js";
import { route, urlWith } from "../router.js";

const PAGE_ROWS = 50;
const FITS = ["tight", "wrapped"];
const TEXT_ORDER = new Intl.Collator("en", { numeric: true });

const excerpts = new WeakSet();

/** Marks rows as only a part of their list, if there are more. */
export function excerpt(rows, hasMore) {
  const copy = [...rows];
  if (hasMore) excerpts.add(copy);
  return copy;
}

/** Returns the start of a list. */
export const firstRows = (rows, limit) => excerpt(rows.slice(0, limit), rows.length > limit);

/** Marks a page from the server, unless it is the only one. `next` is as for `pager`. */
export const serverPage = (rows, next) => excerpt(rows, next || route.params.after);

export const table = (rows, key, columns) => draw(sorted(rows, columns), key, columns, !excerpts.has(rows) && sortLink(route.params.after));

/** Sorts all rows, and shows one page of them. `above` can add a view of the same page. */
export function pagedTable(rows, key, columns, above) {
  const [page, links] = cut(sorted(rows, columns));
  return [above?.(page), draw(page, key, columns, !excerpts.has(rows) && sortLink("")), links];
}

/** A table in a fixed order, for dialogs. */
export const fixedTable = (rows, key, columns) => draw(rows, key, columns);

/** Shows one page of a list that is already loaded. */
export function paged(rows, view) {
  const [page, links] = cut(rows);
  return [view(page), links];
}

/** Links to the first and next pages. `next` is the next value of the `after` parameter. */
export function pager(next, label = "") {
  const { after } = route.params;
  if (!next && !after) return "";
  return h(
    "div.pager",
    h("span", label),
    after && h("a.button", { href: urlWith({}) }, "First page"),
    Boolean(next) && h("a.button", { href: urlWith({ after: next }) }, "Next page"),
  );
}

/** Makes each table that overflows denser, and then wraps its rows, so that no number is cut off. */
export function fitTables({ afresh = false } = {}) {
  for (const box of document.querySelectorAll("main .scroll:has(> table)")) {
    if (afresh) delete box.dataset.fit;
    for (const fit of FITS.slice(FITS.indexOf(box.dataset.fit) + 1)) {
      if (box.scrollWidth > box.clientWidth) box.dataset.fit = fit;
    }
  }
}

function cut(rows) {
  if (rows.length <= PAGE_ROWS) return [rows, ""];
  const first = Math.max(Math.min(Math.trunc(route.params.after) || 0, rows.length - 1), 0);
  const end = Math.min(first + PAGE_ROWS, rows.length);
  return [rows.slice(first, end), pager(end < rows.length ? end : 0, `${number(first + 1)}–${number(end)} of ${number(rows.length)}`)];
}

function draw(rows, key, columns, link) {
  const shown = columns.filter(Boolean);
  const heading = ([title, , style]) =>
    h("th", { scope: "col", class: style, "aria-sort": link && direction(title) }, link && title ? link(title, style) : title);
  const line = (row, position) =>
    h("tr", { key: key(row, position) }, shown.map(([title, cell, style]) => h("td", { class: style, "data-label": title }, cell(row))));
  return h("div.scroll", h("table", { class: shown.length > 3 && "cards" }, h("thead", h("tr", shown.map(heading))), h("tbody", rows.map(line))));
}

function direction(title) {
  const { sort } = route.params;
  return sort === title ? "ascending" : sort === `-${title}` && "descending";
}

const isNumeric = (style) => /number|meter/.test(style);

/** Cycles through both directions and the original order. Numbers start with the largest. */
const sortLink = (after) => (title, style) => {
  const orders = isNumeric(style) ? [`-${title}`, title] : [title, `-${title}`];
  return h("a", { href: urlWith({ after, sort: orders[orders.indexOf(route.params.sort) + 1] }) }, title);
};

/** Rows without a value come last in both directions. */
function sorted(rows, columns) {
  const column = columns.find((each) => each && direction(each[0]));
  if (!column || excerpts.has(rows)) return rows;
  const [title, cell, style, valueOf = (row) => shownValue(h("td", cell(row)), style)] = column;
  const sign = direction(title) === "ascending" ? 1 : -1;
  const isMissing = (value) => value == null || value === "" || value === "–";
  const compare = (a, b) => (typeof a === "number" && typeof b === "number" ? a - b : TEXT_ORDER.compare(a, b));
  const pairs = rows.map((row) => [valueOf(row), row]);
  return pairs.sort(([a], [b]) => isMissing(a) - isMissing(b) || sign * compare(a, b)).map(([, row]) => row);
}

function shownValue(cell, style) {
  const descendants = (node) => [node, ...(node.children ?? []).flatMap(descendants)];
  const nodes = descendants(cell);
  const marked = nodes.find((node) => node.props?.["data-sort"] !== undefined);
  if (marked) return marked.props["data-sort"];
  const text = nodes.filter((node) => typeof node === "string").join("");
  if (!isNumeric(style)) return text;
  const value = parseFloat(text.replace(/[,<]/g, ""));
  if (Number.isNaN(value)) return null;
  return text.startsWith("<") ? value / 2 : value;
}
