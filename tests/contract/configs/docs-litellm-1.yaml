# config.yaml
model_list:
  - model_name: gpt-4o
    litellm_params: { model: openai/gpt-4o, tpm: 100000, rpm: 600 }
    model_info:
      id: gpt-4o-east
      # quotum: { provider: openai }       # if these are OpenAI's limits, count as it does
  - model_name: quotum-check               # for the check below; it calls no provider
    litellm_params: { model: openai/gpt-4o, api_key: none, mock_response: hello, rpm: 6 }
litellm_settings:
  callbacks: ["quotum.litellm.handler"]
