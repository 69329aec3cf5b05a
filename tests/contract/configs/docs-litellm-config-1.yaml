quotum:
  tokens:
    bedrock: { file: /run/secrets/bedrock-token }     # a sidecar writes it
    azure: { command: [az, account, get-access-token, --resource, "https://cognitiveservices.azure.com"] }
