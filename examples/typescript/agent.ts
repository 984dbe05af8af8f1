import { setTimeout as sleep } from "node:timers/promises";
import { Cluster, readInvitation } from "./raftalloc.js";

const cluster = new Cluster(readInvitation(process.argv[2]));
await cluster.hold({ agentId: "crawler-0", resources: { browser: 1 } }, async (grant, signal) => {
  console.log(`holding a browser on ${grant.node_id}`);
  await sleep(1000, undefined, { signal }); // Your work, which must stop when the signal aborts.
});
