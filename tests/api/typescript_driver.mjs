// Runs the TypeScript example's module for its tests. Commands and events are lines of JSON.

import { AsyncLocalStorage } from "node:async_hooks";
import { createInterface } from "node:readline";
import { Metadata, status } from "@grpc/grpc-js";
import { Cluster } from "./dist/raftalloc.js";

const agents = new Map();
const clusters = new Map();
const current = new AsyncLocalStorage();

/** Reports each reply. An agent's fault drops one, after the cluster has applied the call. */
class ObservedCluster extends Cluster {
  async attempt(client, method, ...rest) {
    const agent = current.getStore();
    const reply = await super.attempt(client, method, ...rest);
    agent.report(method, reply);
    if (method !== agent.fault?.dropReply || reply.pending) return reply;
    if (agent.fault.abort) agent.abort();
    agent.fault = undefined;
    throw { code: status.UNAVAILABLE, metadata: new Metadata() };
  }
}

async function start(agentId, { access, request, fault }) {
  const report = (event, value) => console.log(JSON.stringify([agentId, event, value]));
  const controller = new AbortController();
  const abort = () => controller.abort({ code: "ABORTED" });
  const finished = new Promise((finish) => agents.set(agentId, { finish, abort }));
  const key = JSON.stringify(access);
  if (!clusters.has(key)) clusters.set(key, new ObservedCluster(access));
  const cluster = clusters.get(key);
  Object.assign(current.getStore(), { report, abort, fault });

  try {
    await cluster.hold({ agentId, ...request, signal: controller.signal }, (grant, signal) => {
      signal.onabort = () => report("signal", { code: signal.reason.code, at_ms: Date.now() });
      report("work", grant);
      return finished;
    });
    report("end", "OK");
  } catch (error) {
    report("end", error.metadata ? status[error.code] : (error.code ?? error.message));
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const [agentId, command, options] = JSON.parse(line);
  if (command === "start") current.run({}, start, agentId, options);
  else agents.get(agentId)[command]();
}
