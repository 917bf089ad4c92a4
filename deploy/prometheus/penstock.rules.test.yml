rule_files:
  - penstock.rules.yml
tests:
  - name: an alert continues when the leader changes, and ends with its cause
    interval: 1m
    input_series:
      - series: penstock_cluster_check{instance="a",check="node-away",severity="warning"}
        values: 1 1 1 stale
      - series: penstock_cluster_check{instance="b",check="node-away",severity="warning"}
        values: _ _ _ 1 1 1 1 0
    alert_rule_test:
      - eval_time: 4m
        alertname: PenstockNodeAway
      - eval_time: 6m
        alertname: PenstockNodeAway
        exp_alerts:
          - exp_labels: {check: node-away, severity: warning}
            exp_annotations:
              summary: A server sends no heartbeats.
              remedy: Run `penstock status`.
      - eval_time: 7m
        alertname: PenstockNodeAway
  - name: the loss of the leader is reported
    interval: 1m
    input_series:
      - series: penstock_cluster_chains{instance="a",state="complete"}
        values: 12 12 stale
    alert_rule_test:
      - eval_time: 1m
        alertname: PenstockNoLeader
      - eval_time: 4m
        alertname: PenstockNoLeader
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: No leading manager answers. Without one, the cluster stops.
