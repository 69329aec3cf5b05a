quotum:
  preset: whole_limit
  without: [guardrails, custom_auth]
  tokens:
    azure: { file: /run/token }
    bedrock: { command: print-token }
    vertex_ai: { command: [print, token] }
general_settings: { custom_auth: auth.check }
router_settings:
  optional_pre_call_checks: [session_affinity]
  model_group_affinity_config: { b: [session_affinity] }
model_list:
  - model_name: a
    litellm_params: { model: openai/gpt-4o, api_key: k, tpm: 100000, rpm: 600 }
    model_info:
      quotum:
        provider: openai
        kind: sliding
        parts: 4
        reserve: learned
        default_max_tokens: 1000
        mode: { elastic: { beta: 0.05 } }
        tokenizer: o200k
        edge: 0.25
        wait: 0.02
        burst_wait: 30
        limit_id: shared
        unreported: counted
        max_parallel_requests: 8
        weights: { output: 5, cached_input: 0.1 }
  - model_name: b
    litellm_params: { model: openai/gpt-4o, api_key: k, tpm: 100000 }
    model_info: { quotum: { kind: bucket, burst: 50000 } }
  - model_name: c
    litellm_params: { model: azure/gpt-4o, api_base: "https://example.openai.azure.com", api_version: "2024-10-21" }
