model_list:
  - model_name: gpt-4o
    # In a pod, api_base is always http://127.0.0.1:4100/v1.
    litellm_params: { model: openai/gpt-4o, api_base: os.environ/SIDECAR, api_key: the-providers-key }
router_settings: { num_retries: 0, disable_cooldowns: true }
