missing_label: reject
callers:
  - { each: team, models: [gpt-4o-mini] }
  - { each: team, only: research, models: [gpt-*] }
  - { each: user, only: contractor-7, blocked: true }
