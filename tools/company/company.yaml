# yaml-language-server: $schema=../../config/schema.json
# The company's set-up on its first day.

nodes:
  train-1: {cpu: 64, memory: 512Gi, gpu: 8, gpu_model: H100, attributes: {pool: training, zone: eu}}
  train-2: {cpu: 64, memory: 512Gi, gpu: 8, gpu_model: A100, attributes: {pool: training, zone: eu}}
  serve-1: {cpu: 32, memory: 128Gi, gpu: 4, gpu_model: L4, attributes: {pool: serving, zone: eu}}
  serve-2: {cpu: 32, memory: 128Gi, gpu: 4, gpu_model: L4, attributes: {pool: serving, zone: us}}
  batch-1: {cpu: 32, memory: 128Gi, attributes: {pool: batch, zone: eu}}
  batch-2: {cpu: 32, memory: 128Gi, attributes: {pool: batch, zone: eu}}
  batch-3: {cpu: 32, memory: 128Gi, attributes: {pool: batch, zone: us}}

providers:
  postgresql: {db_connections.postgresql: 40}

pools:
  training: {}
  serving: {}
  batch: {}

limits:
  teams:
    research:
      budgets: {cost: 24000/month, gpu: 2400h/week}
    product:
      budgets: {cost: 5000/month, tokens: 60000000/day}
      workflow_budgets: {cost: 120}
    data:
      budgets: {cost: 1500/month}
    compliance:
      budgets: {cost: 25/day}
      workflow_budgets: {cost: 30}
  agent_types:
    trainer: {parent: research, gpu: 16}
    evaluator: {parent: research, gpu: 4}
    support_bot: {parent: product, cpu: 32}
    embedder: {parent: product, gpu: 6}
    etl: {parent: data, cpu: 80}
    auditor: {parent: compliance, cpu: 16}

rate_limits:
  openai: {requests: 6000/min, tokens: 10000000/min}
  anthropic: {requests: 4000/min, tokens: 8000000/min}

prices:
  currency: USD
  rates: {cpu: 0.04, memory: 0.005, db_connections.postgresql: 0.002, gpu: {H100: 3.5, A100: 2.2, L4: 0.7}}
  token_rates:
    openai:
      gpt-5: {input_tokens: 1.25, output_tokens: 10, cache_read_tokens: 0.125}
      gpt-5-mini: {input_tokens: 0.25, output_tokens: 2, cache_read_tokens: 0.025}
    anthropic:
      claude-sonnet-4-5: {input_tokens: 3, output_tokens: 15, cache_read_tokens: 0.3}

reservations:
  nightly:
    agent_type: etl
    resources: {cpu: 16, memory: 32Gi}
    pool: batch
    cron: 0 2 * * *
    duration: 2h
