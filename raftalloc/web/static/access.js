// What the user's roles cover. The cluster enforces them; pages only choose their words by them.

import { query } from "./store.js";

const grantsOf = (permission) => query("identity").data?.grants.filter(({ permissions }) => permissions.includes(permission)) ?? [];
const isClusterWide = ({ binding }) => !binding.pool && ["", "root"].includes(binding.quota);

/** Returns whether the user sees only some quotas or pools. */
export const isScoped = () => grantsOf("view").length > 0 && !grantsOf("view").some(isClusterWide);

/** Returns the quotas at and below which the user may create quotas. */
export const managedQuotas = () => grantsOf("manage-quotas").filter(({ binding }) => !binding.pool).map(({ binding }) => binding.quota || "root");

export const hasPoolScope = () => grantsOf("view").some(({ binding }) => binding.pool);

// For each command that a page suggests: its permission, and whether a scoped role suffices.
const COMMANDS = {
  limit: ["manage-quotas", false],
  node: ["register-nodes", false],
  price: ["manage-quotas", false],
  quota: ["manage-quotas", false],
  reservation: ["reserve", true],
  run: ["allocate", true],
  submit: ["allocate", true],
};

// For each type of remedy: its permission, and who has it.
const OPERATOR = "an operator";
const QUOTA_ADMIN = ["manage-quotas", "a quota administrator"];
const REMEDIES = {
  ADD: ["register-nodes", OPERATOR],
  ATTRIBUTE: ["register-nodes", OPERATOR],
  FREE: ["terminate", "the holders or an operator"],
  GROW: ["register-nodes", OPERATOR],
  RAISE_BUDGET: QUOTA_ADMIN,
  RAISE_QUOTA: QUOTA_ADMIN,
  READY: ["manage-nodes", OPERATOR],
};

/** Returns a suffix that says who can apply a remedy, unless the user can throughout the cluster. */
export function whoCan(what) {
  const [permission, holder] = REMEDIES[what] ?? [];
  return permission && !grantsOf(permission).some(isClusterWide) ? ` (${holder} can do this)` : "";
}

/** Returns whether the user's roles allow a command such as `raftalloc node register`. */
export function mayRun(command) {
  const [permission, allowsScope] = COMMANDS[command.split(" ")[1]];
  return grantsOf(permission).some((grant) => allowsScope || isClusterWide(grant));
}
