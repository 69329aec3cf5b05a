model_list:
  - model_name: gpt-4o
    litellm_params: { model: openai/gpt-4o, api_base: "http://127.0.0.1:4010/v1", api_key: none, rpm: 15 }
    model_info: { id: openai }
router_settings: { num_retries: 0 }
litellm_settings:
  callbacks: ["quotum.litellm.handler"]
