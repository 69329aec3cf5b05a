# rules.yaml
domain: llm
descriptors:
  - key: tenant                            # each value of this key has its own count
    rate_limit: { unit: minute, requests_per_unit: 100000 }
