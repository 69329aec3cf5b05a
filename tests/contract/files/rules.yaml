domain: api
descriptors:
  - key: user
    detailed_metric: true
    value_to_metric: true
    metadata: { plan: free }
    rate_limit: { name: users, unit: minute, requests_per_unit: 10 }
    descriptors:
      - key: path
        value: /files/*
        share_threshold: true
        rate_limit: { unit: second, requests_per_unit: 5, replaces: [{ name: users }] }
  - { key: team, shadow_mode: true, rate_limit: { unit: hour, requests_per_unit: 100 } }
  - { key: tenant, quota_mode: true, rate_limit: { unit: day, requests_per_unit: 1000 } }
  - { key: internal, rate_limit: { unlimited: true } }
