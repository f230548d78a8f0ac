# promtool test rules alerts.test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 15s
tests:
  - name: alerts about a group go on while its leader moves, with a scrape in between that finds no leader
    interval: 15s
    input_series:
      - series: skein_group_dead_letters_waiting{job="skein", instance="1", queue="q", group="g"}
        values: 2x39 stale
      - series: skein_group_dead_letters_waiting{job="skein", instance="2", queue="q", group="g"}
        values: _x41 2x40
      - series: skein_group_dropped_total{job="skein", instance="1", queue="q", group="g"}
        values: 3x39 stale
      - series: skein_group_dropped_total{job="skein", instance="2", queue="q", group="g"}
        values: _x41 4x100
    promql_expr_test:
      # It fires at each of the 40 evaluations around the move.
      - expr: count_over_time(ALERTS{alertname="SkeinDeadLettersWait", alertstate="firing"}[599s])
        eval_time: 16m
        exp_samples:
          - labels: '{alertname="SkeinDeadLettersWait", alertstate="firing", group="g", job="skein", queue="q", severity="warning"}'
            value: 40
    alert_rule_test:
      - {alertname: SkeinMessagesGivenUp, eval_time: 9m, exp_alerts: []}
      - alertname: SkeinMessagesGivenUp
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: skein, queue: q, group: g, severity: warning}
            exp_annotations: {summary: Group g of queue q gives messages up.}
      - {alertname: SkeinMessagesGivenUp, eval_time: 26m, exp_alerts: []}
