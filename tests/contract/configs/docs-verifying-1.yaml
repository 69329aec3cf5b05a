model_list:
  - model_name: test
    litellm_params: { model: openai/test, api_base: "http://127.0.0.1:4010/v1", api_key: none, tpm: 100000 }
router_settings:
  optional_pre_call_checks: [enforce_model_rate_limits]
