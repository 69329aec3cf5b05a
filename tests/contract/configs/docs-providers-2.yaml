preset: whole_limit
deployments:
  - model: gemini-2.5-flash
    upstream: https://generativelanguage.googleapis.com/v1beta
    api_key: os.environ/GEMINI_API_KEY
    limits: [{ unit: input_tokens, amount: 1000000, window: 60s }]
  - model: gemini-2.5-pro
    upstream: https://aiplatform.googleapis.com/v1beta1/projects/PROJECT/locations/global
    provider: vertex
    auth: google
    limits: [{ unit: tokens, amount: 500000, window: 60s }]
  - model: us.amazon.nova-pro-v1:0
    upstream: https://bedrock-runtime.us-east-1.amazonaws.com
    provider: bedrock
    auth: aws
    limits: [{ unit: tokens, amount: 400000, window: 60s }]
