// The URL holds all view state: the page, its filters and the selected time.

/** The path under which the UI is served. It is `/` unless a reverse proxy adds a prefix. */
export const BASE = new URL("..", import.meta.url).pathname;

export const route = {
  get page() {
    return location.pathname.slice(BASE.length) || "overview";
  },
  get params() {
    return Object.fromEntries(new URLSearchParams(location.search));
  },
  /** The selected past time in milliseconds, or 0 for the live view. */
  get at() {
    return Math.max(Date.parse(this.params.at ?? "") || 0, 0);
  },
};

/** The time that the view shows. */
export const now = () => route.at || Date.now();

/** Builds a link that keeps the selected time. Empty parameters are left out. */
export function url(page, params = {}) {
  const entries = Object.entries({ at: route.params.at, ...params }).filter(([, value]) => value);
  const search = new URLSearchParams(entries).toString().replaceAll("%3A", ":");
  return `${BASE}${page === "overview" ? "" : page}${search && "?"}${search}`;
}

/** Builds a link to this page with some parameters changed. Paging starts again. */
export const urlWith = (changes) => url(route.page, { ...route.params, after: "", ...changes });

export function navigate(target, { replace = false } = {}) {
  if (!replace) history.replaceState({ scrollY }, "");
  history[replace ? "replaceState" : "pushState"](null, "", target);
  dispatchEvent(new PopStateEvent("popstate"));
}

export const setParams = (changes) => navigate(urlWith(changes), { replace: true });

/** Formats a time as the `at` parameter. */
export const atParam = (ms) => new Date(ms).toISOString().replace(".000", "");

/** Follows links within the application without loading the page again. */
export function interceptLinks() {
  document.addEventListener("click", (event) => {
    const href = event.target.closest("a")?.getAttribute("href");
    if (href?.startsWith("/") && !(event.ctrlKey || event.metaKey || event.shiftKey || event.altKey)) {
      event.preventDefault();
      navigate(href);
    }
  });
}
