# Unit tests for `promtool test rules`: each alert fires in its own situation, and not during normal operation.
# tests/alerts/run extracts `rules.yaml` from the PrometheusRule in deploy/ and runs them.
rule_files: [rules.yaml]
evaluation_interval: 15s
tests:
  - name: a healthy fleet under five times its limit, with a rolling update, is silent
    interval: 15s
    input_series:
      - { series: 'quotum_peers{namespace="prod",pod="a",reachable="true"}', values: "2x240" }
      # A pod is replaced, so one peer is unreachable for two minutes.
      - { series: 'quotum_peers{namespace="prod",pod="a",reachable="false"}', values: "0x60 1x8 0x171" }
      - { series: 'quotum_roster_blocked{namespace="prod",pod="a",replica="10.0.0.9:7946"}', values: "_x60 1x4 stale _x174" }
      - { series: 'quotum_clock_skew_seconds{namespace="prod",pod="a",peer="b"}', values: "0.003x240" }
      - { series: 'quotum_clock_skew_seconds{namespace="prod",pod="a",peer="c"}', values: "-0.9x240" }
      # A changed limit reaches the pods one after the other.
      - { series: 'quotum_config_mismatch{namespace="prod",pod="a",deployment="gpt",peer="b"}', values: "_x80 1x8 stale _x150" }
      - { series: 'quotum_config_refused{namespace="prod",pod="a"}', values: "0x240" }
      - { series: 'quotum_discovery_fallback{namespace="prod",pod="a"}', values: "0x80 1x12 0x147" }
      - { series: 'quotum_limit{namespace="prod",pod="a",deployment="gpt",unit="tokens",window="60s"}', values: "100000x240" }
      - { series: 'quotum_used{namespace="prod",pod="a",deployment="gpt",unit="tokens",window="60s"}', values: "0 60000 98000 100000 0 60000 98000 100000 0 60000 98000 100000 0 60000 98000 100000 0 60000 98000 100000 0 60000 98000 100000 0 60000 98000 100000 0 60000 98000 100000 0 60000 98000 100000 0 60000 98000 100000" }
      - { series: 'quotum_admitted_total{namespace="prod",pod="a",deployment="gpt",unit="requests",window="60s"}', values: "0+60x240" }
      - { series: 'quotum_refused_total{namespace="prod",pod="a",deployment="gpt",reason="exhausted"}', values: "0+240x240" }
      - { series: 'quotum_uncovered_total{namespace="prod",pod="a",deployment="gpt",unit="tokens",window="60s"}', values: "0x240" }
      # An upstream fails briefly, and callers send requests that it rejects with client errors.
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="gpt",outcome="ok"}', values: "0+60x240" }
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="gpt",outcome="server_error"}', values: "0x60 0+70x4 280x175" }
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="gpt",outcome="client_error"}', values: "0+90x240" }
      # Frames addressed to the previous process at this pod's address.
      - { series: 'quotum_frames_rejected_total{namespace="prod",pod="a",reason="receiver"}', values: "0+30x240" }
      - { series: 'quotum_frames_rejected_total{namespace="prod",pod="a",reason="key"}', values: "0x240" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m45s, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 17m, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 22m30s, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 60m, exp_samples: [] }

  - name: a budget is nearly spent until its window ends, but not because of brief reservations
    interval: 15s
    input_series:
      - { series: 'quotum_budget_limit_dollars{namespace="prod",pod="a",budget="openai",window="month"}', values: "2000x100" }
      - { series: 'quotum_budget_used_dollars{namespace="prod",pod="a",budget="openai",window="month"}', values: "1790x19 1810x39 0x40" }
      # A new pod has not received the usage yet.
      - { series: 'quotum_budget_limit_dollars{namespace="prod",pod="b",budget="openai",window="month"}', values: "2000x100" }
      - { series: 'quotum_budget_used_dollars{namespace="prod",pod="b",budget="openai",window="month"}', values: "0x100" }
      - { series: 'quotum_budget_limit_dollars{namespace="prod",pod="a",budget="azure",window="day"}', values: "10x100" }
      - { series: 'quotum_budget_used_dollars{namespace="prod",pod="a",budget="azure",window="day"}', values: "5x33 9.9x8 6x57" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: [] }
      - expr: count by (alertname, budget) (ALERTS{alertstate="firing"})
        eval_time: 10m15s
        exp_samples: [{ labels: '{alertname="QuotumBudgetNearlySpent", budget="openai"}', value: 1 }]
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 16m, exp_samples: [] }

  - name: a user passes 80% of a budget
    interval: 15s
    input_series:
      - { series: 'quotum_caller_budget_warnings_total{namespace="prod",pod="a",each="user"}', values: "0x19 1x80" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: count by (alertname, each) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{ labels: '{alertname="QuotumCallerBudgetNearlySpent", each="user"}', value: 1 }]
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 22m, exp_samples: [] }

  - name: a limit approaches the maximum number of callers
    interval: 15s
    input_series:
      - { series: 'quotum_callers_fill_ratio{namespace="prod",pod="a",each="user",unit="usd",window="month"}', values: "0.8x19 0.92x40" }
      - { series: 'quotum_callers_fill_ratio{namespace="prod",pod="a",each="team",unit="usd",window="month"}', values: "0.1x60" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: [] }
      - expr: count by (alertname, each) (ALERTS{alertstate="firing"})
        eval_time: 10m15s
        exp_samples: [{ labels: '{alertname="QuotumTooManyCallers", each="user"}', value: 1 }]

  - name: a network that is cut is a partition after a crash would have been proven
    interval: 15s
    input_series:
      - { series: 'quotum_peers{namespace="prod",pod="a",reachable="true"}', values: "2x8 0x60" }
      - { series: 'quotum_peers{namespace="prod",pod="a",reachable="false"}', values: "0x8 2x60" }
      - { series: 'quotum_peers{namespace="prod",pod="b",reachable="false"}', values: "0x68" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 8m, exp_samples: [] }
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 8m30s
        exp_samples: [{ labels: '{alertname="QuotumPartitioned", pod="a"}', value: 1 }]

  - name: somebody holds newcomers up
    interval: 15s
    input_series:
      - { series: 'quotum_roster_blocked{namespace="prod",pod="a",replica="10.0.0.9:7946"}', values: "_x7 1x40" }
      - { series: 'quotum_roster_blocked{namespace="prod",pod="b",replica="10.0.0.9:7946"}', values: "_x7 1x40" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 3m30s, exp_samples: [] }
      - expr: count by (alertname, replica) (ALERTS{alertstate="firing"})
        eval_time: 4m15s
        exp_samples: [{ labels: '{alertname="QuotumRosterBlocked", replica="10.0.0.9:7946"}', value: 1 }]

  - name: a lost node is named, and is not critical while its replacement borrows
    interval: 15s
    input_series:
      - { series: 'quotum_budget_share_blocked{namespace="prod",pod="a",peer_name="lost"}', values: "1x60" }
      - { series: 'quotum_budget_share_blocked{namespace="prod",pod="a",peer_name="b"}', values: "0x60" }
      - { series: 'quotum_ready{namespace="prod",pod="a"}', values: "1x60" }
      - { series: 'quotum_refused_below_limit_total{namespace="prod",pod="a",deployment="gpt"}', values: "0x60" }
    promql_expr_test:
      - expr: count by (alertname, peer_name, severity) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="QuotumBudgetShareBlocked", peer_name="lost", severity="warning"}', value: 1 }]

  - name: a pod without a share is critical only once it keeps rejecting
    interval: 15s
    input_series:
      - { series: 'quotum_roster_blocked{namespace="prod",pod="a",replica="10.0.0.9:7946"}', values: "1x60" }
      - { series: 'quotum_ready{namespace="prod",pod="a"}', values: "1x60" }
      - { series: 'quotum_refused_below_limit_total{namespace="prod",pod="a",deployment="gpt"}', values: "0x4 9x19 9+3x30" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing",severity="critical"}', eval_time: 3m, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing",severity="critical"}', eval_time: 4m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 9m15s
        exp_samples: [{ labels: '{alertname="QuotumBlockedPodsFail"}', value: 1 }]

  - name: a pod without a share of budgets is critical only once it keeps rejecting
    interval: 15s
    input_series:
      - { series: 'quotum_budget_share_blocked{namespace="prod",pod="a",peer_name="lost"}', values: "1x60" }
      - { series: 'quotum_ready{namespace="prod",pod="a"}', values: "1x60" }
      - { series: 'quotum_refused_below_limit_total{namespace="prod",pod="a",deployment="gpt"}', values: "0x4 9x19 9+3x30" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing",severity="critical"}', eval_time: 3m, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing",severity="critical"}', eval_time: 4m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 9m15s
        exp_samples: [{ labels: '{alertname="QuotumBlockedPodsFail"}', value: 1 }]

  - name: a blocked pod that is unready is critical only once no pod is ready
    interval: 15s
    input_series:
      - { series: 'quotum_roster_blocked{namespace="prod",pod="a",replica="10.0.0.9:7946"}', values: "1x60" }
      - { series: 'quotum_ready{namespace="prod",pod="a"}', values: "0x60" }
      - { series: 'quotum_ready{namespace="prod",pod="b"}', values: "1x20 stale" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing",severity="critical"}', eval_time: 5m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing",severity="critical"})
        eval_time: 8m
        exp_samples:
          - { labels: '{alertname="QuotumBlockedPodsFail"}', value: 1 }
          - { labels: '{alertname="QuotumAllPodsDown"}', value: 1 }

  - name: a namespace without a ready pod is critical, but not a rollout or a short restart of all pods
    interval: 15s
    input_series:
      - { series: 'quotum_ready{namespace="dead",pod="a"}', values: "1x20 stale" }
      - { series: 'quotum_ready{namespace="dead",pod="b"}', values: "1x20 stale" }
      - { series: 'quotum_ready{namespace="unready",pod="a"}', values: "1x20 0x59 1x200" }
      - { series: 'quotum_ready{namespace="rollout",pod="old"}', values: "1x20 stale" }
      - { series: 'quotum_ready{namespace="rollout",pod="new"}', values: "_x16 0 0 1x262" }
      - { series: 'quotum_ready{namespace="rollout",pod="stuck"}', values: "0x280" }
      - { series: 'quotum_ready{namespace="restart",pod="old"}', values: "1x20 stale" }
      - { series: 'quotum_ready{namespace="restart",pod="new"}', values: "_x28 1x252" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 6m45s, exp_samples: [] }
      - expr: count by (alertname, namespace, severity) (ALERTS{alertstate="firing"})
        eval_time: 7m30s
        exp_samples:
          - { labels: '{alertname="QuotumAllPodsDown", namespace="dead", severity="critical"}', value: 1 }
          - { labels: '{alertname="QuotumAllPodsDown", namespace="unready", severity="critical"}', value: 1 }
      - expr: count by (alertname, namespace) (ALERTS{alertstate="firing"})
        eval_time: 64m
        exp_samples: [{ labels: '{alertname="QuotumAllPodsDown", namespace="dead"}', value: 1 }]
      # A fleet that was removed on purpose does not fire forever.
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 66m, exp_samples: [] }

  - name: rejections below a limit are reported at the next scrape, unless they are very few
    interval: 15s
    input_series:
      - { series: 'quotum_process_start_time_seconds{namespace="prod",pod="a"}', values: "-600x60" }
      - { series: 'quotum_refused_below_limit_total{namespace="prod",pod="a",deployment="gpt"}', values: "70x8 72x10 90x40" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 1m, exp_samples: [] }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 3m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="QuotumRejectsBelowLimit"}', value: 1 }]
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 8m, exp_samples: [] }

  - name: a new pod rejected requests before its first scrape
    interval: 15s
    input_series:
      - { series: 'quotum_process_start_time_seconds{namespace="prod",pod="a"}', values: "_x20 280x40" }
      - { series: 'quotum_refused_below_limit_total{namespace="prod",pod="a"}', values: "_x20 30x40" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{ labels: '{alertname="QuotumRejectsBelowLimit"}', value: 1 }]
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 8m, exp_samples: [] }

  - name: a clock that is behind counts as much as one that is ahead
    interval: 15s
    input_series:
      - { series: 'quotum_clock_skew_seconds{namespace="prod",pod="a",peer="b"}', values: "0x8 -1.4x40" }
      - { series: 'quotum_clock_skew_seconds{namespace="prod",pod="b",peer="a"}', values: "0x8 1.4x40" }
      - { series: 'quotum_clock_skew_seconds{namespace="prod",pod="a",peer="c"}', values: "0.2x48" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 3m45s, exp_samples: [] }
      - expr: count by (alertname, pod, peer) (ALERTS{alertstate="firing"})
        eval_time: 4m30s
        exp_samples:
          - { labels: '{alertname="QuotumClockSkew", pod="a", peer="b"}', value: 1 }
          - { labels: '{alertname="QuotumClockSkew", pod="b", peer="a"}', value: 1 }

  - name: pods that keep disagreeing about a limit
    interval: 15s
    input_series:
      - { series: 'quotum_config_mismatch{namespace="prod",pod="a",deployment="gpt",peer="b"}', values: "_x7 1x60" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 11m, exp_samples: [] }
      - expr: count by (alertname, deployment) (ALERTS{alertstate="firing"})
        eval_time: 12m15s
        exp_samples: [{ labels: '{alertname="QuotumConfigMismatch", deployment="gpt"}', value: 1 }]

  - name: refusals while most of the budget is left, of deployments with and without a limit on requests
    interval: 15s
    input_series:
      # A partitioned pod cannot reach half of the quota.
      - { series: 'quotum_limit{namespace="prod",pod="a",deployment="cut",unit="tokens",window="60s"}', values: "100000x80" }
      - { series: 'quotum_used{namespace="prod",pod="a",deployment="cut",unit="tokens",window="60s"}', values: "50000x80" }
      - { series: 'quotum_limit{namespace="prod",pod="a",deployment="cut",unit="requests",window="60s"}', values: "600x80" }
      - { series: 'quotum_used{namespace="prod",pod="a",deployment="cut",unit="requests",window="60s"}', values: "300x80" }
      - { series: 'quotum_admitted_total{namespace="prod",pod="a",deployment="cut",unit="requests",window="60s"}', values: "0+75x80" }
      - { series: 'quotum_refused_total{namespace="prod",pod="a",deployment="cut",reason="exhausted"}', values: "0+15x80" }
      # The same for a deployment that only has a token limit.
      - { series: 'quotum_limit{namespace="prod",pod="a",deployment="tokens",unit="tokens",window="60s"}', values: "100000x80" }
      - { series: 'quotum_used{namespace="prod",pod="a",deployment="tokens",unit="tokens",window="60s"}', values: "50000x80" }
      - { series: 'quotum_admitted_total{namespace="prod",pod="a",deployment="tokens",unit="tokens",window="60s"}', values: "0+12500x80" }
      - { series: 'quotum_refused_total{namespace="prod",pod="a",deployment="tokens",reason="unreachable"}', values: "0+15x80" }
      # Requests that are larger than the whole limit are the caller's error.
      - { series: 'quotum_limit{namespace="prod",pod="a",deployment="large",unit="tokens",window="60s"}', values: "100000x80" }
      - { series: 'quotum_used{namespace="prod",pod="a",deployment="large",unit="tokens",window="60s"}', values: "1000x80" }
      - { series: 'quotum_admitted_total{namespace="prod",pod="a",deployment="large",unit="tokens",window="60s"}', values: "0+250x80" }
      - { series: 'quotum_refused_total{namespace="prod",pod="a",deployment="large",reason="too_large"}', values: "0+15x80" }
      # Tokens remain, but the request quota is used up, so the rejections are correct.
      - { series: 'quotum_limit{namespace="prod",pod="a",deployment="busy",unit="tokens",window="60s"}', values: "100000x80" }
      - { series: 'quotum_used{namespace="prod",pod="a",deployment="busy",unit="tokens",window="60s"}', values: "1000x80" }
      - { series: 'quotum_limit{namespace="prod",pod="a",deployment="busy",unit="requests",window="60s"}', values: "600x80" }
      - { series: 'quotum_used{namespace="prod",pod="a",deployment="busy",unit="requests",window="60s"}', values: "600x80" }
      - { series: 'quotum_admitted_total{namespace="prod",pod="a",deployment="busy",unit="requests",window="60s"}', values: "0+150x80" }
      - { series: 'quotum_refused_total{namespace="prod",pod="a",deployment="busy",reason="exhausted"}', values: "0+150x80" }
      # A rejection rate of 1% is too low for an alert.
      - { series: 'quotum_limit{namespace="prod",pod="a",deployment="few",unit="requests",window="60s"}', values: "600x80" }
      - { series: 'quotum_used{namespace="prod",pod="a",deployment="few",unit="requests",window="60s"}', values: "300x80" }
      - { series: 'quotum_admitted_total{namespace="prod",pod="a",deployment="few",unit="requests",window="60s"}', values: "0+100x80" }
      - { series: 'quotum_refused_total{namespace="prod",pod="a",deployment="few",reason="exhausted"}', values: "0+1x80" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: count by (alertname, deployment) (ALERTS{alertstate="firing"})
        eval_time: 15m
        exp_samples:
          - { labels: '{alertname="QuotumRefusesWithBudgetLeft", deployment="cut"}', value: 1 }
          - { labels: '{alertname="QuotumRefusesWithBudgetLeft", deployment="tokens"}', value: 1 }

  - name: use beyond the limit, for ten minutes after it
    interval: 15s
    input_series:
      - { series: 'quotum_uncovered_total{namespace="prod",pod="a",deployment="gpt",unit="tokens",window="60s"}', values: "0x20 120x80" }
      - { series: 'quotum_limit{namespace="prod",pod="a",deployment="gpt",unit="tokens",window="60s"}', values: "1000x100" }
      # This much overshoot is expected when requests are large relative to the limit.
      - { series: 'quotum_uncovered_total{namespace="prod",pod="a",deployment="small",unit="tokens",window="60s"}', values: "0x20 80x80" }
      - { series: 'quotum_limit{namespace="prod",pod="a",deployment="small",unit="tokens",window="60s"}', values: "1000x100" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m45s, exp_samples: [] }
      - expr: count by (alertname, deployment) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{alertname="QuotumUncovered", deployment="gpt"}', value: 1 }]
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: [] }

  - name: gossip that is dropped, from another key and from a clock far off
    interval: 15s
    input_series:
      - { series: 'quotum_frames_rejected_total{namespace="prod",pod="a",reason="key"}', values: "0+15x80" }
      - { series: 'quotum_frames_rejected_total{namespace="prod",pod="b",reason="old"}', values: "0+15x80" }
      # A port scan, and frames addressed to an earlier process.
      - { series: 'quotum_frames_rejected_total{namespace="prod",pod="a",reason="foreign"}', values: "0+15x80" }
      - { series: 'quotum_frames_rejected_total{namespace="prod",pod="a",reason="receiver"}', values: "0+15x80" }
      # A few corrupted frames.
      - { series: 'quotum_frames_rejected_total{namespace="prod",pod="a",reason="seal"}', values: "0x40 3x40" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: count by (alertname, pod, reason) (ALERTS{alertstate="firing"})
        eval_time: 12m
        exp_samples:
          - { labels: '{alertname="QuotumFramesRejected", pod="a", reason="key"}', value: 1 }
          - { labels: '{alertname="QuotumFramesRejected", pod="b", reason="old"}', value: 1 }

  - name: the API server tells one pod nothing
    interval: 15s
    input_series:
      - { series: 'quotum_discovery_fallback{namespace="prod",pod="a"}', values: "0x8 1x60" }
      - { series: 'quotum_discovery_fallback{namespace="prod",pod="b"}', values: "0x68" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 11m, exp_samples: [] }
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 13m
        exp_samples: [{ labels: '{alertname="QuotumDiscoveryFellBack", pod="a"}', value: 1 }]

  - name: upstreams that fail, that throttle, and that failed once
    interval: 15s
    input_series:
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="down",outcome="ok"}', values: "0+15x20 300x60" }
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="down",outcome="server_error"}', values: "_x20 1+12x60" }
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="b",deployment="down",outcome="timeout"}', values: "_x20 1+3x60" }
      # Every request fails, so the upstream is only probed every 30 s.
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="gone",outcome="unreachable"}', values: "1 1 2 2 3 3 4 4 5 5 6 6 7 7 8 8 9 9 10 10 11 11 12 12 13 13 14 14 15 15 16 16 17 17 18 18 19 19 20 20 21 21 22 22 23 23 24 24 25 25 26 26 27 27 28 28 29 29 30 30 31 31 32 32 33 33 34 34 35 35 36 36 37 37 38 38 39 39 40 40" }
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="full",outcome="throttled"}', values: "0+15x80" }
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="once",outcome="cut"}', values: "0x20 1x60" }
      # A third of the requests fail: the upstream is degraded but not down.
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="third",outcome="ok"}', values: "0+10x80" }
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="third",outcome="server_error"}', values: "0+5x80" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 4m, exp_samples: [] }
      - expr: count by (alertname, deployment) (ALERTS{alertstate="firing"})
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="QuotumUpstreamFailing", deployment="down"}', value: 1 }
          - { labels: '{alertname="QuotumUpstreamFailing", deployment="gone"}', value: 1 }

  - name: an upstream that rejects every request, but not a client's mistakes
    interval: 15s
    input_series:
      # The model is retired after five minutes.
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="retired",outcome="ok"}', values: "0+15x20 300x60" }
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="retired",outcome="client_error"}', values: "_x21 15+15x60" }
      # The URL was always wrong, so there is no series of successes.
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="wrong",outcome="client_error"}', values: "_x20 1+1x60" }
      # 90% of the requests are invalid, and all of those reach one pod.
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="mostly",outcome="client_error"}', values: "0+90x80" }
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="b",deployment="mostly",outcome="ok"}', values: "0+10x80" }
      # Otherwise idle deployments get one burst of invalid requests, or one such request every four minutes.
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="burst",outcome="client_error"}', values: "0x20 50x60" }
      - { series: 'quotum_upstream_responses_total{namespace="prod",pod="a",deployment="rare",outcome="client_error"}', values: "1x15 2x15 3x15 4x15 5x15" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 9m, exp_samples: [] }
      - expr: count by (alertname, deployment) (max_over_time(ALERTS{alertstate="firing"}[18m]))
        eval_time: 18m
        exp_samples:
          - { labels: '{alertname="QuotumUpstreamRejecting", deployment="retired"}', value: 1 }
          - { labels: '{alertname="QuotumUpstreamRejecting", deployment="wrong"}', value: 1 }

  - name: an issuer that is down for long, but not a brief outage
    interval: 15s
    input_series:
      - { series: 'quotum_issuer_failing{namespace="prod",pod="a",issuer="down"}', values: "1x40 0x20" }
      - { series: 'quotum_issuer_failing{namespace="prod",pod="a",issuer="brief"}', values: "0x20 1x8 0x32" }
    promql_expr_test:
      - expr: count by (alertname, issuer) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: [{ labels: '{alertname="QuotumIssuerFailing", issuer="down"}', value: 1 }]
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 12m, exp_samples: [] }

  - name: a usage log that fails for long, and damage for half an hour after the start
    interval: 15s
    input_series:
      - { series: 'quotum_usage_log_failing{namespace="prod",pod="full"}', values: "1x40 0x120" }
      - { series: 'quotum_usage_log_failing{namespace="prod",pod="brief"}', values: "0x16 1x4 0x140" }
      - { series: 'quotum_usage_log_damaged_blocks_total{namespace="prod",pod="damaged"}', values: "2x160" }
      - { series: 'quotum_usage_log_damaged_blocks_total{namespace="prod",pod="full"}', values: "0x160" }
    promql_expr_test:
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="QuotumUsageLogFailing", pod="full"}', value: 1 }
          - { labels: '{alertname="QuotumUsageLogDamaged", pod="damaged"}', value: 1 }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 35m, exp_samples: [] }

  - name: usage records that are dropped, or cannot be written for long
    interval: 15s
    input_series:
      - { series: 'quotum_usage_records_dropped_total{namespace="prod",pod="stalled"}', values: "0x8 5x152" }
      - { series: 'quotum_usage_records_dropped_total{namespace="prod",pod="brief"}', values: "0x160" }
      - { series: 'quotum_usage_records_failing{namespace="prod",pod="brief"}', values: "0x16 1x4 0x140" }
      - { series: 'quotum_usage_records_failing{namespace="prod",pod="full"}', values: "1x40 0x120" }
    promql_expr_test:
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples:
          - { labels: '{alertname="QuotumUsageRecordsDropped", pod="stalled"}', value: 1 }
          - { labels: '{alertname="QuotumUsageRecordsDropped", pod="full"}', value: 1 }
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 20m, exp_samples: [] }

  - name: a refused configuration, from the first refusal on and until it is mended
    interval: 15s
    input_series:
      - { series: 'quotum_config_refused{namespace="prod",pod="a"}', values: "0x8 1x120 0x20" }
      - { series: 'quotum_config_refused{namespace="prod",pod="b"}', values: "0x148" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 2m30s
        exp_samples: [{ labels: '{alertname="QuotumConfigRefused", pod="a"}', value: 1 }]
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 31m
        exp_samples: [{ labels: '{alertname="QuotumConfigRefused", pod="a"}', value: 1 }]
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 33m, exp_samples: [] }

  - name: a site's name that fails for long, even at only one pod
    interval: 15s
    input_series:
      - { series: 'quotum_discovery_name_pods{namespace="prod",pod="a",name="west:7946"}', values: "3x3 0x40 3x20" }
      - { series: 'quotum_discovery_name_pods{namespace="prod",pod="b",name="west:7946"}', values: "3x65" }
      - { series: 'quotum_discovery_name_pods{namespace="prod",pod="a",name="brief:7946"}', values: "3x20 0x12 3x31" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 5m, exp_samples: [] }
      - expr: count by (alertname, name) (ALERTS{alertstate="firing"})
        eval_time: 8m
        exp_samples: [{ labels: '{alertname="QuotumSiteNotListed", name="west:7946"}', value: 1 }]
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 13m, exp_samples: [] }

  - name: two pods meet again after each has used the whole limit
    interval: 15s
    input_series:
      - { series: 'quotum_mutual_takeovers_total{namespace="prod",pod="a"}', values: "0x8 1x60" }
      - { series: 'quotum_mutual_takeovers_total{namespace="prod",pod="c"}', values: "0x69" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: count by (alertname, pod) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{alertname="QuotumMutualTakeover", pod="a"}', value: 1 }]
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 14m, exp_samples: [] }

  - name: one short pause that causes rejections at two pods names the paused pod once
    interval: 15s
    input_series:
      - { series: 'quotum_silent_peer_refused_total{namespace="prod",pod="a",peer="3",peer_name="c"}', values: "0x8 7x60" }
      - { series: 'quotum_silent_peer_refused_total{namespace="prod",pod="b",peer="3",peer_name="c"}', values: "0x8 1x60" }
      - { series: 'quotum_silent_peer_refused_total{namespace="prod",pod="a",peer="2",peer_name="b"}', values: "0x69" }
    promql_expr_test:
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 2m, exp_samples: [] }
      - expr: count by (alertname, peer_name) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples: [{ labels: '{alertname="QuotumPeerCausesRejections", peer_name="c"}', value: 1 }]
      - { expr: 'ALERTS{alertstate="firing"}', eval_time: 14m, exp_samples: [] }
