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

  - name: a delayed exchange that releases its messages is healthy
    interval: 15s
    input_series:
      - series: skein_group_dead_lettered_total{job="skein", instance="1", queue="amq.delayed:later", group="default"}
        values: 0+100x40
      - series: skein_group_dead_letters_waiting{job="skein", instance="1", queue="amq.delayed:later", group="default"}
        values: 9x9 4x9 7x9 2x10
    alert_rule_test:
      - {alertname: SkeinMessagesGivenUp, eval_time: 10m, exp_alerts: []}
      - {alertname: SkeinDeadLettersWait, eval_time: 10m, exp_alerts: []}

  - name: queues of the same name in two namespaces are not merged
    interval: 15s
    input_series:
      - series: skein_group_dropped_total{job="skein", instance="1", queue="q", group="g"}
        values: 0x80
      - series: skein_group_dropped_total{job="skein", instance="1", queue_namespace="shop", queue="q", group="g"}
        values: 7x80
      - series: skein_group_parked_messages{job="skein", instance="1", queue="q", group="g"}
        values: 1x80
      - series: skein_group_parked_messages{job="skein", instance="1", queue_namespace="shop", queue="q", group="g"}
        values: 2x80
    alert_rule_test:
      - {alertname: SkeinMessagesGivenUp, eval_time: 10m, exp_alerts: []}
      - alertname: SkeinMessagesParked
        eval_time: 10m
        exp_alerts:
          - exp_labels: {job: skein, queue: q, group: g, severity: warning}
            exp_annotations: {summary: "Group g of queue q has 1 parked messages, which are dropped unless redriven."}
          - exp_labels: {job: skein, queue_namespace: shop, queue: q, group: g, severity: warning}
            exp_annotations: {summary: "Group g of queue q in shop has 2 parked messages, which are dropped unless redriven."}

  - name: a certificate with 15 days left is fine, with 13 a warning, and with 1 critical
    interval: 1m
    input_series:
      - series: skein_tls_certificate_expiry_timestamp_seconds{job="skein", instance="1", file="cert"}
        values: 1296000x9 1123200x9 86400x9
    alert_rule_test:
      - {alertname: SkeinCertificateExpires, eval_time: 5m, exp_alerts: []}
      - alertname: SkeinCertificateExpires
        eval_time: 15m
        exp_alerts:
          - &expires
            exp_labels: {job: skein, instance: "1", file: cert, severity: warning}
            exp_annotations: {summary: A certificate of node 1 (cert) expires within two weeks.}
      - alertname: SkeinCertificateExpires
        eval_time: 25m
        exp_alerts:
          - *expires
          - exp_labels: {job: skein, instance: "1", file: cert, severity: critical}
            exp_annotations: {summary: "A certificate of node 1 (cert) expires within two days; then new connections fail."}

  - name: one refused reload is reported, and failed logins once they are many over all nodes
    interval: 1m
    input_series:
      - series: skein_tls_reload_failures_total{job="skein", instance="1"}
        values: 0x9 1x30
      - series: skein_logins_failed_total{job="skein", instance="1"}
        values: 0+4x40
      - series: skein_logins_failed_total{job="skein", instance="2"}
        values: 0x19 0+4x20
    alert_rule_test:
      - {alertname: SkeinCertificateNotReloaded, eval_time: 9m, exp_alerts: []}
      - alertname: SkeinCertificateNotReloaded
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: skein, instance: "1", severity: warning}
            exp_annotations: {summary: Node 1 refused changed certificate files and keeps the old ones; it may not start again.}
      - {alertname: SkeinLoginsFail, eval_time: 19m, exp_alerts: []}
      - alertname: SkeinLoginsFail
        eval_time: 30m
        exp_alerts:
          - exp_labels: {job: skein, severity: warning}
            exp_annotations: {summary: "Many logins fail: a client has outdated credentials, or somebody is guessing passwords."}

  - name: a JWT key set that stays faulty is reported
    interval: 1m
    input_series:
      - series: skein_jwt_key_set_faulty{job="skein", instance="1"}
        values: 0x4 1x10
    alert_rule_test:
      - {alertname: SkeinJwtKeysFaulty, eval_time: 4m, exp_alerts: []}
      - alertname: SkeinJwtKeysFaulty
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: skein, instance: "1", severity: warning}
            exp_annotations: {summary: Node 1 cannot use all or part of its JWT key set; JWTs that need those keys are refused.}

  - name: a node that keeps falling sick or has a lasting symptom is reported, and a single blip is not
    interval: 15s
    input_series:
      - series: skein_node_verdict{job="skein", instance="1", verdict="sick"}
        values: 0x20 1 1 0 1 1 0 1 1
      - series: skein_node_verdict{job="skein", instance="2", verdict="sick"}
        values: 0x27 1
      - series: skein_log_unsynced_age_seconds{job="skein", instance="1"}
        values: 0+15x4
      - series: skein_log_unsynced_age_seconds{job="skein", instance="2"}
        values: 0.6x4
      - series: skein_node_symptom{job="skein", instance="1", symptom="cpu_starved"}
        values: 1x50
      - series: skein_node_symptom{job="skein", instance="2", symptom="cpu_starved"}
        values: 0x40 1x9
      - series: skein_clock_offset_seconds{job="skein", instance="1"}
        values: -3600x8
      - series: skein_clock_offset_seconds{job="skein", instance="2"}
        values: 2x8
      - series: skein_disk_full{job="skein", instance="1"}
        values: 1x8
      - series: skein_disk_full{job="skein", instance="2"}
        values: 0x6 1 1
    alert_rule_test:
      - alertname: SkeinClockWrong
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: skein, instance: "1", severity: warning}
            exp_annotations: {summary: "The clock of node 1 is 1h 0m 0s off the other nodes' clocks."}
      - alertname: SkeinDiskFull
        eval_time: 2m
        exp_alerts:
          - exp_labels: {job: skein, instance: "1", severity: critical}
            exp_annotations: {summary: "The disk of node 1 is full: new messages have one copy less."}
      - alertname: SkeinNodeSick
        eval_time: 7m
        exp_alerts:
          - exp_labels: {job: skein, instance: "1", verdict: sick, severity: warning}
            exp_annotations: {summary: "Node 1 is sick, or keeps falling sick: it gives its shards and clients to the others."}
      - alertname: SkeinDiskStalled
        eval_time: 30s
        exp_alerts:
          - exp_labels: {job: skein, instance: "1", severity: critical}
            exp_annotations: {summary: "A write of node 1 has waited 30s for its disk."}
      - alertname: SkeinNodeStarved
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: skein, instance: "1", symptom: cpu_starved, severity: warning}
            exp_annotations: {summary: "Node 1 gets too little CPU time."}

  - name: a link is broken only if the node at its other end runs
    interval: 15s
    input_series:
      - series: skein_link_up{job="skein", instance="1", node="2"}
        values: 0x20
      - series: skein_link_up{job="skein", instance="1", node="3"}
        values: 0x20
      - series: skein_peer_down{job="skein", instance="1", node="2"}
        values: 0x20
      - series: skein_peer_down{job="skein", instance="1", node="3"}
        values: 1x20
    alert_rule_test:
      - alertname: SkeinLinkBroken
        eval_time: 3m
        exp_alerts:
          - exp_labels: {job: skein, instance: "1", node: "2", severity: warning}
            exp_annotations: {summary: "The link from node 1 to node 2 is down or loses packets."}

  - name: an old transaction alerts across a change of leader
    interval: 1m
    input_series:
      - series: skein_transactions_oldest_age_seconds{job="skein", instance="1", queue_namespace="shop"}
        values: 0+60x6 stale
      - series: skein_transactions_oldest_age_seconds{job="skein", instance="2", queue_namespace="shop"}
        values: _x7 420+60x3
    alert_rule_test:
      - {alertname: SkeinTransactionOld, eval_time: 6m, exp_alerts: []}
      - alertname: SkeinTransactionOld
        eval_time: 8m
        exp_alerts:
          - exp_labels: {job: skein, queue_namespace: shop, severity: warning}
            exp_annotations: {summary: "A transaction in shop has been unfinished for 8m 0s, and holds back the readers of its queues."}

  - name: Kafka groups alert well before they are evicted
    interval: 1m
    input_series:
      - series: skein_kafka_groups_usage_ratio{job="skein", instance="1", shard="2"}
        values: 0.5x4 0.7x10
    alert_rule_test:
      - {alertname: SkeinKafkaGroupsNearLimit, eval_time: 8m, exp_alerts: []}
      - alertname: SkeinKafkaGroupsNearLimit
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: skein, shard: "2", severity: warning}
            exp_annotations: {summary: "Kafka groups take 70% of the limits of shard 2."}

  - name: a limit alerts although its fullest holder changes
    interval: 1m
    input_series:
      - series: skein_limit_usage_ratio{job="skein", instance="1", limit="queue_groups", holder="orders"}
        values: 0.5x4 0.85x2 stale
      - series: skein_limit_usage_ratio{job="skein", instance="1", limit="queue_groups", holder="events"}
        values: _x7 0.9x10
    alert_rule_test:
      - {alertname: SkeinNearLimit, eval_time: 8m, exp_alerts: []}
      - alertname: SkeinNearLimit
        eval_time: 11m
        exp_alerts:
          - exp_labels: {job: skein, limit: queue_groups, severity: warning}
            exp_annotations: {summary: "90% of the limit queue_groups is used."}

  - name: connections alert before they are refused
    interval: 1m
    input_series:
      - series: skein_connections{job="skein", instance="1"}
        values: 80x4 90x10
      - series: skein_connections_limit{job="skein", instance="1"}
        values: 100x15
    alert_rule_test:
      - {alertname: SkeinConnectionsNearLimit, eval_time: 8m, exp_alerts: []}
      - alertname: SkeinConnectionsNearLimit
        eval_time: 12m
        exp_alerts:
          - exp_labels: {job: skein, instance: "1", severity: warning}
            exp_annotations: {summary: "1 has 90 connections, and soon refuses more."}

  - name: a dead replica counts as missing
    interval: 15s
    input_series:
      - series: skein_shard_replicas{job="skein", instance="1", shard="1"}
        values: 3x300
      - series: skein_shard_replicas_up{job="skein", instance="1", shard="1"}
        values: 3x20 2x280
      - series: skein_shard_replicas_wanted{job="skein", instance="1"}
        values: 3x300
    alert_rule_test:
      - {alertname: SkeinTooFewReplicas, eval_time: 62m, exp_alerts: []}
      - alertname: SkeinTooFewReplicas
        eval_time: 70m
        exp_alerts:
          - exp_labels: {job: skein, severity: warning}
            exp_annotations: {summary: "Some shards have only 2 live replicas, fewer than they are to have: fewer nodes may be lost than was meant."}

  - name: a pause silences blocked repairs, and two zones promise no tolerance
    interval: 1m
    input_series:
      - {series: 'skein_dead_nodes{job="skein", instance="1"}', values: 3x60}
      - {series: 'skein_repairs_blocked{job="skein", instance="1"}', values: 8x30 0x30}
      - {series: 'skein_repairs_blocked{job="skein", instance="2"}', values: 0x31 8x30}
      - {series: 'skein_planner_paused{job="skein", instance="1"}', values: 1x20 0x40}
      - {series: 'skein_survives_zone_loss{job="skein", instance="1"}', values: 0x60}
      - {series: 'skein_zones{job="skein", instance="1"}', values: 3x40 2x20}
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples: [&dead {labels: '{alertname="SkeinNodeDead"}', value: 1}]
      - expr: *firing
        eval_time: 40m
        exp_samples:
          - *dead
          - &blocked {labels: '{alertname="SkeinRepairBlocked"}', value: 1}
          - {labels: '{alertname="SkeinZoneToleranceLost"}', value: 1}
      - {expr: *firing, eval_time: 50m, exp_samples: [*dead, *blocked]}

  - name: half of the nodes may be down while the catalog has a quorum
    interval: 1m
    input_series:
      - {series: 'up{job="skein", instance="1"}', values: 1x10}
      - {series: 'up{job="skein", instance="2"}', values: 0x10}
      - {series: 'skein_shard_replicas{job="skein", instance="1", shard="0"}', values: 3x10}
      - {series: 'skein_shard_replicas_up{job="skein", instance="1", shard="0"}', values: 2x5 1x5}
    promql_expr_test:
      - {expr: &lost 'count(ALERTS{alertname="SkeinMajorityLost"})', eval_time: 5m, exp_samples: []}
      - {expr: *lost, eval_time: 9m, exp_samples: [{labels: '{}', value: 1}]}

  - name: one node that hears nothing of the archive raises no alert about it
    interval: 1m
    input_series:
      - {series: 'skein_archive_lag_seconds{job="skein", instance="1"}', values: 0+60x40}
      - {series: 'skein_archive_lag_seconds{job="skein", instance="2"}', values: 3x20 60+60x19}
      - {series: 'skein_archive_problem{job="skein", instance="1"}', values: 1x40}
      - {series: 'skein_archive_problem{job="skein", instance="2"}', values: 0x20 1x19}
    promql_expr_test:
      - {expr: *firing, eval_time: 20m, exp_samples: []}
      - expr: *firing
        eval_time: 35m
        exp_samples:
          - {labels: '{alertname="SkeinArchiveBehind"}', value: 1}
          - {labels: '{alertname="SkeinArchiveProblem"}', value: 1}

  - name: a standby raises no alert while its primary is idle, even at the longest interval, and later only its own
    interval: 1m
    input_series:
      - {series: 'up{job="skein", instance="1"}', values: 1x60}
      - {series: 'skein_standby_lag_seconds{job="skein", instance="1"}', values: 10+60x12 10+60x12 10+60x34}
      - {series: 'skein_standby_problem{job="skein", instance="1"}', values: 1x3 0x25 1x30}
    promql_expr_test:
      - {expr: 'count_over_time(ALERTS{alertstate="firing"}[35m])', eval_time: 35m, exp_samples: []}
      - expr: *firing
        eval_time: 45m
        exp_samples:
          - {labels: '{alertname="SkeinStandbyBehind"}', value: 1}
          - {labels: '{alertname="SkeinStandbyProblem"}', value: 1}
