# quotum.yaml
preset: whole_limit
deployments:
  - model: gpt-4o
    upstream: https://api.openai.com/v1
    provider: openai
    api_key: os.environ/OPENAI_API_KEY
    limits: [{ unit: tokens, amount: 450000, window: 60s }, { unit: requests, amount: 5000, window: 60s }]
  - model: gpt-4o
    upstream: https://RESOURCE.openai.azure.com/openai/deployments/DEPLOYMENT?api-version=2024-10-21
    provider: azure
    api_key: os.environ/AZURE_OPENAI_API_KEY
    limits: [{ unit: tokens, amount: 100000, window: 60s }]
  - model: claude
    upstream: https://api.anthropic.com/v1
    upstream_model: claude-sonnet-4-5
    provider: anthropic
    api_key: os.environ/ANTHROPIC_API_KEY
    limits: [{ unit: input_tokens, amount: 450000, window: 60s }, { unit: output_tokens, amount: 90000, window: 60s }]
  - model: claude
    upstream: https://bedrock-runtime.us-east-1.amazonaws.com/anthropic/v1    # or /openai/v1 for other models
    upstream_model: us.anthropic.claude-sonnet-4-5-20250929-v1:0
    provider: bedrock
    auth: aws
    limits: [{ unit: tokens, amount: 200000, window: 60s }]
