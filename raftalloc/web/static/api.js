// Calls to the UI's server. The session ID is kept per origin, so links open signed in.

import { BASE } from "./router.js";

// Several UIs can share an origin under different prefixes.
const SESSION_KEY = BASE === "/" ? "session" : `session ${BASE}`;
const UNREACHABLE = {
  code: "Unreachable",
  message: "the UI's server does not respond",
  remedy: "check that `raftalloc ui` is running",
  transient: true,
};

export const session = {
  /** The reason that the last session or sign-in attempt ended. */
  problem: "",
  get id() {
    return localStorage.getItem(SESSION_KEY);
  },
};

/** Posts JSON and returns the raw response. */
export function post(path, body, signal) {
  return fetch(`${BASE}api/${path}`, {
    method: "POST",
    headers: { "Content-Type": "application/json", Authorization: `Session ${session.id}` },
    body: JSON.stringify(body),
    signal,
  });
}

/** Returns `{ data }` or `{ error }`, and never throws. */
export async function call(path, body = {}, signal = null) {
  const sentWith = session.id;
  let reply;
  try {
    const response = await post(path, body, signal);
    reply = response.ok ? await response.json() : { error: { code: "Refused", message: await response.text() } };
  } catch {
    const isChange = path.startsWith("action/") && !path.startsWith("action/preview_");
    reply = { error: isChange ? { ...UNREACHABLE, message: `${UNREACHABLE.message}; the change may have been applied` } : UNREACHABLE };
  }
  if (reply.error?.code === "Unauthenticated" && path !== "sign-in" && session.id === sentWith) {
    setSession(null, reply.error.message);
  }
  return reply;
}

/** Signs in with `{ secret }` or `{ token }`. A failure keeps the current session. */
export async function signIn(credentials) {
  const { data, error } = await call("sign-in", credentials);
  setSession(data?.session ?? session.id, error?.message ?? "");
}

export async function signOut() {
  await call("sign-out");
  setSession(null, "");
}

function setSession(id, problem) {
  if (id) localStorage.setItem(SESSION_KEY, id);
  else localStorage.removeItem(SESSION_KEY);
  session.problem = problem;
  dispatchEvent(new Event("sessionchange"));
}
