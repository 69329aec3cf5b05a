quotum: { without: [guardrails, custom_auth] }
