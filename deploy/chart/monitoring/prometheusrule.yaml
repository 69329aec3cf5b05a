# docs/alerts.md has a runbook for each alert.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: quotum
  labels:
    app.kubernetes.io/name: quotum
    app.kubernetes.io/instance: quotum
spec:
  groups:
    - name: quotum
      rules:
        - alert: QuotumAllPodsDown
          # Pods that are down have no metrics, so the last hour's metrics show which namespaces should have pods.
          expr: count by (namespace) (max_over_time(quotum_ready[1h])) unless on (namespace) quotum_ready == 1
          for: 2m
          labels:
            severity: critical
          annotations:
            summary: "No pod in {{ $labels.namespace }} is ready"
            description: >-
              All pods are down or unready, or Prometheus cannot scrape them. The alert ends an hour after the
              last scrape, even if they are still down.
              See docs/alerts.md, QuotumAllPodsDown.
        - alert: QuotumPartitioned
          expr: sum by (namespace, pod) (quotum_peers{reachable="false"}) > 0
          for: 6m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.pod }} cannot reach {{ $value }} peers"
            description: >-
              The quota of those peers is unused, unless quotum_pods_reclaimed counts them. A removed pod is
              confirmed dead within absent_for (5 min), so suspect a network partition, a hung pod or a lost
              node. Run quotum status on both sides.
              See docs/alerts.md, QuotumPartitioned.
        - alert: QuotumMutualTakeover
          expr: sum by (namespace, pod) (increase(quotum_mutual_takeovers_total[10m])) > 0
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.pod }} and a peer each used the whole limit while they were separated"
            description: >-
              They have met again, but the provider may have got twice the limit meanwhile. Check the network
              between the pods, and run at least three of them.
              See docs/alerts.md, QuotumMutualTakeover.
        - alert: QuotumRosterBlocked
          expr: max by (namespace, replica) (quotum_roster_blocked) > 0
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.replica }} prevents pods from getting their share"
            description: >-
              New pods are waiting for it, and can serve only with quota from their peers. Run quotum status
              on a blocked pod to see the reason and the fix.
              See docs/alerts.md, QuotumRosterBlocked.
        - alert: QuotumBudgetShareBlocked
          expr: max by (namespace, peer_name) (quotum_budget_share_blocked) > 0
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: "New pods can only borrow budgets, because {{ $labels.peer_name }} does not respond"
            description: >-
              It may have usage that the others lack. Requests are served while other pods have some to lend.
              See docs/alerts.md, QuotumBudgetShareBlocked.
        - alert: QuotumBlockedPodsFail
          expr: >-
            count by (namespace) (
            max by (namespace, pod) (quotum_roster_blocked > 0 or quotum_budget_share_blocked > 0)
            and on (namespace, pod) (increase(quotum_refused_below_limit_total[2m]) > 0
            or (quotum_ready unless on (namespace) quotum_ready == 1)))
          # Longer than the range above, so that one burst of rejections is not enough.
          for: 150s
          labels:
            severity: critical
          annotations:
            summary: "{{ $value }} pods have no share and fail to serve requests"
            description: >-
              They keep rejecting requests below a limit, or no pod is ready. QuotumRosterBlocked or
              QuotumBudgetShareBlocked names the cause.
              See docs/alerts.md, QuotumBlockedPodsFail.
        - alert: QuotumRejectsBelowLimit
          # A new pod's whole count is recent, and increase() would miss the part before its first scrape.
          expr: >-
            sum by (namespace) (
            (quotum_refused_below_limit_total and on (namespace, pod) time() - quotum_process_start_time_seconds < 120)
            or increase(quotum_refused_below_limit_total[2m])) >= 5
          labels:
            severity: warning
          annotations:
            summary: "Requests are rejected although much of their limit is unused"
            description: >-
              Pods cannot get the unused quota. quotum_refused_below_limit_total shows the pods and the
              deployment. Run quotum status on one of them to see the reason.
              See docs/alerts.md, QuotumRejectsBelowLimit.
        - alert: QuotumClockSkew
          expr: max by (namespace, pod, peer) (abs(quotum_clock_skew_seconds)) > 1
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: "The clocks of {{ $labels.pod }} and {{ $labels.peer }} differ by {{ $value }} s"
            description: >-
              Limits are guaranteed up to a difference of 2 s. A pod whose clock is further off takes no
              share. Check time synchronization on both nodes.
              See docs/alerts.md, QuotumClockSkew.
        - alert: QuotumConfigMismatch
          expr: max by (namespace, deployment) (quotum_config_mismatch) > 0
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: "Pods have different limits for {{ $labels.deployment }}"
            description: >-
              Usage can reach the larger limit. A change normally reaches every pod within two minutes. Run
              quotum status to find pods that rejected the configuration.
              See docs/alerts.md, QuotumConfigMismatch.
        - alert: QuotumRefusesWithBudgetLeft
          expr: >-
            sum by (namespace, deployment) (rate(quotum_refused_total{reason=~"exhausted|unreachable"}[5m]))
            > (0.05 * sum by (namespace, deployment) (rate(quotum_admitted_total{unit="requests"}[5m]))
            or 0.05 + 0 * sum by (namespace, deployment) (rate(quotum_admitted_total[5m])))
            and on (namespace, deployment)
            max by (namespace, deployment) (max_over_time((quotum_used / quotum_limit)[5m:15s])) < 0.8
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "Requests for {{ $labels.deployment }} are rejected while 20% of its limit is unused"
            description: >-
              Unreachable peers hold the remaining quota, new pods are blocked, or requests are large compared
              with a pod's share. Compare reachable and unreachable quota in the dashboard's Unused quota
              panel.
              See docs/alerts.md, QuotumRefusesWithBudgetLeft.
        - alert: QuotumPeerCausesRejections
          expr: sum by (namespace, peer_name) (increase(quotum_silent_peer_refused_total[10m])) > 0
          labels:
            severity: warning
          annotations:
            summary: "Other pods rejected requests because {{ $labels.peer_name }} did not respond"
            description: >-
              They needed its quota or its reply for a caller's limit, a budget or a slot. Check that pod for
              crashes, CPU throttling, a frozen volume and packet loss.
              See docs/alerts.md, QuotumPeerCausesRejections.
        - alert: QuotumUncovered
          expr: >-
            sum by (namespace, deployment, unit, window) (increase(quotum_uncovered_total[10m]))
            > 0.1 * max by (namespace, deployment, unit, window) (quotum_limit)
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.deployment }} exceeded its limit by {{ $value }} units"
            description: >-
              Responses used more than they reserved, and no quota was left to cover the excess. Over ten
              minutes it came to more than 10% of the limit. If it continues, set reserve to bound.
              See docs/alerts.md, QuotumUncovered.
        - alert: QuotumFramesRejected
          expr: >-
            sum by (namespace, pod, reason)
            (rate(quotum_frames_rejected_total{reason=~"key|unsealed|seal|version|cluster|payload|fragment|old|early"}[5m])) > 0.1
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.pod }} is dropping gossip (reason: {{ $labels.reason }})"
            description: >-
              The sender has a different gossip key, cluster name, release or clock, or is not part of the
              fleet. The action depends on the reason.
              See docs/alerts.md, QuotumFramesRejected.
        - alert: QuotumDiscoveryFellBack
          expr: max by (namespace, pod) (quotum_discovery_fallback) > 0
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.pod }} cannot use the Kubernetes API and discovers peers through DNS only"
            description: >-
              Limits are still enforced, but a crashed pod is confirmed dead only after it has been missing
              from DNS for absent_for (5 min). Run quotum status to see when the failure began and why.
              See docs/alerts.md, QuotumDiscoveryFellBack.
        - alert: QuotumSiteNotListed
          expr: min by (namespace, name) (quotum_discovery_name_pods) == 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "The name {{ $labels.name }} does not resolve, or lists no pod"
            description: >-
              That site is down or cut off, or its DNS fails. Meanwhile new pods join late, and its crashed pods
              are not confirmed dead by their absence. Run quotum status to see the cause.
              See docs/alerts.md, QuotumSiteNotListed.
        - alert: QuotumBudgetNearlySpent
          expr: >-
            round(100 * max by (namespace, budget, window) (quotum_budget_used_dollars / quotum_budget_limit_dollars), 0.1)
            >= 90
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "{{ $value }}% of the budget of {{ $labels.budget }} ({{ $labels.window }}) is spent"
            description: >-
              When it is spent, requests fail over or get 429 until the window ends. Run quotum budget to see
              what is left, and raise the amount if the spend is expected.
              See docs/alerts.md, QuotumBudgetNearlySpent.
        - alert: QuotumCallerBudgetNearlySpent
          expr: sum by (namespace, each) (increase(quotum_caller_budget_warnings_total[15m])) > 0
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: "A {{ $labels.each }} has spent 80% of its budget"
            description: >-
              The log event budget_nearly_spent names the caller. See docs/alerts.md, QuotumCallerBudgetNearlySpent.
        - alert: QuotumTooManyCallers
          expr: max by (namespace, each) (quotum_callers_fill_ratio) >= 0.9
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "The limit for each {{ $labels.each }} tracks over 90% of the maximum number of callers"
            description: >-
              At the maximum, new callers are rejected until the window ends. Raise node.max_callers.
              See docs/alerts.md, QuotumTooManyCallers.
        - alert: QuotumIssuerFailing
          expr: max by (namespace, issuer) (quotum_issuer_failing) > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "The signing keys of the JWT issuer {{ $labels.issuer }} cannot be fetched"
            description: >-
              Pods keep the last keys for one day, but a new pod rejects this issuer's JWTs. Run quotum status
              to see the cause.
              See docs/alerts.md, QuotumIssuerFailing.
        - alert: QuotumUsageLogFailing
          expr: max by (namespace, pod) (quotum_usage_log_failing) > 0
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.pod }} cannot save usage to its state directory"
            description: >-
              Limits are still enforced, but recent usage is lost if all pods stop. Run quotum status to
              see the cause, which is usually a full volume.
              See docs/alerts.md, QuotumUsageLogFailing.
        - alert: QuotumUsageRecordsDropped
          expr: >-
            max by (namespace, pod) (increase(quotum_usage_records_dropped_total[10m])) > 0
            or max by (namespace, pod) (min_over_time(quotum_usage_records_failing[2m])) > 0
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.pod }} is losing usage records, or cannot write them"
            description: >-
              Requests are not affected, but usage reports may be incomplete. Check the disk of
              proxy.usage_log, or the program that reads the pod's output.
              See docs/alerts.md, QuotumUsageRecordsDropped.
        - alert: QuotumUsageLogDamaged
          expr: >-
            max by (namespace, pod) (quotum_usage_log_damaged_blocks_total) > 0
            unless max by (namespace, pod) (quotum_usage_log_damaged_blocks_total offset 30m) > 0
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.pod }} found its usage.log damaged at startup"
            description: >-
              The pod restored the intact records and rewrote the file. Usage was lost only if no other
              pod had it. Check the disk.
              See docs/alerts.md, QuotumUsageLogDamaged.
        - alert: QuotumUpstreamFailing
          expr: >-
            sum by (namespace, deployment)
            (rate(quotum_upstream_responses_total{outcome=~"denied|server_error|unusable|timeout|cut|unreachable"}[5m]))
            > (0.5 * sum by (namespace, deployment) (rate(quotum_upstream_responses_total[5m]))) > 0.01
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "More than half of the requests to the upstream of {{ $labels.deployment }} fail"
            description: >-
              The upstream returns 5xx, times out, is unreachable or rejects the API key. The dashboard's
              Upstreams panel shows which.
              See docs/alerts.md, QuotumUpstreamFailing.
        - alert: QuotumUpstreamRejecting
          # The floor of 0.01 a second needs over three rejections in every five minutes, so one short burst is not enough.
          expr: >-
            sum by (namespace, deployment) (rate(quotum_upstream_responses_total{outcome="client_error"}[5m]))
            > (0.95 * sum by (namespace, deployment) (rate(quotum_upstream_responses_total[5m]))) > 0.01
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "The upstream of {{ $labels.deployment }} rejects over 95% of the requests"
            description: >-
              It returns client errors such as 400 or 404. The provider may have retired the model, or the
              upstream's URL is wrong.
              See docs/alerts.md, QuotumUpstreamRejecting.
        - alert: QuotumConfigRefused
          expr: max by (namespace, pod) (quotum_config_refused) > 0
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.pod }} rejected a changed configuration file"
            description: >-
              The last valid version stays in effect. Run quotum status to see the file, line and field.
              See docs/alerts.md, QuotumConfigRefused.
