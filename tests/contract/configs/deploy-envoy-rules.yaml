domain: llm
descriptors:
  - key: tenant
    rate_limit: { unit: minute, requests_per_unit: 100000 }
