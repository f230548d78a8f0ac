# Rules for Prometheus. Every alert has a section of the same name in ../RUNBOOK.md. The nodes are the targets of a job
# named skein.
groups:
  - name: skein
    rules:
      - alert: SkeinNodeDown
        expr: up{job="skein"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} does not answer. The others carry on; losing one more may stop queues."

      - alert: SkeinNodeDead
        expr: max by (job) (skein_dead_nodes) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Nodes that count as dead: {{ $value }}. Their replicas are rebuilt elsewhere if possible."

      - alert: SkeinRepairBlocked
        # Only the catalog's leader reports this, and a new leader needs a moment.
        expr: >-
          max by (job) (max_over_time(skein_repairs_blocked[2m])) > 0
          unless max by (job) (skein_planner_paused) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} replicas of absent nodes are not being rebuilt."

      - alert: SkeinZoneToleranceLost
        # No quorum can survive the loss of either of two zones.
        expr: max by (job) (skein_survives_zone_loss) == 0 and max by (job) (skein_zones) >= 3
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The loss of one zone could stop queues."

      - alert: SkeinNodeRestarts
        # This counter begins at 0 with each process.
        expr: resets(skein_log_syncs_total[1h]) > 2
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} was started {{ $value }} times within an hour: it ends again and again."

      - alert: SkeinNodeSick
        expr: avg_over_time(skein_node_verdict{verdict="sick"}[5m]) > 0.2
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is sick, or keeps falling sick: it gives its shards and clients to the others."

      - alert: SkeinDiskStalled
        expr: skein_log_unsynced_age_seconds > 10
        labels: {severity: critical}
        annotations:
          summary: "A write of node {{ $labels.instance }} has waited {{ $value | humanizeDuration }} for its disk."

      - alert: SkeinNodeStarved
        expr: skein_node_symptom{symptom="cpu_starved"} == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} gets too little CPU time."

      - alert: SkeinClockWrong
        expr: abs(skein_clock_offset_seconds) > 5
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The clock of node {{ $labels.instance }} is {{ $value | humanizeDuration }} off the other nodes' clocks."

      - alert: SkeinLinkBroken
        expr: (skein_link_up == 0 or skein_link_lossy == 1) unless skein_peer_down == 1
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The link from node {{ $labels.instance }} to node {{ $labels.node }} is down or loses packets."

      - alert: SkeinMajorityLost
        # Dead nodes give their votes up, so the catalog may have a quorum without them.
        expr: >-
          sum by (job) (up{job="skein"}) <= count by (job) (up{job="skein"}) / 2
          unless max by (job) (skein_shard_replicas_up{shard="0"} > skein_shard_replicas / 2)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Only {{ $value }} nodes answer, fewer than a majority: most shards cannot publish or ack."

      - alert: SkeinShardWithoutLeader
        expr: max by (job, shard) (skein_shard_leader) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Shard {{ $labels.shard }} has no leader: its queues take no publishes and deliver nothing."

      - alert: SkeinLeadersChange
        expr: >-
          max by (job, shard) (skein_shard_term) - max by (job, shard) (skein_shard_term offset 15m) > 5
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Shard {{ $labels.shard }} had {{ $value }} elections in 15 minutes; each one stops its queues for a moment."

      - alert: SkeinShardsMove
        expr: sum by (job) (skein_shards_moving) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Replicas of {{ $value }} shards are not where they belong: a copy is slow, or a node is waited for."

      - alert: SkeinTooFewReplicas
        # Older releases have only the second metric, which counts dead replicas too.
        expr: >-
          min by (job) (skein_shard_replicas_up or skein_shard_replicas)
          < on (job) max by (job) (skein_shard_replicas_wanted)
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Some shards have only {{ $value }} live replicas, fewer than they are to have: fewer nodes may be lost than was meant."

      - alert: SkeinReplicaBehind
        expr: >-
          skein_shard_applied_index
          < on (job, shard) group_left () max by (job, shard) (skein_shard_applied_index offset 5m)
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} is more than 5 minutes behind in shard {{ $labels.shard }}."

      - alert: SkeinSnapshotsRepeat
        expr: >-
          increase(skein_snapshots_installed_total[1h])
          > on (job, instance) group_left () 3 * count by (job, instance) (skein_shard_term)
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} took over {{ $value }} snapshots in an hour: it falls behind again and again."

      - alert: SkeinDiskFilling
        expr: >-
          predict_linear(skein_disk_free_bytes[1h], 4 * 3600) < skein_disk_low_mark_bytes
          and skein_disk_low == 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "At this rate node {{ $labels.instance }} refuses publishes within 4 hours: its disk fills up."

      - alert: SkeinDiskLow
        expr: skein_disk_low == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of node {{ $labels.instance }} is nearly full: publishes are refused where too few others have room."

      - alert: SkeinDiskFull
        expr: skein_disk_full == 1
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of node {{ $labels.instance }} is full: new messages have one copy less."

      - alert: SkeinMessagesDamaged
        expr: skein_log_damaged_entries > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has {{ $value }} damaged log entries that are not repaired yet."

      - alert: SkeinMessagesLost
        expr: skein_log_lost_entries > 0
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} has {{ $value }} damaged log entries that no replica can replace."

      - alert: SkeinDiskDamages
        expr: increase(skein_log_repaired_entries_total[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} repaired {{ $value }} entries that its disk had damaged within a day."

      - alert: SkeinReplicaRecovering
        expr: skein_replicas_recovering > 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Node {{ $labels.instance }} lost its last write, and {{ $value }} of its replicas wait for nodes that are away."

      - alert: SkeinCheckpointsDamaged
        expr: skein_checkpoints_damaged == 1
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} found its checkpoints damaged, and rebuilds them from the other nodes."

      - alert: SkeinReplicasDiffer
        expr: increase(skein_state_digests_mismatched_total[1d]) > 0
        labels: {severity: critical}
        annotations:
          summary: "A replica on node {{ $labels.instance }} had another state than the other replicas of its shard."

      - alert: SkeinReplicaRebuilding
        expr: skein_replicas_rebuilding > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has {{ $value }} replicas without a state: their shards have one copy less."

      - alert: SkeinPublishesWait
        # The limit is limits.in_flight_bytes_max.
        expr: skein_admission_in_flight_bytes > 0.8 * skein_admission_limit_bytes
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has nearly all the batches in flight that it may: publishers wait."

      - alert: SkeinClientsEvicted
        expr: increase(skein_evicted_clients_total[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has used up its memory for deliveries, and disconnects clients that do not read."

      - alert: SkeinStreamsNearLimit
        # The limit is limits.streams_max.
        expr: skein_streams > 0.8 * skein_streams_limit
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} has nearly all the streams and long polls that it may."

      - alert: SkeinConnectionsNearLimit
        # The limit is limits.connections_max.
        expr: skein_connections > 0.8 * skein_connections_limit
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has {{ $value }} connections, and soon refuses more."

      - alert: SkeinArchiveBehind
        # Twice the longest archive.interval_ms. A node that is cut off hears of no progress, so the least lag counts.
        expr: min by (job) (skein_archive_lag_seconds) > 120
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "The archive lacks the last {{ $value | humanizeDuration }}."

      - alert: SkeinArchiveProblem
        # All nodes hear of a problem. One that reports it alone is cut off, which other alerts say.
        expr: min by (job) (skein_archive_problem) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The archive has a problem, which skein cluster status names."

      - alert: SkeinStandbyBehind
        # An idle primary writes a cut only every 12 intervals: after a minute by default, and after 12 at most.
        expr: skein_standby_lag_seconds > 300
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The standby's node {{ $labels.instance }} is {{ $value | humanizeDuration }} behind."

      - alert: SkeinStandbyProblem
        expr: skein_standby_problem > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The standby's node {{ $labels.instance }} has a problem, which its log names."

      - alert: SkeinCertificateExpires
        # Two weeks. cert-manager renews its certificates a month before their end.
        expr: skein_tls_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "A certificate of node {{ $labels.instance }} ({{ $labels.file }}) expires within two weeks."

      - alert: SkeinCertificateExpires
        expr: skein_tls_certificate_expiry_timestamp_seconds - time() < 2 * 86400
        labels: {severity: critical}
        annotations:
          summary: "A certificate of node {{ $labels.instance }} ({{ $labels.file }}) expires within two days; then new connections fail."

      - alert: SkeinCertificateNotReloaded
        expr: increase(skein_tls_reload_failures_total[1h]) > 0
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} refused changed certificate files and keeps the old ones; it may not start again."

      - alert: SkeinJwtKeysFaulty
        expr: skein_jwt_key_set_faulty > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Node {{ $labels.instance }} cannot use all or part of its JWT key set; JWTs that need those keys are refused."

      - alert: SkeinLoginsFail
        # More than people mistype.
        expr: sum by (job) (increase(skein_logins_failed_total[10m])) > 50
        labels: {severity: warning}
        annotations:
          summary: "Many logins fail: a client has outdated credentials, or somebody is guessing passwords."

      # Only the leader of a shard reports its queues. So the rules below leave out the instance, and look back for a
      # minute, which bridges the scrapes between two leaders: an alert neither resolves nor waits anew when one moves.
      # Queues of the default namespace have no label queue_namespace.
      - alert: SkeinQueueFull
        # Only queues that refuse publishes when they are full have these limits.
        expr: >-
          max by (job, queue_namespace, queue) (
            last_over_time(skein_queue_messages[1m]) > 0.9 * last_over_time(skein_queue_messages_max[1m])
            or last_over_time(skein_queue_bytes[1m]) > 0.9 * last_over_time(skein_queue_bytes_max[1m])
          )
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.queue }}{{ with $labels.queue_namespace }} in {{ . }}{{ end }} has reached nine tenths of its limit, and refuses publishes when it is full."

      - alert: SkeinGroupBehind
        # A quarter of an hour; groups that are meant to be slow need a rule of their own. Messages that are only due
        # later, and dead letters that wait, are nobody's fault here.
        expr: >-
          max by (job, queue_namespace, queue, group) (
            last_over_time(skein_group_oldest_unacked_age_seconds[1m]) > 900
            and (last_over_time(skein_group_ready_messages[1m]) + last_over_time(skein_group_leased_messages[1m])) > 0
          )
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} of queue {{ $labels.queue }}{{ with $labels.queue_namespace }} in {{ . }}{{ end }} has a message that waits for {{ $value }} s."

      - alert: SkeinTransactionOld
        # Five of Kafka's default timeouts. A Flink job with rarer checkpoints needs a higher threshold.
        expr: max by (job, queue_namespace) (last_over_time(skein_transactions_oldest_age_seconds[1m])) > 300
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A transaction{{ with $labels.queue_namespace }} in {{ . }}{{ end }} has been unfinished for {{ $value | humanizeDuration }}, and holds back the readers of its queues."

      - alert: SkeinKafkaGroupsNearLimit
        # Empty groups are deleted from 0.9 on.
        expr: max by (job, shard) (last_over_time(skein_kafka_groups_usage_ratio[1m])) > 0.6
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Kafka groups take {{ $value | humanizePercentage }} of the limits of shard {{ $labels.shard }}."

      - alert: SkeinNearLimit
        # The fullest holder may change from scrape to scrape, so the alert leaves it out.
        expr: max by (job, limit) (last_over_time(skein_limit_usage_ratio[1m])) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the limit {{ $labels.limit }} is used."

      - alert: SkeinDeadLettersWait
        # The messages of a busy delayed exchange wait briefly all the time, so their number must also never fall.
        expr: >-
          max by (job, queue_namespace, queue, group) (last_over_time(skein_group_dead_letters_waiting[1m])) > 0
          unless max by (job, queue_namespace, queue, group)
          (resets(skein_group_dead_letters_waiting{queue=~"amq.delayed:.*"}[5m])) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.queue }}{{ with $labels.queue_namespace }} in {{ . }}{{ end }} cannot get rid of {{ $value }} dead letters of group {{ $labels.group }}."

      - alert: SkeinMessagesGivenUp
        # These counters are replicated, so the samples of different leaders can be compared. A delayed exchange
        # releases its messages as dead letters.
        expr: >-
          max by (job, queue_namespace, queue, group)
          (last_over_time(skein_group_dead_lettered_total{queue!~"amq.delayed:.*"}[1m]))
          > min by (job, queue_namespace, queue, group) (min_over_time(skein_group_dead_lettered_total[15m]))
          or max by (job, queue_namespace, queue, group) (last_over_time(skein_group_dropped_total[1m]))
          > min by (job, queue_namespace, queue, group) (min_over_time(skein_group_dropped_total[15m]))
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} of queue {{ $labels.queue }}{{ with $labels.queue_namespace }} in {{ . }}{{ end }} gives messages up."

      - alert: SkeinMessagesParked
        expr: max by (job, queue_namespace, queue, group) (last_over_time(skein_group_parked_messages[1m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Group {{ $labels.group }} of queue {{ $labels.queue }}{{ with $labels.queue_namespace }} in {{ . }}{{ end }} has {{ $value }} parked messages, which are dropped unless redriven."

      - alert: SkeinMessagesDropped
        # Also covers queues without groups, and those that are not reported. Retention drops by design.
        expr: >-
          max by (job, shard, reason) (last_over_time(skein_shard_dropped_total{reason!="retention"}[1m]))
          > min by (job, shard, reason) (min_over_time(skein_shard_dropped_total[15m]))
        labels: {severity: warning}
        annotations:
          summary: "Queues of shard {{ $labels.shard }} drop messages ({{ $labels.reason }}); its leader's log names them."
