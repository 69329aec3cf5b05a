domain: llm
descriptors:
  - key: client
    rate_limit: { unit: minute, requests_per_unit: 15 }
