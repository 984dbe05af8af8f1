// The entry point: signs in, and renders the current page whenever its data or the URL changes.

import { session, signIn } from "./api.js";
import { render } from "./dom.js";
import { PAGES } from "./pages/index.js";
import { signInPage } from "./pages/sign-in.js";
import { interceptLinks, route } from "./router.js";
import { handleShortcut, shell } from "./shell.js";
import { freshness, reset, subscribe, track } from "./store.js";
import { closeDialog } from "./widgets/dialog.js";
import { fitTables } from "./widgets/table.js";

const root = document.getElementById("app");
let shownSession = session.id;
let shownPage = route.page;
let isScheduled = false;
let savedScrollY = 0;

function draw() {
  if (session.id !== shownSession) {
    shownSession = session.id;
    reset();
    closeDialog();
  }
  track(() => {
    if (!session.id) return render(root, signInPage());
    const page = Object.hasOwn(PAGES, route.page) ? PAGES[route.page] : PAGES.missing;
    const view = page.view(route.params);
    document.title = `${view.title ?? page.title} · raftalloc`;
    render(root, shell(page, view));
    fitTables();
    const { loading } = freshness();
    root.setAttribute("aria-busy", loading);
    // After Back, the page has its old height only once its data has arrived.
    if (savedScrollY) scrollTo(0, savedScrollY);
    if (!loading) savedScrollY = 0;
  });
}

// Replies often arrive together, so they share one render.
function scheduleDraw() {
  if (isScheduled) return;
  isScheduled = true;
  setTimeout(() => {
    isScheduled = false;
    draw();
  }, 20);
}

function onNavigate() {
  // A page without history shows the present, so its URL must not name a time.
  if (route.params.at && !PAGES[route.page]?.hasHistory) {
    const target = new URL(location);
    target.searchParams.delete("at");
    history.replaceState(null, "", target);
  }
  savedScrollY = history.state?.scrollY ?? 0;
  draw();
  if (route.page !== shownPage) {
    shownPage = route.page;
    closeDialog();
    document.querySelector("main")?.focus();
    scrollTo(0, history.state?.scrollY ?? 0);
  }
}

async function useSecret() {
  const secret = new URLSearchParams(location.hash.slice(1)).get("secret");
  if (!secret) return;
  history.replaceState(null, "", location.pathname + location.search);
  await signIn({ secret });
}

await useSecret();
interceptLinks();
subscribe(scheduleDraw);
addEventListener("popstate", onNavigate);
addEventListener("hashchange", useSecret);
addEventListener("resize", () => fitTables({ afresh: true }));
addEventListener("keydown", handleShortcut);
for (const event of ["keydown", "pointerdown", "wheel"]) addEventListener(event, () => (savedScrollY = 0), { passive: true });
for (const event of ["menuchange", "sessionchange", "storage"]) addEventListener(event, draw);
new MutationObserver(draw).observe(document.documentElement, { attributeFilter: ["data-theme"] });
setInterval(() => document.hidden || draw(), 1000); // Relative times and the banner move on.
onNavigate();
