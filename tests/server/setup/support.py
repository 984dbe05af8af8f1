"""A set-up file with every section, and ways to apply text and read the result."""

import json

from raftalloc.api.json_form import to_json
from raftalloc.api.v1 import quotas_pb2, reservations_pb2

FLEET = """
policies:
  scheduling: {preemption_enabled: true}
prices:
  currency: USD
  rates: {cpu: 0.04, "gpu:A100": 3.5, disk: 0.073/month}
  token_rates:
    openai: {input_tokens: 2.5, gpt-4.1: {output_tokens: 8}}
  changes:
    2027-02-01: {rates: {cpu: 0.05}}
limits:
  teams:
    risk: {cpu: 32, budgets: {cost: 500/month, gpu: 100m/day}, workflow_budgets: {cost: 5}}
  agent_types:
    audit: {parent: risk, cpu: 8, api_quota: 10000/day}
pools:
  secure: {dedicated_to: [risk]}
  burst: {template: {cpu: 8}, max_nodes: 3}
nodes:
  box: {cpu: 16, memory: 64, gpu: 2, gpu_model: A100, attributes: {pool: secure}}
providers:
  openai: {api_quota: 600/min}
rate_limits:
  openai:
    requests: [500/min, 10000/day]
    breaker: false
    quotas:
      audit: {concurrency: 4}
reservations:
  nightly: {agent_type: audit, resources: {cpu: 8}, cron: "0 2 1 1 *", duration: 2h, start_time: 2090-01-01}
roles:
  custom:
    drainer: [view, manage-nodes]
bindings:
  ci: drainer
  worker: [{role: agent, quota: risk, max_priority: critical}]
default_role: none
principal_limits:
  worker: {pending: 100}
"""


def apply_text(manager, path, text, **options):
    """Apply text or bytes as a file, and return the title of each change."""
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    return [change.title for change in manager.apply_config(path, **options)]


def read_through_api(manager):
    """Return the stored settings without the exporter, so that one that it drops is noticed."""
    client, run = manager.asynchronous.client, manager.run
    access = run(client.access.list_access())
    nodes = run(client.fleet.list_nodes()).nodes
    for node in nodes:
        node.ClearField("moved")
        node.ClearField("reserved")
    quotas = []
    for each in run(client.quotas.list_quotas(quotas_pb2.ListQuotasRequest())).quotas:
        each.allowance.budgets.sort(key=str)
        limits = {kind.kind: kind.limit for kind in each.kinds if kind.limited}
        quotas.append(
            quotas_pb2.QuotaNode(
                name=each.agent_type,
                parent=each.parent,
                weight=each.weight,
                limits=limits,
                allowance=each.allowance,
            )
        )
    reservations = run(
        client.reservations.list(reservations_pb2.ListReservationsRequest())
    ).reservations
    messages = [
        run(client.queue.get_queue()).settings,
        run(client.analytics.get_prices()).prices,
        *(*nodes, *quotas, *access.bindings, *access.roles, *access.limits),
        *(each.spec for each in run(client.pools.list_pools()).pools),
        *(each.limit for each in run(client.throttle.list_limits()).limits),
        *(each.definition for each in reservations if each.name),
    ]
    return access.default_role, sorted(json.dumps(to_json(each)) for each in messages)
