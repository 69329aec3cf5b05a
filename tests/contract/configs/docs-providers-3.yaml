preset: whole_limit
deployments:
  - model: gpt-oss
    upstream: https://bedrock-runtime.eu-west-1.amazonaws.com/openai/v1
    upstream_model: openai.gpt-oss-120b-1:0
    provider: bedrock
    auth: aws
    limits: [{ unit: tokens, amount: 100000, window: 60s }]
  - model: gpt-4o
    upstream: https://NAME.openai.azure.com/openai/v1
    provider: azure
    auth: azure
    limits: [{ unit: tokens, amount: 100000, window: 60s }]
  - model: gemini
    upstream: https://aiplatform.googleapis.com/v1/projects/PROJECT/locations/global/endpoints/openapi
    upstream_model: google/gemini-2.5-flash
    provider: vertex
    auth: google
    limits: [{ unit: tokens, amount: 100000, window: 60s }]
