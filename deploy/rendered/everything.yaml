# helm template --no-hooks quotum deploy/chart, case `everything` of tests/manifests/check.py; written by it.
apiVersion: v1
data:
  quotum.yaml: "# quotum's configuration: deployments and their limits. The manifests set names, ports, seeds and keys\n# through environment variables. Pods reload this file within two minutes of `kubectl apply`. If it is\n# invalid, they keep the previous version and report the error in the log and in `quotum status`.\n# To validate it first: quotum check-config --offline quotum.yaml\nproxy:\n  credentials_file: /etc/quotum/proxy/credentials\n  max_bodies: 256MiB # Keep the container's memory limit 256Mi above this.\ndeployments:\n  - id: gpt-4o-eastus\n    model: gpt-4o # The model name that callers use.\n    upstream: https://api.openai.com/v1\n    # provider: openai # Recommended: count tokens as the provider does (docs/providers.md).\n    api_key: os.environ/UPSTREAM_API_KEY # From the Secret with the upstream API keys.\n    limits:\n      - { unit: tokens, amount: 100000, window: 60s }\n      - { unit: requests, amount: 900, window: 60s }\n"
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
---
apiVersion: v1
data:
  quotum.json: "{\n \"uid\": \"quotum\",\n \"title\": \"quotum\",\n \"tags\": [\n  \"quotum\"\n ],\n \"timezone\": \"browser\",\n \"schemaVersion\": 39,\n \"version\": 1,\n \"editable\": true,\n \"refresh\": \"30s\",\n \"time\": {\n  \"from\": \"now-1h\",\n  \"to\": \"now\"\n },\n \"templating\": {\n  \"list\": [\n   {\n    \"name\": \"datasource\",\n    \"label\": \"Data source\",\n    \"type\": \"datasource\",\n    \"query\": \"prometheus\",\n    \"current\": {}\n   },\n   {\n    \"name\": \"namespace\",\n    \"label\": \"Namespace\",\n    \"type\": \"query\",\n    \"datasource\": {\n     \"type\": \"prometheus\",\n     \"uid\": \"${datasource}\"\n    },\n    \"definition\": \"label_values({__name__=~\\\"quotum_limit|quotum_in_flight_limit\\\"}, namespace)\",\n    \"query\": {\n     \"query\": \"label_values({__name__=~\\\"quotum_limit|quotum_in_flight_limit\\\"}, namespace)\",\n     \"refId\": \"namespace\"\n    },\n    \"refresh\": 2,\n    \"includeAll\": true,\n    \"multi\": true,\n\
    \    \"allValue\": \".*\",\n    \"current\": {\n     \"text\": \"All\",\n     \"value\": \"$__all\"\n    }\n   },\n   {\n    \"name\": \"deployment\",\n    \"label\": \"Deployment\",\n    \"type\": \"query\",\n    \"datasource\": {\n     \"type\": \"prometheus\",\n     \"uid\": \"${datasource}\"\n    },\n    \"definition\": \"label_values({__name__=~\\\"quotum_limit|quotum_in_flight_limit|quotum_requests_total\\\"}, deployment)\",\n    \"query\": {\n     \"query\": \"label_values({__name__=~\\\"quotum_limit|quotum_in_flight_limit|quotum_requests_total\\\"}, deployment)\",\n     \"refId\": \"deployment\"\n    },\n    \"refresh\": 2,\n    \"includeAll\": true,\n    \"multi\": true,\n    \"allValue\": \".*\",\n    \"current\": {\n     \"text\": \"All\",\n     \"value\": \"$__all\"\n    }\n   },\n   {\n    \"name\": \"model\",\n    \"label\": \"Model\",\n    \"type\": \"query\",\n    \"datasource\": {\n     \"type\": \"prometheus\",\n     \"uid\": \"${datasource}\"\n    },\n    \"definition\"\
    : \"label_values(quotum_requests_total, model)\",\n    \"query\": {\n     \"query\": \"label_values(quotum_requests_total, model)\",\n     \"refId\": \"model\"\n    },\n    \"refresh\": 2,\n    \"includeAll\": true,\n    \"multi\": true,\n    \"allValue\": \".*\",\n    \"current\": {\n     \"text\": \"All\",\n     \"value\": \"$__all\"\n    }\n   },\n   {\n    \"name\": \"team\",\n    \"label\": \"Team\",\n    \"type\": \"query\",\n    \"datasource\": {\n     \"type\": \"prometheus\",\n     \"uid\": \"${datasource}\"\n    },\n    \"definition\": \"label_values(quotum_team_requests_total, team)\",\n    \"query\": {\n     \"query\": \"label_values(quotum_team_requests_total, team)\",\n     \"refId\": \"team\"\n    },\n    \"refresh\": 2,\n    \"includeAll\": true,\n    \"multi\": true,\n    \"allValue\": \".*\",\n    \"current\": {\n     \"text\": \"All\",\n     \"value\": \"$__all\"\n    }\n   }\n  ]\n },\n \"annotations\": {\n  \"list\": []\n },\n \"panels\": [\n  {\n   \"id\": 30,\n\
    \   \"title\": \"Traffic\",\n   \"type\": \"row\",\n   \"collapsed\": false,\n   \"gridPos\": {\n    \"h\": 1,\n    \"w\": 24,\n    \"x\": 0,\n    \"y\": 0\n   },\n   \"panels\": [],\n   \"targets\": []\n  },\n  {\n   \"id\": 17,\n   \"title\": \"Requests by status\",\n   \"description\": \"Client requests by their final status. 429 is a rate limit, and 499 means that the client disconnected.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 1\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"reqps\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum by (status) (rate(quotum_requests_total{namespace=~\\\
    \"$namespace\\\",model=~\\\"$model\\\",deployment=~\\\"$deployment(/.*)?\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"{{status}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 18,\n   \"title\": \"Requests by model and deployment\",\n   \"description\": \"The deployment is empty if none was chosen, for example because a caller's limit rejected the request.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 1\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"reqps\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum by (model, deployment) (rate(quotum_requests_total{namespace=~\\\
    \"$namespace\\\",model=~\\\"$model\\\",deployment=~\\\"$deployment(/.*)?\\\",model!=\\\"\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"{{model}} {{deployment}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 19,\n   \"title\": \"Request duration\",\n   \"description\": \"Time from the arrival of a forwarded request to the end of its response, including queueing and retries.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 9\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"s\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"histogram_quantile(0.5, sum by (le, model, deployment)\
    \ (rate(quotum_request_duration_seconds_bucket{namespace=~\\\"$namespace\\\",model=~\\\"$model\\\",deployment=~\\\"$deployment(/.*)?\\\"}[$__rate_interval])))\",\n     \"legendFormat\": \"p50 {{model}} {{deployment}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"histogram_quantile(0.95, sum by (le, model, deployment) (rate(quotum_request_duration_seconds_bucket{namespace=~\\\"$namespace\\\",model=~\\\"$model\\\",deployment=~\\\"$deployment(/.*)?\\\"}[$__rate_interval])))\",\n     \"legendFormat\": \"p95 {{model}} {{deployment}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 20,\n   \"title\": \"Time to first token\",\n   \"description\": \"For streams, time from the arrival of the request to the first generated text.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 9\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\"\
    : \"s\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"histogram_quantile(0.5, sum by (le, model, deployment) (rate(quotum_time_to_first_token_seconds_bucket{namespace=~\\\"$namespace\\\",model=~\\\"$model\\\",deployment=~\\\"$deployment(/.*)?\\\"}[$__rate_interval])))\",\n     \"legendFormat\": \"p50 {{model}} {{deployment}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"histogram_quantile(0.95, sum by (le, model, deployment) (rate(quotum_time_to_first_token_seconds_bucket{namespace=~\\\"$namespace\\\",model=~\\\"$model\\\",deployment=~\\\"$deployment(/.*)?\\\"}[$__rate_interval])))\",\n     \"legendFormat\": \"p95 {{model}} {{deployment}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 21,\n   \"title\": \"Input tokens per minute\",\n \
    \  \"description\": \"Prompt tokens. The cached tokens are part of the total.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 17\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"60 * sum by (model, deployment) (rate(quotum_tokens_total{namespace=~\\\"$namespace\\\",model=~\\\"$model\\\",deployment=~\\\"$deployment(/.*)?\\\",type=\\\"input\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"{{model}} {{deployment}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"60 * sum by (model, deployment) (rate(quotum_tokens_total{namespace=~\\\
    \"$namespace\\\",model=~\\\"$model\\\",deployment=~\\\"$deployment(/.*)?\\\",type=\\\"cached_input\\\"}[$__rate_interval])) > 0\",\n     \"legendFormat\": \"cached {{model}} {{deployment}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 22,\n   \"title\": \"Output tokens per minute\",\n   \"description\": \"Generated tokens, including reasoning.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 17\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"60 * sum by (model, deployment) (rate(quotum_tokens_total{namespace=~\\\"$namespace\\\
    \",model=~\\\"$model\\\",deployment=~\\\"$deployment(/.*)?\\\",type=\\\"output\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"{{model}} {{deployment}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 23,\n   \"title\": \"Requests in flight\",\n   \"description\": \"Client requests whose response has not ended, for all models.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 25\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum(quotum_active_requests{namespace=~\\\"$namespace\\\"})\",\n     \"legendFormat\": \"all pods\"\
    \n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"sum by (pod) (quotum_active_requests{namespace=~\\\"$namespace\\\"})\",\n     \"legendFormat\": \"{{pod}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 24,\n   \"title\": \"Server errors\",\n   \"description\": \"Requests that ended with a 5xx status, after any retries and fallbacks.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 25\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"reqps\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum by (model, deployment, status) (rate(quotum_requests_total{namespace=~\\\"$namespace\\\
    \",model=~\\\"$model\\\",deployment=~\\\"$deployment(/.*)?\\\",status=~\\\"5..\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"{{status}} {{model}} {{deployment}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 31,\n   \"title\": \"Teams\",\n   \"type\": \"row\",\n   \"collapsed\": false,\n   \"gridPos\": {\n    \"h\": 1,\n    \"w\": 24,\n    \"x\": 0,\n    \"y\": 33\n   },\n   \"panels\": [],\n   \"targets\": []\n  },\n  {\n   \"id\": 26,\n   \"title\": \"Requests by team\",\n   \"description\": \"Requests of callers that have the label `team`, for all models, and those of them that got 429. Prometheus gets these metrics only with the metrics key: docs/kubernetes.md, Monitoring.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 34\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"noValue\": \"No team has sent requests, or Prometheus\
    \ lacks the metrics key\",\n     \"unit\": \"reqps\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum by (team) (rate(quotum_team_requests_total{namespace=~\\\"$namespace\\\",team=~\\\"$team\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"{{team}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"sum by (team) (rate(quotum_team_requests_total{namespace=~\\\"$namespace\\\",team=~\\\"$team\\\",status=\\\"429\\\"}[$__rate_interval])) > 0\",\n     \"legendFormat\": \"429 {{team}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 25,\n   \"title\": \"Cost by team\",\n   \"description\": \"Estimated dollars in the selected time range, for models with a price. `quotum usage` gives exact totals. Prometheus gets these metrics only with the metrics\
    \ key: docs/kubernetes.md, Monitoring.\",\n   \"type\": \"bargauge\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 34\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"noValue\": \"No team has sent requests, or Prometheus lacks the metrics key\",\n     \"unit\": \"currencyUSD\",\n     \"min\": 0,\n     \"color\": {\n      \"mode\": \"palette-classic\"\n     }\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"orientation\": \"horizontal\",\n    \"displayMode\": \"basic\",\n    \"reduceOptions\": {\n     \"calcs\": [\n      \"lastNotNull\"\n     ]\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sort_desc(sum by (team) (increase(quotum_team_cost_usd_total{namespace=~\\\"$namespace\\\",team=~\\\"$team\\\"}[$__range])))\",\n     \"legendFormat\": \"{{team}}\",\n     \"instant\": true\n    }\n   ]\n  },\n  {\n\
    \   \"id\": 27,\n   \"title\": \"Input tokens per minute by team\",\n   \"description\": \"Prompt tokens for all models, including cached ones. Prometheus gets these metrics only with the metrics key: docs/kubernetes.md, Monitoring.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 42\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"noValue\": \"No team has sent requests, or Prometheus lacks the metrics key\",\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"60 * sum by (team) (rate(quotum_team_tokens_total{namespace=~\\\"$namespace\\\",team=~\\\"$team\\\",type=\\\
    \"input\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"{{team}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 28,\n   \"title\": \"Output tokens per minute by team\",\n   \"description\": \"Generated tokens for all models. Prometheus gets these metrics only with the metrics key: docs/kubernetes.md, Monitoring.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 42\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"noValue\": \"No team has sent requests, or Prometheus lacks the metrics key\",\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"60 * sum by (team) (rate(quotum_team_tokens_total{namespace=~\\\
    \"$namespace\\\",team=~\\\"$team\\\",type=\\\"output\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"{{team}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 32,\n   \"title\": \"Limits\",\n   \"type\": \"row\",\n   \"collapsed\": false,\n   \"gridPos\": {\n    \"h\": 1,\n    \"w\": 24,\n    \"x\": 0,\n    \"y\": 50\n   },\n   \"panels\": [],\n   \"targets\": []\n  },\n  {\n   \"id\": 1,\n   \"title\": \"Limit and usage\",\n   \"description\": \"The limit of the current window, and the amount that all pods have reserved and not refunded. Deployments without a quota have no limit line.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 51\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n\
    \     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"max by (deployment, unit, window) (quotum_limit{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"}) < 2^41\",\n     \"legendFormat\": \"limit {{deployment}} {{unit}} {{window}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"max by (deployment, unit, window) (quotum_used{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"})\",\n     \"legendFormat\": \"used {{deployment}} {{unit}} {{window}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 4,\n   \"title\": \"Admitted and rejected requests\",\n   \"description\": \"exhausted: too little quota is left. too_large: the request fits into no window. unreachable: the pod has no share, or unreachable pods hold the quota. upstream_*: the upstream is paused or unreachable.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\"\
    ,\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 51\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"reqps\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum by (deployment) (rate(quotum_admitted_total{unit=\\\"requests\\\",namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"}[$__rate_interval])) or sum by (deployment) (rate(quotum_upstream_responses_total{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment(/.*)?\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"admitted {{deployment}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"sum by (deployment, reason) (rate(quotum_refused_total{namespace=~\\\"$namespace\\\",deployment=~\\\
    \"$deployment\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"{{reason}} {{deployment}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 14,\n   \"title\": \"Budgets\",\n   \"description\": \"Each deployment's budget, and what all pods have spent or reserved in its current window.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 59\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"currencyUSD\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"max by (budget, window) (quotum_budget_used_dollars{namespace=~\\\"$namespace\\\"})\",\n     \"legendFormat\": \"spent {{budget}} ({{window}})\"\
    \n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"max by (budget, window) (quotum_budget_limit_dollars{namespace=~\\\"$namespace\\\"})\",\n     \"legendFormat\": \"budget {{budget}} ({{window}})\"\n    }\n   ]\n  },\n  {\n   \"id\": 16,\n   \"title\": \"Concurrency limits\",\n   \"description\": \"Requests that hold or wait for a slot on all pods, and max_parallel_requests. Uncovered requests may be over the limit.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 59\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\"\
    : \"max by (deployment) (quotum_in_flight_limit{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"})\",\n     \"legendFormat\": \"limit {{deployment}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"sum by (deployment) (quotum_in_flight{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"})\",\n     \"legendFormat\": \"in flight {{deployment}}\"\n    },\n    {\n     \"refId\": \"C\",\n     \"expr\": \"sum by (deployment) (quotum_in_flight_waiting{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"})\",\n     \"legendFormat\": \"queued {{deployment}}\"\n    },\n    {\n     \"refId\": \"D\",\n     \"expr\": \"sum by (deployment) (quotum_in_flight_uncovered{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"}) > 0\",\n     \"legendFormat\": \"uncovered {{deployment}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 5,\n   \"title\": \"Wait\",\n   \"description\": \"Time that requests spent queued for quota before they were admitted or rejected.\"\
    ,\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 67\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"s\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"histogram_quantile(0.5, sum by (le) (rate(quotum_wait_seconds_bucket{namespace=~\\\"$namespace\\\"}[$__rate_interval])))\",\n     \"legendFormat\": \"p50\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"histogram_quantile(0.99, sum by (le) (rate(quotum_wait_seconds_bucket{namespace=~\\\"$namespace\\\"}[$__rate_interval])))\",\n     \"legendFormat\": \"p99\"\n    }\n   ]\n  },\n  {\n   \"id\": 29,\n   \"title\": \"\
    Dry run\",\n   \"description\": \"Requests that a limit in observe mode would have rejected. They were served.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 67\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"reqps\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum by (deployment, limit) (rate(quotum_would_refuse_total{namespace=~\\\"$namespace\\\",each=\\\"\\\",deployment=~\\\"$deployment\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"{{deployment}}: {{limit}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"sum by (each, limit) (rate(quotum_would_refuse_total{namespace=~\\\
    \"$namespace\\\",each!=\\\"\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"each {{each}}: {{limit}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 13,\n   \"title\": \"Upstreams\",\n   \"description\": \"Requests sent to upstreams, by outcome. See docs/metrics.md, Upstream outcomes.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 75\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"reqps\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum by (deployment, outcome) (rate(quotum_upstream_responses_total{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment(/.*)?\\\"}[$__rate_interval]))\"\
    ,\n     \"legendFormat\": \"{{deployment}} {{outcome}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 15,\n   \"title\": \"Tracked callers\",\n   \"description\": \"Callers in the current window of each long limit, as a part of node.max_callers. At 100%, new callers are rejected.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 75\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"percentunit\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"max by (each, unit, window) (quotum_callers_fill_ratio{namespace=~\\\"$namespace\\\"})\",\n     \"legendFormat\": \"{{each}} {{unit}} ({{window}})\"\
    \n    }\n   ]\n  },\n  {\n   \"id\": 33,\n   \"title\": \"Cluster\",\n   \"type\": \"row\",\n   \"collapsed\": false,\n   \"gridPos\": {\n    \"h\": 1,\n    \"w\": 24,\n    \"x\": 0,\n    \"y\": 83\n   },\n   \"panels\": [],\n   \"targets\": []\n  },\n  {\n   \"id\": 2,\n   \"title\": \"Spendable\",\n   \"description\": \"The quota that each pod can spend without requesting more from a peer. The sum over all pods plus the usage equals the limit.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 84\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\"\
    : \"A\",\n     \"expr\": \"sum by (deployment, unit, window, pod) (quotum_spendable{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"}) unless on (deployment, unit, window) quotum_limit{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"} == 2^41\",\n     \"legendFormat\": \"{{pod}} {{deployment}} {{unit}} {{window}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 3,\n   \"title\": \"Unused quota\",\n   \"description\": \"Unused quota that a pod does not hold itself, split by whether it is with reachable peers or unavailable.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 84\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n  \
    \  \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"max by (deployment, unit, window, reachable) (quotum_margin{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"}) < 1e12\",\n     \"legendFormat\": \"reachable={{reachable}} {{deployment}} {{unit}} {{window}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"max by (deployment, unit, window) (quotum_rights_unreachable{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"}) unless on (deployment, unit, window) quotum_limit{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"} == 2^41\",\n     \"legendFormat\": \"unreachable {{deployment}} {{unit}} {{window}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 10,\n   \"title\": \"Uncovered and overshoot\",\n   \"description\": \"uncovered: usage that no quota was left to cover. overshoot: usage over the limit that the mode allows. bound: the maximum overshoot per window.\",\n   \"type\": \"\
    timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 92\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum by (deployment, unit, window) (increase(quotum_uncovered_total{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"uncovered {{deployment}} {{unit}} {{window}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"sum by (deployment, unit, window) (increase(quotum_overshoot_total{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"}[$__rate_interval]))\",\n  \
    \   \"legendFormat\": \"overshoot {{deployment}} {{unit}} {{window}}\"\n    },\n    {\n     \"refId\": \"C\",\n     \"expr\": \"max by (deployment, unit, window) (quotum_overshoot_bound{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"})\",\n     \"legendFormat\": \"bound {{deployment}} {{unit}} {{window}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 8,\n   \"title\": \"Peers\",\n   \"description\": \"Reachable and unreachable peers, and those whose share is taken over, as seen by each pod.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 92\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n\
    \    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum by (pod, reachable) (quotum_peers{namespace=~\\\"$namespace\\\"})\",\n     \"legendFormat\": \"{{pod}} reachable={{reachable}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"max by (pod) (quotum_pods_reclaimed{namespace=~\\\"$namespace\\\"}) > 0\",\n     \"legendFormat\": \"{{pod}} taken over\"\n    }\n   ]\n  },\n  {\n   \"id\": 6,\n   \"title\": \"Staleness\",\n   \"description\": \"Time since the last message from a peer. Normally the gossip interval plus network delay. It keeps growing while a peer is unreachable.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 100\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"s\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n \
    \    \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"max by (pod) (quotum_staleness_seconds{namespace=~\\\"$namespace\\\"})\",\n     \"legendFormat\": \"{{pod}}, stalest peer\"\n    }\n   ]\n  },\n  {\n   \"id\": 7,\n   \"title\": \"Clock skew\",\n   \"description\": \"A peer's clock minus the pod's own. Limits are guaranteed up to 2 s. A pod that is further off takes no share.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 100\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"s\"\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\
    \n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"max by (pod) (quotum_clock_skew_seconds{namespace=~\\\"$namespace\\\"})\",\n     \"legendFormat\": \"{{pod}} max\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"min by (pod) (quotum_clock_skew_seconds{namespace=~\\\"$namespace\\\"})\",\n     \"legendFormat\": \"{{pod}} min\"\n    }\n   ]\n  },\n  {\n   \"id\": 9,\n   \"title\": \"Blocked pods\",\n   \"description\": \"1 for each replica that prevents a pod from getting its share. Run quotum status to see the reason and the fix.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 108\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\"\
    : \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"max by (pod, replica) (quotum_roster_blocked{namespace=~\\\"$namespace\\\"})\",\n     \"legendFormat\": \"{{pod}} waits for {{replica}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"max by (pod, peer_name) (quotum_budget_share_blocked{namespace=~\\\"$namespace\\\"}) > 0\",\n     \"legendFormat\": \"{{pod}} borrows budgets because of {{peer_name}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 11,\n   \"title\": \"Dropped gossip\",\n   \"description\": \"Gossip datagrams dropped, by reason. See docs/alerts.md, QuotumFramesRejected.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 108\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n\
    \    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum by (pod, reason) (rate(quotum_frames_rejected_total{namespace=~\\\"$namespace\\\"}[$__rate_interval])) > 0\",\n     \"legendFormat\": \"{{pod}} {{reason}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 12,\n   \"title\": \"Estimates, configuration and discovery\",\n   \"description\": \"The median of |reserved - used| / reserved, responses without usage, limits that differ between pods, rejected configurations, and pods whose discovery fell back to DNS.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 116\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"\
    short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"histogram_quantile(0.5, sum by (le, way) (rate(quotum_estimate_error_bucket{namespace=~\\\"$namespace\\\"}[$__rate_interval])))\",\n     \"legendFormat\": \"estimate {{way}} p50\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"sum by (reason) (rate(quotum_unreported_total{namespace=~\\\"$namespace\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"unreported {{reason}}\"\n    },\n    {\n     \"refId\": \"C\",\n     \"expr\": \"max by (deployment) (quotum_config_mismatch{namespace=~\\\"$namespace\\\",deployment=~\\\"$deployment\\\"})\",\n     \"legendFormat\": \"mismatch {{deployment}}\"\n    },\n    {\n     \"refId\": \"D\",\n     \"expr\": \"max by (pod) (quotum_config_refused{namespace=~\\\
    \"$namespace\\\"})\",\n     \"legendFormat\": \"rejected configuration {{pod}}\"\n    },\n    {\n     \"refId\": \"E\",\n     \"expr\": \"max by (pod) (quotum_discovery_fallback{namespace=~\\\"$namespace\\\"})\",\n     \"legendFormat\": \"discovery fell back {{pod}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 34,\n   \"title\": \"Rejections below a limit\",\n   \"description\": \"Requests rejected while much of their limit was unavailable. The deployment is empty for callers' limits and budgets.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 116\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"reqps\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n\
    \   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum by (pod, deployment) (rate(quotum_refused_below_limit_total{namespace=~\\\"$namespace\\\"}[$__rate_interval]))\",\n     \"legendFormat\": \"{{pod}} {{deployment}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 35,\n   \"title\": \"Memory\",\n   \"description\": \"Resident memory of each process, including any host application.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 0,\n    \"y\": 124\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"bytes\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"max by (pod) (quotum_process_resident_memory_bytes{namespace=~\\\
    \"$namespace\\\"})\",\n     \"legendFormat\": \"{{pod}}\"\n    }\n   ]\n  },\n  {\n   \"id\": 36,\n   \"title\": \"Versions and starts\",\n   \"description\": \"Pods by version, and those that started in the last five minutes.\",\n   \"type\": \"timeseries\",\n   \"datasource\": {\n    \"type\": \"prometheus\",\n    \"uid\": \"${datasource}\"\n   },\n   \"gridPos\": {\n    \"h\": 8,\n    \"w\": 12,\n    \"x\": 12,\n    \"y\": 124\n   },\n   \"fieldConfig\": {\n    \"defaults\": {\n     \"unit\": \"short\",\n     \"min\": 0\n    },\n    \"overrides\": []\n   },\n   \"options\": {\n    \"legend\": {\n     \"displayMode\": \"list\",\n     \"placement\": \"bottom\"\n    },\n    \"tooltip\": {\n     \"mode\": \"multi\"\n    }\n   },\n   \"targets\": [\n    {\n     \"refId\": \"A\",\n     \"expr\": \"sum by (version) (quotum_build_info{namespace=~\\\"$namespace\\\"})\",\n     \"legendFormat\": \"{{version}}\"\n    },\n    {\n     \"refId\": \"B\",\n     \"expr\": \"sum(time() - quotum_process_start_time_seconds{namespace=~\\\
    \"$namespace\\\"} < bool 300)\",\n     \"legendFormat\": \"just started\"\n    }\n   ]\n  }\n ]\n}\n"
kind: ConfigMap
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
    grafana_dashboard: '1'
  name: quotum-dashboard
---
apiVersion: apps/v1
kind: Deployment
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
spec:
  minReadySeconds: 10
  selector:
    matchLabels:
      app.kubernetes.io/instance: quotum
      app.kubernetes.io/name: quotum
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
    type: RollingUpdate
  template:
    metadata:
      annotations:
        checksum/upstream: 53b317ab85f01aba616115b20e05146fecb210be22aec75b1da426212d0043db
        example.com/team: platform
      labels:
        app.kubernetes.io/instance: quotum
        app.kubernetes.io/name: quotum
    spec:
      affinity:
        nodeAffinity: {}
      automountServiceAccountToken: true
      containers:
      - args:
        - serve
        env:
        - name: QUOTUM_PODS
          value: app.kubernetes.io/name=quotum,app.kubernetes.io/instance=quotum
        - name: QUOTUM_CONTAINER
          value: quotum
        - name: QUOTUM_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: QUOTUM_CONFIG
          value: /etc/quotum/config/quotum.yaml
        - name: QUOTUM_NODE
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: QUOTUM_CLUSTER
          value: quotum
        - name: QUOTUM_GOSSIP_ADVERTISE
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: QUOTUM_SEEDS
          value: quotum-headless:7946
        - name: QUOTUM_GOSSIP_KEY_FILE
          value: /etc/quotum/gossip/gossip.key
        - name: QUOTUM_METRICS_CREDENTIALS_FILE
          value: /etc/quotum/metrics/key
        - name: QUOTUM_LINGER
          value: 5s
        - name: QUOTUM_DRAIN
          value: 100s
        - name: QUOTUM_STATE_DIR
          value: /var/lib/quotum
        - name: QUOTUM_USAGE_LOG
          value: stdout
        - name: RUST_LOG
          value: debug
        envFrom:
        - secretRef:
            name: quotum-upstream
            optional: true
        image: quotum:0.9.0
        imagePullPolicy: IfNotPresent
        livenessProbe:
          failureThreshold: 6
          httpGet:
            path: /livez
            port: admin
          periodSeconds: 10
          timeoutSeconds: 5
        name: quotum
        ports:
        - containerPort: 4000
          name: proxy
          protocol: TCP
        - containerPort: 9090
          name: admin
          protocol: TCP
        - containerPort: 7946
          name: gossip
          protocol: UDP
        readinessProbe:
          failureThreshold: 2
          httpGet:
            path: /readyz
            port: admin
          periodSeconds: 2
          timeoutSeconds: 2
        resources:
          limits:
            memory: 512Mi
          requests:
            cpu: 250m
            memory: 256Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
        - mountPath: /etc/quotum/config
          name: config
          readOnly: true
        - mountPath: /etc/quotum/gossip
          name: gossip
          readOnly: true
        - mountPath: /etc/quotum/proxy
          name: proxy
          readOnly: true
        - mountPath: /etc/quotum/metrics
          name: metrics
          readOnly: true
        - mountPath: /var/lib/quotum
          name: state
        - mountPath: /etc/quotum/tls
          name: tls
          readOnly: true
      enableServiceLinks: false
      imagePullSecrets:
      - name: registry
      nodeSelector:
        kubernetes.io/arch: amd64
      priorityClassName: important
      securityContext:
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        runAsGroup: 65532
        runAsNonRoot: true
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      serviceAccountName: quotum
      terminationGracePeriodSeconds: 120
      tolerations:
      - operator: Exists
      topologySpreadConstraints:
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: quotum
            app.kubernetes.io/name: quotum
        matchLabelKeys:
        - pod-template-hash
        maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
      - labelSelector:
          matchLabels:
            app.kubernetes.io/instance: quotum
            app.kubernetes.io/name: quotum
        matchLabelKeys:
        - pod-template-hash
        maxSkew: 1
        topologyKey: topology.kubernetes.io/zone
        whenUnsatisfiable: ScheduleAnyway
      volumes:
      - configMap:
          name: quotum
        name: config
      - name: gossip
        secret:
          defaultMode: 288
          secretName: quotum-gossip
      - name: proxy
        secret:
          defaultMode: 288
          secretName: quotum-proxy
      - name: metrics
        secret:
          defaultMode: 288
          optional: true
          secretName: our-metrics
      - emptyDir:
          medium: Memory
          sizeLimit: 64Mi
        name: state
      - name: tls
        secret:
          secretName: tls
---
apiVersion: autoscaling/v1
kind: HorizontalPodAutoscaler
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
spec:
  maxReplicas: 10
  minReplicas: 3
  scaleTargetRef:
    apiVersion: apps/v1
    kind: Deployment
    name: quotum
  targetCPUUtilizationPercentage: 70
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
spec:
  ingress:
  - from:
    - podSelector:
        matchLabels:
          app.kubernetes.io/instance: quotum
          app.kubernetes.io/name: quotum
    ports:
    - port: 7946
      protocol: UDP
  - ports:
    - port: 4000
      protocol: TCP
  - from:
    - namespaceSelector: {}
    ports:
    - port: 9090
      protocol: TCP
  podSelector:
    matchLabels:
      app.kubernetes.io/instance: quotum
      app.kubernetes.io/name: quotum
  policyTypes:
  - Ingress
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/instance: quotum
      app.kubernetes.io/name: quotum
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
    release: prometheus
  name: quotum
spec:
  groups:
  - name: quotum
    rules:
    - alert: QuotumAllPodsDown
      annotations:
        description: All pods are down or unready, or Prometheus cannot scrape them. The alert ends an hour after the last scrape, even if they are still down. See docs/alerts.md, QuotumAllPodsDown.
        summary: No pod in {{ $labels.namespace }} is ready
      expr: count by (namespace) (max_over_time(quotum_ready[1h])) unless on (namespace) quotum_ready == 1
      for: 2m
      labels:
        severity: critical
    - alert: QuotumPartitioned
      annotations:
        description: The quota of those peers is unused, unless quotum_pods_reclaimed counts them. A removed pod is confirmed dead within absent_for (5 min), so suspect a network partition, a hung pod or a lost node. Run quotum status on both sides. See docs/alerts.md, QuotumPartitioned.
        summary: '{{ $labels.pod }} cannot reach {{ $value }} peers'
      expr: sum by (namespace, pod) (quotum_peers{reachable="false"}) > 0
      for: 6m
      labels:
        severity: warning
    - alert: QuotumMutualTakeover
      annotations:
        description: They have met again, but the provider may have got twice the limit meanwhile. Check the network between the pods, and run at least three of them. See docs/alerts.md, QuotumMutualTakeover.
        summary: '{{ $labels.pod }} and a peer each used the whole limit while they were separated'
      expr: sum by (namespace, pod) (increase(quotum_mutual_takeovers_total[10m])) > 0
      labels:
        severity: warning
    - alert: QuotumRosterBlocked
      annotations:
        description: New pods are waiting for it, and can serve only with quota from their peers. Run quotum status on a blocked pod to see the reason and the fix. See docs/alerts.md, QuotumRosterBlocked.
        summary: '{{ $labels.replica }} prevents pods from getting their share'
      expr: max by (namespace, replica) (quotum_roster_blocked) > 0
      for: 2m
      labels:
        severity: warning
    - alert: QuotumBudgetShareBlocked
      annotations:
        description: It may have usage that the others lack. Requests are served while other pods have some to lend. See docs/alerts.md, QuotumBudgetShareBlocked.
        summary: New pods can only borrow budgets, because {{ $labels.peer_name }} does not respond
      expr: max by (namespace, peer_name) (quotum_budget_share_blocked) > 0
      for: 2m
      labels:
        severity: warning
    - alert: QuotumBlockedPodsFail
      annotations:
        description: They keep rejecting requests below a limit, or no pod is ready. QuotumRosterBlocked or QuotumBudgetShareBlocked names the cause. See docs/alerts.md, QuotumBlockedPodsFail.
        summary: '{{ $value }} pods have no share and fail to serve requests'
      expr: count by (namespace) ( max by (namespace, pod) (quotum_roster_blocked > 0 or quotum_budget_share_blocked > 0) and on (namespace, pod) (increase(quotum_refused_below_limit_total[2m]) > 0 or (quotum_ready unless on (namespace) quotum_ready == 1)))
      for: 150s
      labels:
        severity: critical
    - alert: QuotumRejectsBelowLimit
      annotations:
        description: Pods cannot get the unused quota. quotum_refused_below_limit_total shows the pods and the deployment. Run quotum status on one of them to see the reason. See docs/alerts.md, QuotumRejectsBelowLimit.
        summary: Requests are rejected although much of their limit is unused
      expr: sum by (namespace) ( (quotum_refused_below_limit_total and on (namespace, pod) time() - quotum_process_start_time_seconds < 120) or increase(quotum_refused_below_limit_total[2m])) >= 5
      labels:
        severity: warning
    - alert: QuotumClockSkew
      annotations:
        description: Limits are guaranteed up to a difference of 2 s. A pod whose clock is further off takes no share. Check time synchronization on both nodes. See docs/alerts.md, QuotumClockSkew.
        summary: The clocks of {{ $labels.pod }} and {{ $labels.peer }} differ by {{ $value }} s
      expr: max by (namespace, pod, peer) (abs(quotum_clock_skew_seconds)) > 1
      for: 2m
      labels:
        severity: warning
    - alert: QuotumConfigMismatch
      annotations:
        description: Usage can reach the larger limit. A change normally reaches every pod within two minutes. Run quotum status to find pods that rejected the configuration. See docs/alerts.md, QuotumConfigMismatch.
        summary: Pods have different limits for {{ $labels.deployment }}
      expr: max by (namespace, deployment) (quotum_config_mismatch) > 0
      for: 10m
      labels:
        severity: warning
    - alert: QuotumRefusesWithBudgetLeft
      annotations:
        description: Unreachable peers hold the remaining quota, new pods are blocked, or requests are large compared with a pod's share. Compare reachable and unreachable quota in the dashboard's Unused quota panel. See docs/alerts.md, QuotumRefusesWithBudgetLeft.
        summary: Requests for {{ $labels.deployment }} are rejected while 20% of its limit is unused
      expr: sum by (namespace, deployment) (rate(quotum_refused_total{reason=~"exhausted|unreachable"}[5m])) > (0.05 * sum by (namespace, deployment) (rate(quotum_admitted_total{unit="requests"}[5m])) or 0.05 + 0 * sum by (namespace, deployment) (rate(quotum_admitted_total[5m]))) and on (namespace, deployment) max by (namespace, deployment) (max_over_time((quotum_used / quotum_limit)[5m:15s])) < 0.8
      for: 5m
      labels:
        severity: warning
    - alert: QuotumPeerCausesRejections
      annotations:
        description: They needed its quota or its reply for a caller's limit, a budget or a slot. Check that pod for crashes, CPU throttling, a frozen volume and packet loss. See docs/alerts.md, QuotumPeerCausesRejections.
        summary: Other pods rejected requests because {{ $labels.peer_name }} did not respond
      expr: sum by (namespace, peer_name) (increase(quotum_silent_peer_refused_total[10m])) > 0
      labels:
        severity: warning
    - alert: QuotumUncovered
      annotations:
        description: Responses used more than they reserved, and no quota was left to cover the excess. Over ten minutes it came to more than 10% of the limit. If it continues, set reserve to bound. See docs/alerts.md, QuotumUncovered.
        summary: '{{ $labels.deployment }} exceeded its limit by {{ $value }} units'
      expr: sum by (namespace, deployment, unit, window) (increase(quotum_uncovered_total[10m])) > 0.1 * max by (namespace, deployment, unit, window) (quotum_limit)
      labels:
        severity: warning
    - alert: QuotumFramesRejected
      annotations:
        description: The sender has a different gossip key, cluster name, release or clock, or is not part of the fleet. The action depends on the reason. See docs/alerts.md, QuotumFramesRejected.
        summary: '{{ $labels.pod }} is dropping gossip (reason: {{ $labels.reason }})'
      expr: sum by (namespace, pod, reason) (rate(quotum_frames_rejected_total{reason=~"key|unsealed|seal|version|cluster|payload|fragment|old|early"}[5m])) > 0.1
      for: 5m
      labels:
        severity: warning
    - alert: QuotumDiscoveryFellBack
      annotations:
        description: Limits are still enforced, but a crashed pod is confirmed dead only after it has been missing from DNS for absent_for (5 min). Run quotum status to see when the failure began and why. See docs/alerts.md, QuotumDiscoveryFellBack.
        summary: '{{ $labels.pod }} cannot use the Kubernetes API and discovers peers through DNS only'
      expr: max by (namespace, pod) (quotum_discovery_fallback) > 0
      for: 10m
      labels:
        severity: warning
    - alert: QuotumSiteNotListed
      annotations:
        description: That site is down or cut off, or its DNS fails. Meanwhile new pods join late, and its crashed pods are not confirmed dead by their absence. Run quotum status to see the cause. See docs/alerts.md, QuotumSiteNotListed.
        summary: The name {{ $labels.name }} does not resolve, or lists no pod
      expr: min by (namespace, name) (quotum_discovery_name_pods) == 0
      for: 5m
      labels:
        severity: warning
    - alert: QuotumBudgetNearlySpent
      annotations:
        description: When it is spent, requests fail over or get 429 until the window ends. Run quotum budget to see what is left, and raise the amount if the spend is expected. See docs/alerts.md, QuotumBudgetNearlySpent.
        summary: '{{ $value }}% of the budget of {{ $labels.budget }} ({{ $labels.window }}) is spent'
      expr: round(100 * max by (namespace, budget, window) (quotum_budget_used_dollars / quotum_budget_limit_dollars), 0.1) >= 90
      for: 5m
      labels:
        severity: warning
    - alert: QuotumCallerBudgetNearlySpent
      annotations:
        description: The log event budget_nearly_spent names the caller. See docs/alerts.md, QuotumCallerBudgetNearlySpent.
        summary: A {{ $labels.each }} has spent 80% of its budget
      expr: sum by (namespace, each) (increase(quotum_caller_budget_warnings_total[15m])) > 0
      for: 1m
      labels:
        severity: warning
    - alert: QuotumTooManyCallers
      annotations:
        description: At the maximum, new callers are rejected until the window ends. Raise node.max_callers. See docs/alerts.md, QuotumTooManyCallers.
        summary: The limit for each {{ $labels.each }} tracks over 90% of the maximum number of callers
      expr: max by (namespace, each) (quotum_callers_fill_ratio) >= 0.9
      for: 5m
      labels:
        severity: warning
    - alert: QuotumIssuerFailing
      annotations:
        description: Pods keep the last keys for one day, but a new pod rejects this issuer's JWTs. Run quotum status to see the cause. See docs/alerts.md, QuotumIssuerFailing.
        summary: The signing keys of the JWT issuer {{ $labels.issuer }} cannot be fetched
      expr: max by (namespace, issuer) (quotum_issuer_failing) > 0
      for: 5m
      labels:
        severity: warning
    - alert: QuotumUsageLogFailing
      annotations:
        description: Limits are still enforced, but recent usage is lost if all pods stop. Run quotum status to see the cause, which is usually a full volume. See docs/alerts.md, QuotumUsageLogFailing.
        summary: '{{ $labels.pod }} cannot save usage to its state directory'
      expr: max by (namespace, pod) (quotum_usage_log_failing) > 0
      for: 2m
      labels:
        severity: warning
    - alert: QuotumUsageRecordsDropped
      annotations:
        description: Requests are not affected, but usage reports may be incomplete. Check the disk of proxy.usage_log, or the program that reads the pod's output. See docs/alerts.md, QuotumUsageRecordsDropped.
        summary: '{{ $labels.pod }} is losing usage records, or cannot write them'
      expr: max by (namespace, pod) (increase(quotum_usage_records_dropped_total[10m])) > 0 or max by (namespace, pod) (min_over_time(quotum_usage_records_failing[2m])) > 0
      labels:
        severity: warning
    - alert: QuotumUsageLogDamaged
      annotations:
        description: The pod restored the intact records and rewrote the file. Usage was lost only if no other pod had it. Check the disk. See docs/alerts.md, QuotumUsageLogDamaged.
        summary: '{{ $labels.pod }} found its usage.log damaged at startup'
      expr: max by (namespace, pod) (quotum_usage_log_damaged_blocks_total) > 0 unless max by (namespace, pod) (quotum_usage_log_damaged_blocks_total offset 30m) > 0
      labels:
        severity: warning
    - alert: QuotumUpstreamFailing
      annotations:
        description: The upstream returns 5xx, times out, is unreachable or rejects the API key. The dashboard's Upstreams panel shows which. See docs/alerts.md, QuotumUpstreamFailing.
        summary: More than half of the requests to the upstream of {{ $labels.deployment }} fail
      expr: sum by (namespace, deployment) (rate(quotum_upstream_responses_total{outcome=~"denied|server_error|unusable|timeout|cut|unreachable"}[5m])) > (0.5 * sum by (namespace, deployment) (rate(quotum_upstream_responses_total[5m]))) > 0.01
      for: 5m
      labels:
        severity: warning
    - alert: QuotumUpstreamRejecting
      annotations:
        description: It returns client errors such as 400 or 404. The provider may have retired the model, or the upstream's URL is wrong. See docs/alerts.md, QuotumUpstreamRejecting.
        summary: The upstream of {{ $labels.deployment }} rejects over 95% of the requests
      expr: sum by (namespace, deployment) (rate(quotum_upstream_responses_total{outcome="client_error"}[5m])) > (0.95 * sum by (namespace, deployment) (rate(quotum_upstream_responses_total[5m]))) > 0.01
      for: 5m
      labels:
        severity: warning
    - alert: QuotumConfigRefused
      annotations:
        description: The last valid version stays in effect. Run quotum status to see the file, line and field. See docs/alerts.md, QuotumConfigRefused.
        summary: '{{ $labels.pod }} rejected a changed configuration file'
      expr: max by (namespace, pod) (quotum_config_refused) > 0
      labels:
        severity: warning
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
rules:
- apiGroups:
  - ''
  resources:
  - pods
  verbs:
  - list
  - watch
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: quotum
subjects:
- kind: ServiceAccount
  name: quotum
---
apiVersion: v1
data:
  UPSTREAM_API_KEY: YS1rZXk=
kind: Secret
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum-upstream
type: Opaque
---
apiVersion: v1
kind: Service
metadata:
  annotations:
    example.com/internal: 'true'
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
spec:
  ports:
  - name: proxy
    port: 4000
    protocol: TCP
    targetPort: proxy
  selector:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  type: LoadBalancer
---
apiVersion: v1
kind: Service
metadata:
  labels:
    app.kubernetes.io/component: directory
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum-headless
spec:
  clusterIP: None
  ports:
  - name: gossip
    port: 7946
    protocol: UDP
    targetPort: gossip
  - name: admin
    port: 9090
    protocol: TCP
    targetPort: admin
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
---
apiVersion: v1
automountServiceAccountToken: false
kind: ServiceAccount
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
  name: quotum
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  labels:
    app.kubernetes.io/instance: quotum
    app.kubernetes.io/name: quotum
    release: prometheus
  name: quotum
spec:
  endpoints:
  - authorization:
      credentials:
        key: key
        name: our-metrics
    interval: 15s
    path: /metrics
    port: admin
  selector:
    matchLabels:
      app.kubernetes.io/component: directory
      app.kubernetes.io/instance: quotum
      app.kubernetes.io/name: quotum
