// Hold raftalloc resources from Node.js. Copy this file and the `protos` directory into your project.

import { readFileSync } from "node:fs";
import { isIP } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import { checkServerIdentity } from "node:tls";
import * as grpc from "@grpc/grpc-js";
import { loadSync, type PackageDefinition, type ServiceDefinition } from "@grpc/proto-loader";

/** The replicas' `host:port` addresses, and credentials. `ca`, `certificate` and `key` are PEM text. */
export type Access = { endpoints: string[]; ca: string } & ({ certificate: string; key: string } | { token: string });

export interface Request {
  agentId: string;
  /** Whole units, such as `{ cpu: 0.5, memory: 8, browser: 1 }`. */
  resources: Record<string, number>;
  /** The quota to charge. By default, the cluster chooses it. */
  quota?: string;
  workflowId?: string;
  /** The longest time to hold the resources, such as `"90s"` or `"1h30m"`. */
  duration?: string;
  /** The name or ID of a reservation to draw from. */
  reservation?: string | number;
  /** Required node attributes, such as `{ zone: ["eu", "us"], generation: ">=3" }`. */
  constraints?: Record<string, string | number | string[]>;
  priority?: "LOW" | "MEDIUM" | "HIGH" | "CRITICAL";
  /** The longest wait in the queue, from 0 to `Infinity`. The default is 10 minutes. */
  waitMs?: number;
  /** How long the resources outlast a dead holder, or up to twice that for a waiter. The default is 30 seconds. */
  leaseMs?: number;
  /** Withdraws the request, or tells the work to stop. */
  signal?: AbortSignal;
}

/** Fields of the `Allocation` message. Its 64-bit integers are strings. */
export interface Grant {
  id: string;
  fencing_token: string;
  node_id: string;
  devices: number[];
  suppliers: Record<string, string>;
}

/** Uses the resources, and stops when `signal` aborts. */
export type Work<T> = (grant: Grant, signal: AbortSignal) => Promise<T>;

/** A rejection or a loss. Failed RPCs throw `grpc.ServiceError` instead. */
export class AllocationError extends Error {
  readonly code: string;

  constructor(code: string, message: string, cause?: unknown) {
    super(`${code}: ${message}`, { cause });
    this.code = code;
  }
}

type Allocation = Grant &
  Record<"state" | "end_reason" | "replacement_id" | "granted_ms" | "expires_ms" | "ends_ms", string>;

interface Replies {
  "Allocator.OpenSession": { session: string };
  "Allocator.CloseSession": object;
  "Allocator.Allocate": {
    granted?: { allocations: Allocation[] };
    queued?: { request_id: string };
    rejected?: { code: string; message: string; remedy: string };
  };
  "Allocator.RenewWait": object;
  "Allocator.Cancel": object;
  "Allocator.Renew": { allocation: Allocation };
  "Allocator.Release": object;
  "Allocator.Get": { allocation: Allocation };
  "Notices.WaitForGrant": { pending: boolean; allocations: Allocation[] };
  "Notices.Follow": { changed: Allocation[] };
}

/** `sentAt` is the start of the attempt that succeeded. */
type Reply<M extends keyof Replies> = Replies[M] & { sentAt: number };
/** `timeoutMs` limits each attempt, and the time `until` ends the retries. */
type Limits = { timeoutMs: number; until: number; signal?: AbortSignal };

const { UNAVAILABLE, DEADLINE_EXCEEDED, INTERNAL, CANCELLED, RESOURCE_EXHAUSTED } = grpc.status;
const DAY_MS = 86_400_000;
const UNIT_MS: Record<string, number> = { ms: 1, s: 1000, m: 60_000, h: 3_600_000, d: DAY_MS };
const OPERATORS: Record<string, string> = { "==": "IN", "!=": "NOT_IN", ">=": "GE", "<=": "LE", ">": "GT", "<": "LT" };
const OPTIONS: (keyof Request)[] = [
  "agentId", "resources", "quota", "workflowId", "duration", "reservation", "constraints", "priority",
  "waitMs", "leaseMs", "signal",
];
const now = () => performance.now();

/** Reads a file from `raftalloc invite`. */
export function readInvitation(path: string): Access {
  const { raftalloc_invitation: format, endpoints, ca, certificate, key } = JSON.parse(readFileSync(path, "utf8"));
  if (format !== 1) throw new Error(`${path} is not an invitation; create one with \`raftalloc invite\``);
  return { endpoints, ca, certificate, key };
}

/** A connection that concurrent requests can share. While idle, it does not keep the process alive. */
export class Cluster {
  private readonly access: Access;
  private readonly services: PackageDefinition;
  private client?: grpc.Client;
  private dials = 0;

  constructor(access: Access, protos = "protos") {
    if (!access.endpoints.length) throw new RangeError("endpoints is empty; list each replica as host:port");
    this.access = access;
    const files = ["allocator", "notices"].map((name) => `raftalloc/api/v1/${name}.proto`);
    const options = { includeDirs: [protos], keepCase: true, longs: String, enums: String, defaults: true };
    this.services = loadSync(files, options);
  }

  /** Waits for the resources, runs `work` and releases them. Throws the reason if the work's signal aborted. */
  async hold<T>(request: Request, work: Work<T>): Promise<T> {
    return new Lease(this, request).run(work);
  }

  /** Tries the replicas in turn, so the request must be safe to repeat. Followers forward it to the leader. */
  async call<M extends keyof Replies>(method: M, request: object, limits: Limits): Promise<Reply<M>> {
    for (let backoffMs = 50; ; backoffMs = Math.min(2 * backoffMs, 1000)) {
      limits.signal?.throwIfAborted();
      const client = (this.client ??= this.dial());
      try {
        return await this.attempt(client, method, request, limits);
      } catch (error) {
        limits.signal?.throwIfAborted();
        const { code, metadata } = error as grpc.ServiceError;
        const unreachable = [UNAVAILABLE, DEADLINE_EXCEEDED, INTERNAL, CANCELLED].includes(code);
        const overloaded = code === RESOURCE_EXHAUSTED && !metadata.get("raftalloc-rejection-bin").length;
        if (!unreachable && !overloaded) throw error;
        if (unreachable && this.client === client) {
          this.client = undefined;
          client.close();
        }
        const pauseMs = Number(metadata.get("raftalloc-retry-after-ms")[0] ?? 0) + backoffMs * Math.random();
        if (now() + pauseMs >= limits.until) throw error;
        await pause(pauseMs, limits.signal);
      }
    }
  }

  private attempt<M extends keyof Replies>(client: grpc.Client, method: M, request: object, limits: Limits) {
    const [service, name] = method.split(".");
    const methods = this.services[`raftalloc.api.v1.${service}`] as ServiceDefinition;
    const { path, requestSerialize: encode, responseDeserialize: decode } = methods[name];
    const metadata = new grpc.Metadata();
    if ("token" in this.access) metadata.set("authorization", `Bearer ${this.access.token}`);
    const options = { deadline: Date.now() + limits.timeoutMs };
    const sentAt = now();
    return new Promise<Reply<M>>((resolve, reject) => {
      const cancel = () => call.cancel();
      const call = client.makeUnaryRequest(path, encode, decode, request, metadata, options, (error, reply) => {
        limits.signal?.removeEventListener("abort", cancel);
        if (error) reject(error);
        else resolve({ ...(reply as Replies[M]), sentAt });
      });
      limits.signal?.addEventListener("abort", cancel);
    });
  }

  private dial(): grpc.Client {
    const { access } = this;
    const endpoint = access.endpoints[this.dials++ % access.endpoints.length];
    const host = endpoint.replace(/^\[|\]?:\d+$/g, "");
    const [key, certificate] = "key" in access ? [Buffer.from(access.key), Buffer.from(access.certificate)] : [];
    const credentials = grpc.credentials.createSsl(Buffer.from(access.ca), key, certificate, {
      checkServerIdentity: (_, peer) => checkServerIdentity(host, peer),
    });
    return new grpc.Client(endpoint, credentials, {
      // TLS forbids an IP address as the server name. The certificate is still checked against `host`.
      "grpc.ssl_target_name_override": isIP(host) ? "raftalloc" : host,
      "grpc.use_local_subchannel_pool": 1, // Never reuse a connection that has failed.
    });
  }
}

/** One request, from its submission to its release. */
class Lease {
  private readonly cluster: Cluster;
  private readonly request: Request;
  private readonly ttlMs: number;
  private readonly intervalMs: number;
  private readonly timeoutMs: number;
  private readonly lost = new AbortController();
  private readonly done = new AbortController();
  private readonly signal: AbortSignal;
  private requestId?: string;
  private grant?: Allocation;
  private replacementId?: string;
  /** The latest local time that is known to precede the grant. */
  private pendingAt = now();
  /** An upper bound on cluster time minus local time, so that the clocks need not agree. */
  private clockOffsetMs = 0;
  private safeUntil = 0;
  private timer?: NodeJS.Timeout;

  constructor(cluster: Cluster, request: Request) {
    const unknown = Object.keys(request).find((name) => !OPTIONS.includes(name as keyof Request));
    if (unknown) throw new TypeError(`${unknown} is not an option; use ${OPTIONS.join(", ")}`);
    this.cluster = cluster;
    this.request = request;
    this.ttlMs = Math.ceil(request.leaseMs ?? 30_000);
    if (!(this.ttlMs >= 1000 && this.ttlMs <= DAY_MS)) throw new RangeError(`leaseMs must be 1000 to ${DAY_MS}`);
    this.intervalMs = Math.min(Math.floor(this.ttlMs / 3), 60_000);
    this.timeoutMs = Math.min(Math.max(this.ttlMs / 6, 1000), 5000);
    this.signal = AbortSignal.any(request.signal ? [this.lost.signal, request.signal] : [this.lost.signal]);
  }

  async run<T>(work: Work<T>): Promise<T> {
    try {
      const grant = (this.grant = await this.acquire());
      this.clockOffsetMs = Number(grant.granted_ms) - this.pendingAt;
      // The grant may have expired before its reply arrived.
      await this.renew(grant, { signal: this.signal });
      this.signal.throwIfAborted();
      Promise.all([this.keepRenewing(grant), this.follow(grant)]).catch((cause) => this.lose("LOST", cause));
      const result = await work(grant, this.signal);
      this.checkExpiry(); // Work that blocks the event loop delays the timer.
      this.signal.throwIfAborted();
      return result;
    } catch (error) {
      throw this.signal.aborted ? this.signal.reason : error;
    } finally {
      this.done.abort();
      clearTimeout(this.timer);
      this.lose("RELEASED"); // Stops any task that the work left behind.
      await this.release().catch((error) => process.emitWarning(`release failed, so the lease will expire: ${error}`));
    }
  }

  private async acquire(): Promise<Allocation> {
    const { agentId, resources, quota, priority = "MEDIUM", waitMs = 600_000 } = this.request;
    const { workflowId, duration, reservation = "", constraints = {} } = this.request;
    if (!(waitMs >= 0)) throw new RangeError("waitMs must be 0 or more");
    const until = now() + waitMs + this.ttlMs; // The cluster ends the wait on time, unless it is unreachable.
    const request = {
      agent_id: agentId,
      agent_type: quota,
      workflow_id: workflowId,
      duration_ms: duration === undefined ? 0 : toMilliseconds(duration),
      [/^\d+$/.test(`${reservation}`) ? "reservation_id" : "reservation"]: `${reservation}`,
      constraints: Object.entries(constraints).map(([key, value]) => toConstraint(key, value)),
      resources: Object.fromEntries(Object.entries(resources).map(([kind, n]) => [kind, toCanonical(kind, n)])),
      priority: `PRIORITY_${priority}`,
      wait_ms: Math.min(Math.ceil(waitMs), 3660 * DAY_MS),
      lease_ttl_ms: this.ttlMs,
      renews_wait: true,
    };
    const { session } = await this.call("Allocator.OpenSession", {}, { signal: this.signal });
    // This call ignores the signal, because only its reply tells what to release.
    const outcome = this.call("Allocator.Allocate", { ...request, idempotency: { session, sequence: 1 } });
    const { granted, queued, rejected } = await outcome.finally(() => {
      // One attempt is enough, because an idle session expires.
      this.call("Allocator.CloseSession", { session }, { until: 0 }).catch(() => {});
    });
    if (rejected) throw new AllocationError(rejected.code, `${rejected.message}; ${rejected.remedy}`);
    if (granted) return granted.allocations[0];
    this.requestId = queued!.request_id;
    return this.waitForGrant(until);
  }

  private async waitForGrant(until: number): Promise<Allocation> {
    this.keepPlace().catch(() => {}); // It fails once the request has left the queue, which the poll reports.
    const poll = { request_id: this.requestId, wait_ms: this.intervalMs };
    const limits = { timeoutMs: poll.wait_ms + this.timeoutMs, until, signal: this.signal };
    while (now() < until) {
      const { pending, allocations } = await this.call("Notices.WaitForGrant", poll, limits);
      if (allocations.length) return allocations[0];
      if (!pending) break;
    }
    throw new AllocationError("NOT_GRANTED", `request ${this.requestId} timed out or was withdrawn`);
  }

  private async keepPlace(): Promise<void> {
    const { signal } = this.done;
    while ((await pause(this.intervalMs, signal)) && !this.grant) {
      const { sentAt } = await this.call("Allocator.RenewWait", this.place(), { until: Infinity, signal });
      this.pendingAt = sentAt;
    }
  }

  /** Continues after an abort, so that nobody else gets the resources while the work is stopping. */
  private async keepRenewing(grant: Grant): Promise<void> {
    const { signal } = this.done;
    while (await pause(this.intervalMs, signal)) await this.renew(grant, { until: Infinity, signal });
  }

  private async renew(grant: Grant, limits: Partial<Limits>): Promise<void> {
    // It has no idempotency value, because a replayed outcome would not extend the lease.
    const { allocation, sentAt } = await this.call("Allocator.Renew", this.holding(grant), limits);
    const expiresMs = Number(allocation.expires_ms);
    // A quota or reservation can impose an end, which cuts the last lease short.
    if (allocation.expires_ms !== allocation.ends_ms) this.clockOffsetMs = expiresMs - this.ttlMs - sentAt;
    const expiresAt = Math.min(sentAt + this.ttlMs, expiresMs - this.clockOffsetMs);
    this.safeUntil = expiresAt - this.ttlMs / 10; // Leaves the work time to stop.
    this.observe(allocation);
    this.checkExpiry();
  }

  private checkExpiry(): void {
    clearTimeout(this.timer);
    const leftMs = this.safeUntil - now();
    if (leftMs <= 0) this.lose("LEASE_UNCONFIRMED");
    else if (!this.lost.signal.aborted) this.timer = setTimeout(() => this.checkExpiry(), leftMs);
  }

  private async follow(grant: Grant): Promise<void> {
    const poll = { held: { [grant.id]: 0 }, wait_ms: 60_000 };
    const limits = { timeoutMs: poll.wait_ms + this.timeoutMs, until: Infinity, signal: this.lost.signal };
    while (!this.lost.signal.aborted) {
      const { changed } = await this.call("Notices.Follow", poll, limits);
      for (const allocation of changed) this.observe(allocation);
    }
  }

  private observe({ state, end_reason, replacement_id }: Allocation): void {
    if (replacement_id !== "0") this.replacementId = replacement_id;
    if (state === "STATE_PREEMPTING") this.lose("PREEMPTED");
    else if (state === "STATE_MIGRATING") this.lose("MIGRATED");
    else if (state !== "STATE_LIVE") this.lose(end_reason || "LOST");
  }

  private lose(code: string, cause?: unknown): void {
    this.lost.abort(new AllocationError(code, `allocation ${this.grant?.id} may no longer be used`, cause));
  }

  private async release(): Promise<void> {
    const release = (grant: Grant) => this.call("Allocator.Release", this.holding(grant)).catch(ignoreEnded);
    if (this.grant) {
      await release(this.grant);
    } else if (this.requestId) {
      await this.call("Allocator.Cancel", this.place()).catch(ignoreEnded);
      // The grant may have come before the cancellation.
      const { allocations } = await this.call("Notices.WaitForGrant", { request_id: this.requestId });
      await Promise.all(allocations.map(release));
    }
    if (this.replacementId) {
      const { allocation } = await this.call("Allocator.Get", { id: this.replacementId });
      if (allocation.state !== "STATE_ENDED") await release(allocation);
    }
  }

  private place() {
    return { request_id: this.requestId, agent_id: this.request.agentId };
  }

  private holding({ id, fencing_token }: Grant) {
    return { allocation_id: id, fencing_token, agent_id: this.request.agentId };
  }

  private call<M extends keyof Replies>(method: M, request: object, limits: Partial<Limits> = {}) {
    return this.cluster.call(method, request, { timeoutMs: this.timeoutMs, until: now() + this.ttlMs, ...limits });
  }
}

/** Sizes round up. Other amounts round down, so that three thirds fit. */
function toCanonical(kind: string, amount: number): number {
  if (!(amount > 0 && amount < 1e12)) throw new RangeError(`resources.${kind} must be above 0 and below 1e12`);
  if (/^(memory|disk)(\.|$)/.test(kind)) return Math.ceil(amount * 1024);
  return Math.max(1, Math.floor(amount * 1000 + 1e-6));
}

function toMilliseconds(duration: string): number {
  if (!/^(\d+(ms|[smhd]))+$/.test(duration)) throw new RangeError('duration must be text such as "90s" or "1h30m"');
  const parts = [...duration.matchAll(/(\d+)([a-z]+)/g)];
  return parts.reduce((sum, [, count, unit]) => sum + Number(count) * UNIT_MS[unit], 0);
}

function toConstraint(key: string, value: string | number | string[]) {
  if (/^\d+$/.test(key)) throw new TypeError('constraints must be an object such as { zone: "eu" }');
  if (Array.isArray(value)) return { key, operator: "OPERATOR_IN", values: value.map(String) };
  const [, sign = "==", operands] = /^(==|!=|[<>]=?)?(.*)$/s.exec(`${value}`)!;
  const values = operands.split(",").map((each) => each.trim());
  return { key, operator: `OPERATOR_${OPERATORS[sign]}`, values };
}

/** Returns false if the signal cut the pause short. */
function pause(ms: number, signal?: AbortSignal): Promise<boolean> {
  return sleep(ms, true, { signal }).catch(() => false);
}

function ignoreEnded(error: grpc.ServiceError): void {
  if (error.code !== grpc.status.NOT_FOUND && error.code !== grpc.status.FAILED_PRECONDITION) throw error;
}
