# promtool test rules deploy/monitoring/alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a loss fires immediately, and only for the reason that increased
    interval: 1m
    input_series:
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="order_gaps"}'
        values: "0 0 0 4 4 4 4 4 4 4 4 4 4"
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="tree_stale"}'
        values: "7x12"
    alert_rule_test:
      - eval_time: 2m
        alertname: PlumtreeLosses
        exp_alerts: []
      - eval_time: 4m
        alertname: PlumtreeLosses
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a, reason: order_gaps}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreelosses
              summary: "a lost or rejected messages: order_gaps"
              description: "See docs/metrics.md#loss-counters for the meaning of each reason."
      - eval_time: 12m
        alertname: PlumtreeLosses
        exp_alerts: []

  - name: harmless gaps fire nothing, even once their node has stopped
    interval: 1m
    input_series:
      - series: 'plumtree_losses_total{job="c", instance="a", reason="order_gaps"}'
        values: "0 0 4 4 stale"
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="order_gaps"}'
        values: "0 0 0 0 stale"
      - series: 'plumtree_losses_total{job="c", instance="a", reason="sealed_unreadable"}'
        values: "0 0 4 4 stale"
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="sealed_unreadable"}'
        values: "0 0 0 0 stale"
      - series: 'plumtree_losses_total{job="c", instance="b", reason="order_gaps"}'
        values: "0 0 4 4 stale"
      - series: 'plumtree_loss_alarms_total{job="c", instance="b", reason="order_gaps"}'
        values: "0 0 1 1 stale"
    alert_rule_test:
      - eval_time: 3m
        alertname: PlumtreeCannotDecrypt
        exp_alerts: []
      - eval_time: 3m
        alertname: PlumtreeLosses
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: b, reason: order_gaps}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreelosses
              summary: "b lost or rejected messages: order_gaps"
              description: "See docs/metrics.md#loss-counters for the meaning of each reason."
      - eval_time: 5m
        alertname: PlumtreeCannotDecrypt
        exp_alerts: []
      - eval_time: 5m
        alertname: PlumtreeLosses
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: b, reason: order_gaps}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreelosses
              summary: "b lost or rejected messages: order_gaps"
              description: "See docs/metrics.md#loss-counters for the meaning of each reason."

  - name: an undecryptable message fires only its own alert
    interval: 1m
    input_series:
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="sealed_unreadable"}'
        values: "0 0 0 4 4 4"
    alert_rule_test:
      - eval_time: 4m
        alertname: PlumtreeLosses
        exp_alerts: []
      - eval_time: 4m
        alertname: PlumtreeCannotDecrypt
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a, reason: sealed_unreadable}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreecannotdecrypt
              summary: "a cannot decrypt messages on a private topic"
              description: "Compare the policy digests in `plumtree-quic members`."

  - name: PlumtreeGroupBacklog fires while a group falls behind, but not while it catches up
    interval: 1m
    input_series:
      - series: 'plumtree_group_oldest_seconds{job="c", instance="a", group="billing"}'
        values: "0+30x12"
      - series: 'plumtree_group_oldest_seconds{job="c", instance="a", group="stock"}'
        values: "900-30x12"
    alert_rule_test:
      - eval_time: 5m
        alertname: PlumtreeGroupBacklog
        exp_alerts: []
      - eval_time: 12m
        alertname: PlumtreeGroupBacklog
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreegroupbacklog
              summary: "Group billing is falling behind"
              description: "Look for a stuck call. Otherwise add replicas, or raise the subscriber's concurrency."

  - name: PlumtreeGroupMissing ignores kept groups and replaced replicas
    interval: 1m
    input_series:
      - series: 'plumtree_group_replicas{job="c", instance="a", group="billing"}'
        values: "1 1 stale _ _ 1"
      - series: 'plumtree_group_replicas{job="c", instance="a", group="kept"}'
        values: "1 1 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="b", group="kept"}'
        values: "1 1 0 0 0 0"
      - series: 'plumtree_group_replicas{job="c", instance="a", group="replaced"}'
        values: "1 1 stale"
      - series: 'plumtree_group_replicas{job="c", instance="b", group="replaced"}'
        values: "_ _ _ 1 1 1"
    alert_rule_test:
      - eval_time: 2m
        alertname: PlumtreeGroupMissing
        exp_alerts: []
      - eval_time: 3m
        alertname: PlumtreeGroupMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: c, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreegroupmissing
              summary: "Group billing has no replica and no keeper"
              description: "Unless you have retired the group, start a replica. No node keeps its new jobs."
      - eval_time: 5m
        alertname: PlumtreeGroupMissing
        exp_alerts: []

  - name: PlumtreeGroupWithoutReplicas ignores idle groups, served groups and quick restarts
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_replicas{job="c", instance="a", group="billing"}'
        values: "2 2 0 0 0 1"
      - series: 'plumtree_kept_group_pending{job="c", instance="a", group="billing"}'
        values: "0 3 10 25 40 40"
      - series: 'plumtree_kept_group_replicas{job="c", instance="a", group="idle"}'
        values: "0x5"
      - series: 'plumtree_kept_group_pending{job="c", instance="a", group="idle"}'
        values: "0x5"
      - series: 'plumtree_kept_group_replicas{job="c", instance="a", group="served"}'
        values: "2x5"
      - series: 'plumtree_kept_group_pending{job="c", instance="a", group="served"}'
        values: "500x5"
      - series: 'plumtree_kept_group_replicas{job="c", instance="a", group="restarted"}'
        values: "2 2 0 2 2 2"
      - series: 'plumtree_kept_group_pending{job="c", instance="a", group="restarted"}'
        values: "9x5"
    alert_rule_test:
      - eval_time: 2m
        alertname: PlumtreeGroupWithoutReplicas
        exp_alerts: []
      - eval_time: 3m
        alertname: PlumtreeGroupWithoutReplicas
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreegroupwithoutreplicas
              summary: "Group billing has no replica (pending at a: 25)"
              description: >-
                Start a replica. Pending jobs are evicted from a full outbox or, in a declared group, fill
                it. If the group is retired, run `plumtree-quic forget-group billing`.
      - eval_time: 5m
        alertname: PlumtreeGroupWithoutReplicas
        exp_alerts: []

  - name: a keeper reports a group without replicas instead of its publishers
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_pending{job="c", instance="k1", group="billing"}'
        values: "25x2"
      - series: 'plumtree_kept_group_replicas{job="c", instance="k1", group="billing"}'
        values: "0x2"
      - series: 'plumtree_kept_group_declared{job="c", instance="k1", group="billing"}'
        values: "1x2"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="k1", group="billing"}'
        values: "1x2"
      - series: 'plumtree_kept_group_pending{job="c", instance="web", group="billing"}'
        values: "25x2"
      - series: 'plumtree_kept_group_replicas{job="c", instance="web", group="billing"}'
        values: "0x2"
      - series: 'plumtree_kept_group_declared{job="c", instance="web", group="billing"}'
        values: "0x2"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="web", group="billing"}'
        values: "0x2"
    alert_rule_test:
      - eval_time: 2m
        alertname: PlumtreeGroupWithoutReplicas
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: k1, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreegroupwithoutreplicas
              summary: "Group billing has no replica (pending at k1: 25)"
              description: >-
                Start a replica. Pending jobs are evicted from a full outbox or, in a declared group, fill
                it. If the group is retired, run `plumtree-quic forget-group billing`.

  - name: PlumtreeOutboxFilling follows the nearer limit, and ignores bursts and undeclared work
    interval: 1m
    input_series:
      - series: 'plumtree_outbox_messages{job="c", instance="many"}'
        values: "0 200 400 600 700 0"
      - series: 'plumtree_outbox_max_messages{job="c", instance="many"}'
        values: "1000x5"
      - series: 'plumtree_outbox_bytes{job="c", instance="many"}'
        values: "0 100 200 300 400 0"
      - series: 'plumtree_outbox_max_bytes{job="c", instance="many"}'
        values: "10000x5"
      - series: 'plumtree_outbox_messages{job="c", instance="large"}'
        values: "0 200 400 510 550 0"
      - series: 'plumtree_outbox_max_messages{job="c", instance="large"}'
        values: "1000x5"
      - series: 'plumtree_outbox_bytes{job="c", instance="large"}'
        values: "0 2000 4000 6000 8000 0"
      - series: 'plumtree_outbox_max_bytes{job="c", instance="large"}'
        values: "10000x5"
      - series: 'plumtree_outbox_messages{job="c", instance="burst"}'
        values: "0 0 0 0 900 0"
      - series: 'plumtree_outbox_max_messages{job="c", instance="burst"}'
        values: "1000x5"
      - series: 'plumtree_outbox_bytes{job="c", instance="burst"}'
        values: "0x5"
      - series: 'plumtree_outbox_max_bytes{job="c", instance="burst"}'
        values: "10000x5"
      - series: 'plumtree_outbox_undeclared_bytes{job="c", instance="burst"}'
        values: "9000x5"
    alert_rule_test:
      - eval_time: 3m
        alertname: PlumtreeOutboxFilling
        exp_alerts: []
      - eval_time: 4m
        alertname: PlumtreeOutboxFilling
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: many}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreeoutboxfilling
              summary: "The outbox of many is 70% full"
              description: >-
                At 100%, publishing raises OutboxFull, and a keeper refuses jobs. Start or add replicas,
                and retry or discard failed jobs.
          - exp_labels: {severity: critical, job: c, instance: large}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreeoutboxfilling
              summary: "The outbox of large is 80% full"
              description: >-
                At 100%, publishing raises OutboxFull, and a keeper refuses jobs. Start or add replicas,
                and retry or discard failed jobs.
      - eval_time: 5m
        alertname: PlumtreeOutboxFilling
        exp_alerts: []

  - name: PlumtreeFailedJobs fires until the last job is retried or discarded
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_failed{job="c", instance="a", group="billing"}'
        values: "0 3 3 3 1 0"
      - series: 'plumtree_kept_group_failed{job="c", instance="a", group="mail"}'
        values: "0x5"
    alert_rule_test:
      - eval_time: 1m
        alertname: PlumtreeFailedJobs
        exp_alerts: []
      - eval_time: 4m
        alertname: PlumtreeFailedJobs
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreefailedjobs
              summary: "Group billing has failed jobs (at a: 1)"
              description: >-
                Fix the cause, then run `plumtree-quic failed billing --retry --all` on that node.
      - eval_time: 5m
        alertname: PlumtreeFailedJobs
        exp_alerts: []

  - name: keepers that list the same failed jobs share one alert, but a publisher has its own
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_failed{job="c", instance="k1", group="billing"}'
        values: "0 3 stale"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="k1", group="billing"}'
        values: "1 1 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="k2", group="billing"}'
        values: "0 3 3 0"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="k2", group="billing"}'
        values: "1x3"
      - series: 'plumtree_kept_group_failed{job="c", instance="k3", group="billing"}'
        values: "0 3 3 0"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="k3", group="billing"}'
        values: "1x3"
      - series: 'plumtree_kept_group_failed{job="c", instance="web", group="billing"}'
        values: "0 1 1 0"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="web", group="billing"}'
        values: "0x3"
    alert_rule_test:
      - eval_time: 2m
        alertname: PlumtreeFailedJobs
        exp_alerts:
          - exp_labels: {severity: warning, job: c, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreefailedjobs
              summary: "Group billing has failed jobs (at its keepers: 3)"
              description: "Fix the cause, then run `plumtree-quic failed billing --retry --all` on one keeper only."
          - exp_labels: {severity: warning, job: c, instance: web, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreefailedjobs
              summary: "Group billing has failed jobs (at web: 1)"
              description: "Fix the cause, then run `plumtree-quic failed billing --retry --all` on that node."
      - eval_time: 3m
        alertname: PlumtreeFailedJobs
        exp_alerts: []

  - name: undeclared failed jobs fire for 15 minutes after a failure, but not after a restart
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_failed{job="c", instance="web", group="billing"}'
        values: "0 3x28 4x30"
      - series: 'plumtree_kept_group_declared{job="c", instance="web", group="billing"}'
        values: "0x60"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="web", group="billing"}'
        values: "0 30+60x59"
      - series: 'plumtree_kept_group_failed{job="c", instance="new", group="billing"}'
        values: "2x60"
      - series: 'plumtree_kept_group_declared{job="c", instance="new", group="billing"}'
        values: "0x60"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="new", group="billing"}'
        values: "10+60x60"
      - series: 'plumtree_kept_group_failed{job="c", instance="restarted", group="billing"}'
        values: "5x60"
      - series: 'plumtree_kept_group_declared{job="c", instance="restarted", group="billing"}'
        values: "0x60"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="restarted", group="billing"}'
        values: "9000+60x60"
      - series: 'plumtree_kept_group_failed{job="c", instance="declared", group="billing"}'
        values: "1x60"
      - series: 'plumtree_kept_group_declared{job="c", instance="declared", group="billing"}'
        values: "1x60"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="declared", group="billing"}'
        values: "9000+60x60"
    alert_rule_test:
      - eval_time: 5m
        alertname: PlumtreeFailedJobs
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: declared, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreefailedjobs
              summary: "Group billing has failed jobs (at declared: 1)"
              description: "Fix the cause, then run `plumtree-quic failed billing --retry --all` on that node."
          - exp_labels: {severity: warning, job: c, instance: new, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreefailedjobs
              summary: "Group billing has failed jobs (at new: 2)"
              description: "Fix the cause, then run `plumtree-quic failed billing --retry --all` on that node."
          - exp_labels: {severity: warning, job: c, instance: web, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreefailedjobs
              summary: "Group billing has failed jobs (at web: 3)"
              description: "Fix the cause, then run `plumtree-quic failed billing --retry --all` on that node."
      - eval_time: 20m
        alertname: PlumtreeFailedJobs
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: declared, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreefailedjobs
              summary: "Group billing has failed jobs (at declared: 1)"
              description: "Fix the cause, then run `plumtree-quic failed billing --retry --all` on that node."
      - eval_time: 35m
        alertname: PlumtreeFailedJobs
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: declared, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreefailedjobs
              summary: "Group billing has failed jobs (at declared: 1)"
              description: "Fix the cause, then run `plumtree-quic failed billing --retry --all` on that node."
          - exp_labels: {severity: warning, job: c, instance: web, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreefailedjobs
              summary: "Group billing has failed jobs (at web: 4)"
              description: "Fix the cause, then run `plumtree-quic failed billing --retry --all` on that node."
      - eval_time: 50m
        alertname: PlumtreeFailedJobs
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: declared, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreefailedjobs
              summary: "Group billing has failed jobs (at declared: 1)"
              description: "Fix the cause, then run `plumtree-quic failed billing --retry --all` on that node."

  - name: one refused job fires, even before the first scrape, but a restart does not
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_refused_total{job="c", instance="full", group="billing"}'
        values: "4 4 5x10"
      - series: 'plumtree_uptime_seconds{job="c", instance="full"}'
        values: "900+60x12"
      - series: 'plumtree_kept_group_refused_total{job="c", instance="new", group="billing"}'
        values: "_ _ 2x10"
      - series: 'plumtree_uptime_seconds{job="c", instance="new"}'
        values: "_ _ 10+60x10"
      - series: 'plumtree_kept_group_refused_total{job="c", instance="restarted", group="billing"}'
        values: "4 4 0x10"
      - series: 'plumtree_uptime_seconds{job="c", instance="restarted"}'
        values: "900 960 10+60x10"
    alert_rule_test:
      - eval_time: 1m
        alertname: PlumtreeJobsRefused
        exp_alerts: []
      - eval_time: 2m
        alertname: PlumtreeJobsRefused
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: full, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreejobsrefused
              summary: "full refused jobs for group billing"
              description: "`plumtree-quic status` and the log of that keeper give the reason."
          - exp_labels: {severity: warning, job: c, instance: new, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreejobsrefused
              summary: "new refused jobs for group billing"
              description: "`plumtree-quic status` and the log of that keeper give the reason."
      - eval_time: 9m
        alertname: PlumtreeJobsRefused
        exp_alerts: []

  - name: unconfirmed jobs fire as long as their publisher is degraded, but a few failed calls do not
    interval: 1m
    input_series:
      - series: 'plumtree_kept_by_failing{job="c", instance="web1", group="billing"}'
        values: "0 1 1 0"
      - series: 'plumtree_kept_by_failing{job="c", instance="web2", group="billing"}'
        values: "0x3"
      - series: 'plumtree_kept_by_unconfirmed_total{job="c", instance="web2", group="billing"}'
        values: "0 50 50 51"
    alert_rule_test:
      - eval_time: 0m
        alertname: PlumtreeJobsUnconfirmed
        exp_alerts: []
      - eval_time: 1m
        alertname: PlumtreeJobsUnconfirmed
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: web1, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreejobsunconfirmed
              summary: "web1 cannot get its jobs for group billing confirmed"
              description: "`plumtree-quic status` on that publisher gives the reasons."
      - eval_time: 3m
        alertname: PlumtreeJobsUnconfirmed
        exp_alerts: []

  - name: jobs that keep being turned away among confirmed ones fire, but a restart or an outage does not
    interval: 1m
    input_series:
      - series: 'plumtree_enqueue_not_sent_total{job="c", instance="partly", group="billing"}'
        values: "0+5x15 75x5"
      - series: 'plumtree_kept_by_failing{job="c", instance="partly", group="billing"}'
        values: "0x20"
      - series: 'plumtree_enqueue_not_sent_total{job="c", instance="restarts", group="billing"}'
        values: "0 20 20 40x17"
      - series: 'plumtree_kept_by_failing{job="c", instance="restarts", group="billing"}'
        values: "0x20"
      - series: 'plumtree_enqueue_not_sent_total{job="c", instance="outage", group="billing"}'
        values: "0+60x15 900x5"
      - series: 'plumtree_kept_by_failing{job="c", instance="outage", group="billing"}'
        values: "0 1x13 0x5"
    alert_rule_test:
      - eval_time: 10m
        alertname: PlumtreeJobsNotSent
        exp_alerts: []
      - eval_time: 15m
        alertname: PlumtreeJobsNotSent
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: partly, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreejobsnotsent
              summary: "partly keeps refusing some jobs for group billing"
              description: "`enqueue` raises `NotSent`, whose text gives the reason."
      - eval_time: 18m
        alertname: PlumtreeJobsNotSent
        exp_alerts: []

  - name: a missing keeper fires once for its group, until it is replaced
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_missing_keepers{job="c", instance="k1", group="billing"}'
        values: "0 1 1 1 0"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="k1", group="billing"}'
        values: "1x4"
      - series: 'plumtree_kept_group_missing_keepers{job="c", instance="k2", group="billing"}'
        values: "0 1 1 1 0"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="k2", group="billing"}'
        values: "1x4"
    alert_rule_test:
      - eval_time: 1m
        alertname: PlumtreeKeeperMissing
        exp_alerts: []
      - eval_time: 2m
        alertname: PlumtreeKeeperMissing
        exp_alerts:
          - exp_labels: {severity: warning, job: c, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreekeepermissing
              summary: "Group billing is missing a keeper"
              description: "Restart or replace it. `plumtree-quic status` on any other keeper names it."
      - eval_time: 4m
        alertname: PlumtreeKeeperMissing
        exp_alerts: []

  - name: the last keeper fires even without jobs, unless it returns or never had publishers
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="k1", group="billing"}'
        values: "1 1 stale"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="web", group="billing"}'
        values: "0x10"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="old", group="mail"}'
        values: "1 1 stale"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="new", group="mail"}'
        values: "_x3 1x70"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="web", group="orders"}'
        values: "0 0 stale"
    alert_rule_test:
      - eval_time: 2m
        alertname: PlumtreeTooFewKeepers
        exp_alerts: []
      - eval_time: 70m
        alertname: PlumtreeTooFewKeepers
        exp_alerts:
          - exp_labels: {severity: critical, job: c, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreetoofewkeepers
              summary: "Group billing has too few keepers to confirm jobs (running: 0)"
              description: "Start the missing keepers on their volumes, and check that Prometheus scrapes them."

  - name: PlumtreeGroupMessagesExpiring fires within five minutes, but not for a new group
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_retention_used_ratio{job="c", instance="a", group="billing"}'
        values: "0 0.2 0.4 0.6 0.8 0"
      # A new group starts with the oldest retained message.
      - series: 'plumtree_kept_group_retention_used_ratio{job="c", instance="a", group="new"}'
        values: "_ _ _ _ 0.99 0"
    alert_rule_test:
      - eval_time: 3m
        alertname: PlumtreeGroupMessagesExpiring
        exp_alerts: []
      - eval_time: 4m
        alertname: PlumtreeGroupMessagesExpiring
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: a, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreegroupmessagesexpiring
              summary: "Messages for group billing have used 80% of their retention at a"
              description: "They are lost at 100%. Start or repair replicas, or retire the group with forget-group."
      - eval_time: 5m
        alertname: PlumtreeGroupMessagesExpiring
        exp_alerts: []

  - name: PlumtreeSplit fires on lasting disagreement, but not during a join
    interval: 1m
    input_series:
      - series: 'plumtree_members{job="c", instance="a", state="alive"}'
        values: "5 5 5 5 3 3 3 3 3 3 3 3"
      - series: 'plumtree_members{job="c", instance="b", state="alive"}'
        values: "5 4 5 5 2 2 2 2 2 2 2 2"
      - series: 'plumtree_members{job="c", instance="b", state="dead"}'
        values: "0x12"
    alert_rule_test:
      - eval_time: 8m
        alertname: PlumtreeSplit
        exp_alerts: []
      - eval_time: 9m
        alertname: PlumtreeSplit
        exp_alerts:
          - exp_labels: {severity: critical, job: c}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreesplit
              summary: "Nodes of c disagree on the number of live members"
              description: >-
                The cluster may be partitioned. Compare plumtree_members by instance, and check UDP
                connectivity between the groups.

  - name: an even split fires PlumtreeHalfLost but not PlumtreeSplit
    interval: 1m
    input_series:
      - series: 'plumtree_members{job="c", instance="a", state="alive"}'
        values: "4 4 4 2 2 2 2 2 2 4 4 4"
      - series: 'plumtree_members{job="c", instance="b", state="alive"}'
        values: "4 4 4 2 2 2 2 2 2 4 4 4"
      - series: 'plumtree_members_missing{job="c", instance="a"}'
        values: "0 0 0 2 2 2 2 2 2 0 0 0"
      - series: 'plumtree_members_missing{job="c", instance="b"}'
        values: "0 0 0 2 2 2 2 2 2 0 0 0"
    alert_rule_test:
      - eval_time: 3m
        alertname: PlumtreeHalfLost
        exp_alerts: []
      - eval_time: 4m
        alertname: PlumtreeHalfLost
        exp_alerts:
          - exp_labels: {severity: critical, job: c}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreehalflost
              summary: "At least half of c is unreachable (missing members: 2)"
              description: >-
                The members are down, or the cluster is partitioned. `plumtree-quic status` on a
                node that reports them lists their names. Check UDP connectivity, and restart any
                that have stopped.
      - eval_time: 8m
        alertname: PlumtreeSplit
        exp_alerts: []
      - eval_time: 9m
        alertname: PlumtreeHalfLost
        exp_alerts: []

  - name: a lagging member fires only if it does not catch up
    interval: 1m
    input_series:
      - series: 'plumtree_members_behind{job="c", instance="a"}'
        values: "0 1 1 1 1 1 1 1"
      - series: 'plumtree_members_behind{job="c", instance="b"}'
        values: "0 1 1 0 0 0 0 0"
    alert_rule_test:
      - eval_time: 5m
        alertname: PlumtreeMemberBehind
        exp_alerts: []
      - eval_time: 6m
        alertname: PlumtreeMemberBehind
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreememberbehind
              summary: "a has stopped waiting for slow members: 1"
              description: >-
                These members can miss messages. `plumtree-quic status` on that node names them.
                Check their CPU, disk and network.

  - name: a one-year certificate fires a week before expiry, and a one-hour one in its last quarter
    interval: 1m
    input_series:
      - series: 'plumtree_certificate_issued_timestamp_seconds{job="c", instance="year"}'
        values: "-30000000x70"
      - series: 'plumtree_certificate_expiry_timestamp_seconds{job="c", instance="year"}'
        values: "608100x70"  # 7 days and 55 minutes
      - series: 'plumtree_certificate_issued_timestamp_seconds{job="c", instance="hour"}'
        values: "0x60"
      - series: 'plumtree_certificate_expiry_timestamp_seconds{job="c", instance="hour"}'
        values: "3600x60"
    alert_rule_test:
      - eval_time: 44m
        alertname: PlumtreeCertificateEnds
        exp_alerts: []
      - eval_time: 50m
        alertname: PlumtreeCertificateEnds
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: hour}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreecertificateends
              summary: "The certificate of hour expires in 10m 0s"
              description: "Renew the certificate. The node reloads it without a restart."
      - eval_time: 70m
        alertname: PlumtreeCertificateEnds
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: year}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreecertificateends
              summary: "The certificate of year expires in 6d 23h 45m 0s"
              description: "Renew the certificate. The node reloads it without a restart."

  - name: an overdue CRL fires until it is renewed, but one that is reissued on time does not
    interval: 1m
    input_series:
      - series: 'plumtree_crl_expiry_timestamp_seconds{job="c", instance="a"}'
        values: "3600x65 7500x5"
      - series: 'plumtree_crl_overdue{job="c", instance="a"}'
        values: "0x52 1x12 0x5"
      - series: 'plumtree_crl_expiry_timestamp_seconds{job="c", instance="on-time"}'
        values: "3600x57 7000x13"
      - series: 'plumtree_crl_overdue{job="c", instance="on-time"}'
        values: "0x71"
    alert_rule_test:
      - eval_time: 52m
        alertname: PlumtreeCrlExpiring
        exp_alerts: []
      - eval_time: 55m
        alertname: PlumtreeCrlExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreecrlexpiring
              summary: "A CRL on a expires in 5m 0s"
              description: >-
                Renew the CRL that `plumtree-quic status` names. With crl_on_stale="closed", the
                links that depend on it close when it expires.
      - eval_time: 63m
        alertname: PlumtreeCrlExpiring
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreecrlexpiring
              summary: "A CRL on a has expired"
              description: >-
                Renew the CRL that `plumtree-quic status` names. With crl_on_stale="closed", the
                links that depend on it close when it expires.
      - eval_time: 67m
        alertname: PlumtreeCrlExpiring
        exp_alerts: []

  - name: a briefly degraded node does not fire, but an unhealthy one does
    interval: 1m
    input_series:
      - series: 'plumtree_health_status{job="c", instance="a"}'
        values: "0 1 1 1 0 0 2 2 2 2"
    alert_rule_test:
      - eval_time: 5m
        alertname: PlumtreeDegraded
        exp_alerts: []
      - eval_time: 7m
        alertname: PlumtreeUnhealthy
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: a}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreeunhealthy
              summary: "a is unhealthy"
              description: "Run `plumtree-quic status` on that node for the reason."

  - name: a dead member fires until it is replaced
    interval: 1m
    input_series:
      - series: 'plumtree_health_status{job="c", instance="a"}'
        values: "0x60"
      - series: 'plumtree_members{job="c", instance="a", state="alive"}'
        values: "3 3 3 3 2x35 3x20"
      - series: 'plumtree_members{job="c", instance="a", state="dead"}'
        values: "0 0 0 0 1x56"
    alert_rule_test:
      - eval_time: 13m
        alertname: PlumtreeMemberDead
        exp_alerts: []
      - eval_time: 15m
        alertname: PlumtreeMemberDead
        exp_alerts:
          - exp_labels: {severity: warning, job: c}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreememberdead
              summary: "Dead members in c: 1"
              description: >-
                Run `plumtree-quic members` on a node that was up when they failed, then restart or
                replace the members that it lists as dead.
      - eval_time: 45m
        alertname: PlumtreeMemberDead
        exp_alerts: []
      - eval_time: 45m
        alertname: PlumtreeNobodyAnswers
        exp_alerts: []

  - name: graceful leaves, rolling updates and short crashes do not fire
    interval: 1m
    input_series:
      # A rolling update of three nodes, a five-minute crash, then a scale-down to two nodes.
      - series: 'up{job="c", instance="c"}'
        values: "1x30 0x60"
      - series: 'plumtree_health_status{job="c", instance="a"}'
        values: "0x90"
      - series: 'plumtree_members{job="c", instance="a", state="alive"}'
        values: "3 2 3 2 3 3 3 3 3 3 2 2 2 2 2 3x15 2x60"
      - series: 'plumtree_members{job="c", instance="a", state="dead"}'
        values: "0 0 0 0 0 0 0 0 0 0 1 1 1 1 1 0x76"
      - series: 'plumtree_members{job="c", instance="a", state="left"}'
        values: "0 1 0 1 0 0 0 0 0 0 0 0 0 0 0 0x15 1x60"
    alert_rule_test:
      - eval_time: 12m
        alertname: PlumtreeMemberDead
        exp_alerts: []
      - eval_time: 12m
        alertname: PlumtreeNobodyAnswers
        exp_alerts: []
      - eval_time: 12m
        alertname: PlumtreeSplit
        exp_alerts: []
      - eval_time: 12m
        alertname: PlumtreeHalfLost
        exp_alerts: []
      - eval_time: 22m
        alertname: PlumtreeMemberDead
        exp_alerts: []
      - eval_time: 22m
        alertname: PlumtreeNobodyAnswers
        exp_alerts: []
      - eval_time: 22m
        alertname: PlumtreeSplit
        exp_alerts: []
      - eval_time: 22m
        alertname: PlumtreeHalfLost
        exp_alerts: []
      - eval_time: 32m
        alertname: PlumtreeMemberDead
        exp_alerts: []
      - eval_time: 32m
        alertname: PlumtreeNobodyAnswers
        exp_alerts: []
      - eval_time: 32m
        alertname: PlumtreeSplit
        exp_alerts: []
      - eval_time: 32m
        alertname: PlumtreeHalfLost
        exp_alerts: []
      - eval_time: 45m
        alertname: PlumtreeMemberDead
        exp_alerts: []
      - eval_time: 45m
        alertname: PlumtreeNobodyAnswers
        exp_alerts: []
      - eval_time: 45m
        alertname: PlumtreeSplit
        exp_alerts: []
      - eval_time: 45m
        alertname: PlumtreeHalfLost
        exp_alerts: []
      - eval_time: 80m
        alertname: PlumtreeMemberDead
        exp_alerts: []
      - eval_time: 80m
        alertname: PlumtreeNobodyAnswers
        exp_alerts: []
      - eval_time: 80m
        alertname: PlumtreeSplit
        exp_alerts: []
      - eval_time: 80m
        alertname: PlumtreeHalfLost
        exp_alerts: []

  - name: PlumtreeNobodyAnswers fires when every node of a job is down
    interval: 1m
    input_series:
      - series: 'plumtree_health_status{job="c", instance="a"}'
        values: "0 0 0 stale"
      - series: 'plumtree_health_status{job="d", instance="a"}'
        values: "0x60"
    alert_rule_test:
      - eval_time: 10m
        alertname: PlumtreeNobodyAnswers
        exp_alerts: []
      - eval_time: 14m
        alertname: PlumtreeNobodyAnswers
        exp_alerts:
          - exp_labels: {severity: critical, job: c}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreenobodyanswers
              summary: "Prometheus cannot scrape any node of c"
              description: >-
                All nodes are down or unreachable. If the cluster was removed on purpose, silence
                this alert for a day.

  - name: an unusable file fires while the node is still running
    interval: 1m
    input_series:
      - series: 'plumtree_files_unusable{job="c", instance="a"}'
        values: "0 1 0 1 1 1 1 1"
    alert_rule_test:
      - eval_time: 4m
        alertname: PlumtreeFilesUnusable
        exp_alerts: []
      - eval_time: 6m
        alertname: PlumtreeFilesUnusable
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreefilesunusable
              summary: "a cannot load a credential or policy file"
              description: >-
                A certificate, key, CA, CRL or policy file is unusable. The node keeps the previous
                version until it restarts. `plumtree-quic status` on that node names the file and
                the error.

  - name: duplicates are compared with received copies, which include chunks
    interval: 1m
    input_series:
      - series: 'plumtree_messages_delivered_total{job="few", instance="a"}'
        values: "0+1x60"
      - series: 'plumtree_messages_received_total{job="few", instance="a", lane="bulk"}'
        values: "0+35x60"
      - series: 'plumtree_messages_duplicate_total{job="few", instance="a"}'
        values: "0+5x60"
      - series: 'plumtree_messages_received_total{job="many", instance="a", lane="gossip"}'
        values: "0+16x60"
      - series: 'plumtree_messages_duplicate_total{job="many", instance="a"}'
        values: "0+6x60"
    alert_rule_test:
      - eval_time: 50m
        alertname: PlumtreeRedundantCopies
        exp_alerts:
          - exp_labels: {severity: warning, job: many}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreeredundantcopies
              summary: "Over a third of the message copies in many are duplicates"
              description: >-
                The broadcast trees are unstable. Look for overloaded nodes, lossy links, or
                publishers that are idle for ten minutes between messages.

  - name: a subscriber fires if over 5% of its calls fail
    interval: 1m
    input_series:
      - series: 'plumtree_subscriber_duration_seconds_count{job="c", instance="a", subscriber="charge", group="g"}'
        values: "0+100x20"
      - series: 'plumtree_subscriber_failed_total{job="c", instance="a", subscriber="charge", group="g", reason="error"}'
        values: "0+10x20"
      - series: 'plumtree_subscriber_duration_seconds_count{job="c", instance="a", subscriber="audit"}'
        values: "0+100x20"
      - series: 'plumtree_subscriber_failed_total{job="c", instance="a", subscriber="audit", reason="error"}'
        values: "0+4x20"
    alert_rule_test:
      - eval_time: 4m
        alertname: PlumtreeSubscriberFailing
        exp_alerts: []
      - eval_time: 10m
        alertname: PlumtreeSubscriberFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: c, subscriber: charge, group: g}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreesubscriberfailing
              summary: "10% of the calls of charge fail"
              description: "See `subscriber.error`, `subscriber.retry` and `payload.invalid` in the log."

  - name: a single dead letter fires, and resolves after 15 minutes
    interval: 1m
    input_series:
      - series: 'plumtree_subscriber_dead_letters_total{job="c", instance="a", subscriber="charge"}'
        values: "0 0 0 1x20"
      - series: 'plumtree_subscriber_dead_letters_total{job="c", instance="a", subscriber="audit"}'
        values: "7x23"
    alert_rule_test:
      - eval_time: 2m
        alertname: PlumtreeDeadLetters
        exp_alerts: []
      - eval_time: 3m
        alertname: PlumtreeDeadLetters
        exp_alerts:
          - exp_labels: {severity: warning, job: c, subscriber: charge}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreedeadletters
              summary: "New dead letters from charge"
              description: "Fix the cause, then run `plumtree-quic replay`, or retry the group's failed jobs. Never do both."
      - eval_time: 20m
        alertname: PlumtreeDeadLetters
        exp_alerts: []

  - name: a backlog fires for a stuck subscriber, but not for a fast one or a group
    interval: 1m
    input_series:
      - series: 'plumtree_subscriber_backlog{job="c", instance="a", subscriber="stuck"}'
        values: "3x20"
      - series: 'plumtree_subscriber_duration_seconds_count{job="c", instance="a", subscriber="stuck"}'
        values: "9x20"
      - series: 'plumtree_subscriber_backlog{job="c", instance="a", subscriber="fast"}'
        values: "500x20"
      - series: 'plumtree_subscriber_duration_seconds_count{job="c", instance="a", subscriber="fast"}'
        values: "0+6000x20"
      - series: 'plumtree_subscriber_backlog{job="c", instance="a", subscriber="idle"}'
        values: "0x20"
      - series: 'plumtree_subscriber_duration_seconds_count{job="c", instance="a", subscriber="idle"}'
        values: "9x20"
      - series: 'plumtree_subscriber_backlog{job="c", instance="a", subscriber="charge", group="g"}'
        values: "3x20"
      - series: 'plumtree_subscriber_duration_seconds_count{job="c", instance="a", subscriber="charge", group="g"}'
        values: "9x20"
    alert_rule_test:
      - eval_time: 4m
        alertname: PlumtreeSubscriberBacklog
        exp_alerts: []
      - eval_time: 10m
        alertname: PlumtreeSubscriberBacklog
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a, subscriber: stuck}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreesubscriberbacklog
              summary: "stuck is falling behind on a (backlog: 3)"
              description: "Look for a stuck call, or raise the subscriber's concurrency."

  - name: a backlog of clients or iterators fires, unless it shrinks or empties
    interval: 1m
    input_series:
      - series: 'plumtree_subscriber_backlog{job="c", instance="a", subscriber="(clients)"}'
        values: "0+10x20"
      - series: 'plumtree_subscriber_backlog{job="c", instance="a", subscriber="(iterators)"}'
        values: "3x20"
      - series: 'plumtree_subscriber_backlog{job="c", instance="shrinks", subscriber="(clients)"}'
        values: "900-30x20"
      - series: 'plumtree_subscriber_backlog{job="c", instance="empties", subscriber="(iterators)"}'
        values: "1 2 3 0 4 5 6 0 7 8 9"
      - series: 'plumtree_subscriber_backlog{job="c", instance="idle", subscriber="(clients)"}'
        values: "0x20"
    alert_rule_test:
      - eval_time: 4m
        alertname: PlumtreeSubscriberBacklog
        exp_alerts: []
      - eval_time: 10m
        alertname: PlumtreeSubscriberBacklog
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a, subscriber: (clients)}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreesubscriberbacklog
              summary: "(clients) is falling behind on a (backlog: 100)"
              description: "Look for a stuck call, or raise the subscriber's concurrency."
          - exp_labels: {severity: warning, job: c, instance: a, subscriber: (iterators)}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreesubscriberbacklog
              summary: "(iterators) is falling behind on a (backlog: 3)"
              description: "Look for a stuck call, or raise the subscriber's concurrency."

  - name: a handler fires for its errors, but not for callers that stop waiting
    interval: 1m
    input_series:
      - series: 'plumtree_handler_duration_seconds_count{job="c", instance="a", handler="price"}'
        values: "0+100x20"
      - series: 'plumtree_handler_failed_total{job="c", instance="a", handler="price", reason="error"}'
        values: "0+10x20"
      - series: 'plumtree_handler_duration_seconds_count{job="c", instance="a", handler="stock"}'
        values: "0+100x20"
      - series: 'plumtree_handler_failed_total{job="c", instance="a", handler="stock", reason="error"}'
        values: "0+4x20"
      - series: 'plumtree_handler_failed_total{job="c", instance="a", handler="stock", reason="unanswered"}'
        values: "0+50x20"
    alert_rule_test:
      - eval_time: 4m
        alertname: PlumtreeHandlerFailing
        exp_alerts: []
      - eval_time: 10m
        alertname: PlumtreeHandlerFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: c, handler: price}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreehandlerfailing
              summary: "10% of the calls of handler price fail"
              description: "See `handler.error` and `payload.invalid` in the log."

  - name: requests fire if they get no reply, unless their caller canceled them
    interval: 1m
    input_series:
      - series: 'plumtree_request_duration_seconds_count{job="c", instance="a", handler="price"}'
        values: "0+100x20"
      - series: 'plumtree_request_failed_total{job="c", instance="a", handler="price", reason="timeout"}'
        values: "0+4x20"
      - series: 'plumtree_request_failed_total{job="c", instance="a", handler="price", reason="no_handler"}'
        values: "0+4x20"
      - series: 'plumtree_request_duration_seconds_count{job="c", instance="a", handler="stock"}'
        values: "0+100x20"
      - series: 'plumtree_request_failed_total{job="c", instance="a", handler="stock", reason="canceled"}'
        values: "0+30x20"
      - series: 'plumtree_request_failed_total{job="c", instance="a", handler="stock", reason="error"}'
        values: "0+30x20"
    alert_rule_test:
      - eval_time: 4m
        alertname: PlumtreeRequestsFailing
        exp_alerts: []
      - eval_time: 10m
        alertname: PlumtreeRequestsFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: c, handler: price}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreerequestsfailing
              summary: "8% of the requests to price get no reply"
              description: "Look up the reason in plumtree_request_failed_total."

  - name: a map fires if it takes over 5 minutes to load
    interval: 1m
    input_series:
      - series: 'plumtree_map_ready{job="c", instance="a", map="flags"}'
        values: "0x10"
      - series: 'plumtree_map_ready{job="c", instance="a", map="prices"}'
        values: "0 0 0 1x7"
    alert_rule_test:
      - eval_time: 4m
        alertname: PlumtreeMapNotLoaded
        exp_alerts: []
      - eval_time: 6m
        alertname: PlumtreeMapNotLoaded
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a, map: flags}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreemapnotloaded
              summary: "a has not loaded map flags"
              description: "Run `plumtree-quic status` on that node, and check that a writer is running."

  - name: a map fires above 90% of its limit
    interval: 1m
    input_series:
      - series: 'plumtree_map_bytes{job="c", instance="a", map="flags"}'
        values: "3932160x10"
      - series: 'plumtree_map_bytes{job="c", instance="a", map="prices"}'
        values: "3700000x10"
    alert_rule_test:
      - eval_time: 4m
        alertname: PlumtreeMapAlmostFull
        exp_alerts: []
      - eval_time: 6m
        alertname: PlumtreeMapAlmostFull
        exp_alerts:
          - exp_labels: {severity: warning, job: c, map: flags}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreemapalmostfull
              summary: "Map flags is 93.75% full"
              description: "Delete some keys. A full map rejects changes."

  - name: a rejected publisher fires only its own alert
    interval: 1m
    input_series:
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="bundles_not_allowed"}'
        values: "0 0 0 4 4 4"
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="tree_refused"}'
        values: "0 0 0 4 4 4"
    alert_rule_test:
      - eval_time: 2m
        alertname: PlumtreePublisherRejected
        exp_alerts: []
      - eval_time: 4m
        alertname: PlumtreePublisherRejected
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublisherrejected
              summary: "The policy of a rejects a publisher"
              description: "`plumtree-quic status` on that node names the publisher and the topic."
      - eval_time: 4m
        alertname: PlumtreeLosses
        exp_alerts: []

  - name: bundles that Delegate.validate rejected are still losses
    interval: 1m
    input_series:
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="bundles_not_allowed"}'
        values: "0x5"
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="tree_refused"}'
        values: "0 0 0 4 4 4"
    alert_rule_test:
      - eval_time: 4m
        alertname: PlumtreeLosses
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a, reason: tree_refused}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreelosses
              summary: "a lost or rejected messages: tree_refused"
              description: "See docs/metrics.md#loss-counters for the meaning of each reason."

  - name: differing policies fire once for the cluster, unless the rollout finishes
    interval: 1m
    input_series:
      - series: 'plumtree_policy_mismatches{job="c", instance="a"}'
        values: "2x40"
      - series: 'plumtree_policy_mismatches{job="c", instance="b"}'
        values: "1x40"
      - series: 'plumtree_policy_mismatches{job="d", instance="a"}'
        values: "1x20 0x20"
    alert_rule_test:
      - eval_time: 29m
        alertname: PlumtreePoliciesDiffer
        exp_alerts: []
      - eval_time: 31m
        alertname: PlumtreePoliciesDiffer
        exp_alerts:
          - exp_labels: {severity: warning, job: c}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepoliciesdiffer
              summary: "Members of c have different policies or CRLs"
              description: "Compare the digests in `plumtree-quic members`, and finish the rollout."

  - name: what a node counted before its first scrape fires once, unless the node is old
    interval: 1m
    input_series:
      - series: 'plumtree_uptime_seconds{job="c", instance="new"}'
        values: "_x20 40+60x30"
      - series: 'plumtree_store_errors_total{job="c", instance="new", operation="read"}'
        values: "_x20 1x30"
      # The same count before and after a restart.
      - series: 'plumtree_uptime_seconds{job="c", instance="restarted"}'
        values: "9000+60x19 40+60x30"
      - series: 'plumtree_store_errors_total{job="c", instance="restarted", operation="read"}'
        values: "1x50"
      - series: 'plumtree_uptime_seconds{job="c", instance="restarted-cleanly"}'
        values: "9000+60x19 40+60x30"
      - series: 'plumtree_store_errors_total{job="c", instance="restarted-cleanly", operation="read"}'
        values: "7x19 0x30"
      - series: 'plumtree_uptime_seconds{job="c", instance="old"}'
        values: "_x20 9000+60x30"
      - series: 'plumtree_store_errors_total{job="c", instance="old", operation="read"}'
        values: "_x20 7x30"
      # Prometheus is down for ten minutes.
      - series: 'plumtree_uptime_seconds{job="c", instance="unscraped"}'
        values: "9000+60x9 _x10 10200+60x30"
      - series: 'plumtree_store_errors_total{job="c", instance="unscraped", operation="read"}'
        values: "7x9 _x10 7x30"
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertname="PlumtreeStoreFailing"})
        eval_time: 21m
        exp_samples:
          - {labels: '{instance="new"}', value: 1}
          - {labels: '{instance="restarted"}', value: 1}
    alert_rule_test:
      - eval_time: 27m
        alertname: PlumtreeStoreFailing
        exp_alerts: []

  - name: every event alert sees a node that lived between two evaluations
    interval: 15s
    input_series:
      - series: 'plumtree_uptime_seconds{job="c", instance="a"}'
        values: "_ 10 stale"
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="order_gaps"}'
        values: "_ 1 stale"
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="sealed_unreadable"}'
        values: "_ 1 stale"
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="bundles_not_allowed"}'
        values: "_ 2 stale"
      - series: 'plumtree_loss_alarms_total{job="c", instance="a", reason="tree_refused"}'
        values: "_ 2 stale"
      - series: 'plumtree_subscriber_dead_letters_total{job="c", instance="a", subscriber="charge"}'
        values: "_ 1 stale"
      - series: 'plumtree_store_errors_total{job="c", instance="a", operation="commit"}'
        values: "_ 1 stale"
      - series: 'plumtree_handshakes_refused_total{job="c", instance="a", reason="expired"}'
        values: "_ 4 stale"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 1m
        exp_samples:
          - {labels: '{alertname="PlumtreeLosses"}', value: 1}
          - {labels: '{alertname="PlumtreeCannotDecrypt"}', value: 1}
          - {labels: '{alertname="PlumtreePublisherRejected"}', value: 1}
          - {labels: '{alertname="PlumtreeDeadLetters"}', value: 1}
          - {labels: '{alertname="PlumtreeStoreFailing"}', value: 1}
          - {labels: '{alertname="PlumtreeHandshakesRefused"}', value: 1}
    alert_rule_test: []

  - name: a series that appears on an old node counts from 0, unless the node is new to Prometheus
    interval: 1m
    input_series:
      - series: 'plumtree_health_status{job="c", instance="a"}'
        values: "_x18 0x30"
      - series: 'plumtree_subscriber_dead_letters_total{job="c", instance="a", subscriber="old"}'
        values: "_x18 7x30"
      - series: 'plumtree_subscriber_dead_letters_total{job="c", instance="a", subscriber="new"}'
        values: "_x20 1x28"
      - series: 'plumtree_subscriber_duration_seconds_count{job="c", instance="a", subscriber="new"}'
        values: "_x20 9x28"
      - series: 'plumtree_subscriber_failed_total{job="c", instance="a", subscriber="new", reason="error"}'
        values: "_x20 3x28"
      - series: 'plumtree_handler_duration_seconds_count{job="c", instance="a", handler="new"}'
        values: "_x20 9x28"
      - series: 'plumtree_handler_failed_total{job="c", instance="a", handler="new", reason="error"}'
        values: "_x20 3x28"
      - series: 'plumtree_request_duration_seconds_count{job="c", instance="a", handler="new"}'
        values: "_x20 9x28"
      - series: 'plumtree_request_failed_total{job="c", instance="a", handler="new", reason="timeout"}'
        values: "_x20 3x28"
    promql_expr_test:
      - expr: count by (alertname) (ALERTS)
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="PlumtreeDeadLetters"}', value: 1}
      - expr: count by (__name__) ({__name__=~"plumtree:.*_failed:ratio5m"} == 3 / 9)
        eval_time: 20m
        exp_samples:
          - {labels: "plumtree:subscriber_failed:ratio5m", value: 1}
          - {labels: "plumtree:handler_failed:ratio5m", value: 1}
          - {labels: "plumtree:request_failed:ratio5m", value: 1}
      # A single burst is not a lasting failure rate.
      - expr: count by (alertname) (count_over_time(ALERTS{alertstate="firing"}[1h]))
        eval_time: 40m
        exp_samples:
          - {labels: '{alertname="PlumtreeDeadLetters"}', value: 1}
    alert_rule_test:
      - eval_time: 36m
        alertname: PlumtreeDeadLetters
        exp_alerts: []

  - name: a replaced member is not dead, even if the cluster was larger during a rolling update
    interval: 1m
    input_series:
      - series: 'plumtree_members{job="c", instance="a", state="alive"}'
        values: "3 4 3 1 2x16 3x10"
      - series: 'plumtree_members{job="c", instance="a", state="dead"}'
        values: "0 0 0 2x28"
      - series: 'plumtree_members_replaced{job="c", instance="a"}'
        values: "0 0 0 0 1x16 2x10"
    promql_expr_test:
      - expr: count(ALERTS{alertname="PlumtreeMemberDead", alertstate="firing"})
        eval_time: 20m
        exp_samples: [{labels: "{}", value: 1}]
    alert_rule_test:
      - eval_time: 21m
        alertname: PlumtreeMemberDead
        exp_alerts: []

  - name: a long rolling update does not fire PlumtreeSplit, although the scrapes never agree
    interval: 1m
    input_series:
      - series: 'plumtree_members{job="c", instance="a", state="alive"}'
        values: "9 8 9 8 9 8 9 8 9 8 9"
      - series: 'plumtree_members{job="c", instance="b", state="alive"}'
        values: "8 9 8 9 8 9 8 9 8 9 8"
    alert_rule_test:
      - eval_time: 10m
        alertname: PlumtreeSplit
        exp_alerts: []

  - name: a missing publisher keeps firing, although its address now has another disk
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_pending{job="c", instance="a", group="billing"}'
        values: "101x2 stale 0x20"
      - series: 'plumtree_kept_group_failed{job="c", instance="a", group="billing"}'
        values: "0x2 stale 0x20"
      - series: 'plumtree_members{job="c", instance="a"}'
        values: "1x2 stale 1x20"
      - series: 'plumtree_outbox_info{job="c", instance="a", outbox="disk1", state="open"}'
        values: "1x2 stale"
      - series: 'plumtree_outbox_info{job="c", instance="a", outbox="disk2", state="open"}'
        values: "_x4 1x20"
    alert_rule_test:
      - eval_time: 7m
        alertname: PlumtreePublisherMissing
        exp_alerts: []
      - eval_time: 8m
        alertname: PlumtreePublisherMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: a, group: billing, outbox: disk1}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublishermissing
              summary: "a is gone, with unfinished jobs for group billing: 101"
              description: "Keep its volume, and start a node on its state directory with storage.enabled=true."
      - eval_time: 70m
        alertname: PlumtreePublisherMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: a, group: billing, outbox: disk1}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublishermissing
              summary: "a is gone, with unfinished jobs for group billing: 101"
              description: "Keep its volume, and start a node on its state directory with storage.enabled=true."

  - name: scheduled jobs fire nothing until their publisher is gone
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_pending{job="c", instance="a", group="billing"}'
        values: "0x10 stale"
      - series: 'plumtree_kept_group_scheduled{job="c", instance="a", group="billing"}'
        values: "7x10 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="a", group="billing"}'
        values: "0x10 stale"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="a", group="billing"}'
        values: "0x10 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="a", group="billing"}'
        values: "0x5 1x4 stale"
      - series: 'plumtree_outbox_info{job="c", instance="a", outbox="disk1", state="open"}'
        values: "1x10 stale"
    alert_rule_test:
      - eval_time: 5m
        alertname: PlumtreeGroupWithoutReplicas
        exp_alerts: []
      - eval_time: 10m
        alertname: PlumtreePublisherMissing
        exp_alerts: []
      - eval_time: 17m
        alertname: PlumtreePublisherMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: a, group: billing, outbox: disk1}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublishermissing
              summary: "a is gone, with unfinished jobs for group billing: 7"
              description: "Keep its volume, and start a node on its state directory with storage.enabled=true."

  - name: a publisher returns with its backlog and new labels, and only its last name fires
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_pending{job="c", instance="a", group="billing"}'
        values: "101x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="a", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="a", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_outbox_info{job="c", instance="a", outbox="disk1", state="open"}'
        values: "1x2 stale"
      - series: 'plumtree_kept_group_pending{job="c", instance="b", group="billing"}'
        values: "_x6 70x10 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="b", group="billing"}'
        values: "_x6 0x10 stale"
      - series: 'plumtree_outbox_info{job="c", instance="b", outbox="disk1", state="open"}'
        values: "_x6 1x10 stale"
    alert_rule_test:
      - eval_time: 8m
        alertname: PlumtreePublisherMissing
        exp_alerts: []
      - eval_time: 16m
        alertname: PlumtreePublisherMissing
        exp_alerts: []
      - eval_time: 23m
        alertname: PlumtreePublisherMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: b, group: billing, outbox: disk1}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublishermissing
              summary: "b is gone, with unfinished jobs for group billing: 70"
              description: "Keep its volume, and start a node on its state directory with storage.enabled=true."

  - name: a sibling clears the alert only by adopting the work, and for good
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_pending{job="c", instance="a", group="billing"}'
        values: "101x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="a", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="a", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_outbox_info{job="c", instance="a", outbox="disk1", state="open"}'
        values: "1x2 stale"
      - series: 'plumtree_outbox_info{job="c", instance="b", outbox="disk2", state="open"}'
        values: "1x12 stale"
      - series: 'plumtree_outbox_info{job="c", instance="b", outbox="disk1", state="empty"}'
        values: "_x10 1x2 stale"
    alert_rule_test:
      - eval_time: 9m
        alertname: PlumtreePublisherMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: a, group: billing, outbox: disk1}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublishermissing
              summary: "a is gone, with unfinished jobs for group billing: 101"
              description: "Keep its volume, and start a node on its state directory with storage.enabled=true."
      - eval_time: 10m
        alertname: PlumtreePublisherMissing
        exp_alerts: []
      - eval_time: 25m
        alertname: PlumtreePublisherMissing
        exp_alerts: []

  - name: a publisher that crashes again while starting does not clear the alert
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_pending{job="c", instance="a", group="billing"}'
        values: "101x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="a", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="a", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_outbox_info{job="c", instance="a", outbox="disk1", state="open"}'
        values: "1x2 stale"
      - series: 'plumtree_outbox_info{job="c", instance="b", outbox="disk1", state="open"}'
        values: "_x5 1 stale"
      - series: 'plumtree_uptime_seconds{job="c", instance="b"}'
        values: "_x5 1 stale"
    alert_rule_test:
      - eval_time: 8m
        alertname: PlumtreePublisherMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: a, group: billing, outbox: disk1}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublishermissing
              summary: "a is gone, with unfinished jobs for group billing: 101"
              description: "Keep its volume, and start a node on its state directory with storage.enabled=true."

  - name: a publisher without an outbox ID is recognized by its instance label
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_pending{job="c", instance="a", group="billing"}'
        values: "101x2 stale _x6 0 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="a", group="billing"}'
        values: "0x2 stale _x6 0 stale"
      - series: 'plumtree_members{job="c", instance="a"}'
        values: "1x2 stale _x6 1 stale"
      - series: 'plumtree_members{job="c", instance="b"}'
        values: "1x20"
    alert_rule_test:
      - eval_time: 9m
        alertname: PlumtreePublisherMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: a, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublishermissing
              summary: "a is gone, with unfinished jobs for group billing: 101"
              description: "Keep its volume, and start a node on its state directory with storage.enabled=true."
      - eval_time: 10m
        alertname: PlumtreePublisherMissing
        exp_alerts: []
      - eval_time: 20m
        alertname: PlumtreePublisherMissing
        exp_alerts: []

  - name: a backlog and failed jobs count as left behind, but finished and recent jobs do not
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_pending{job="c", instance="backlog", group="billing"}'
        values: "50x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="backlog", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="backlog", group="billing"}'
        values: "2x2 stale"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="backlog", group="billing"}'
        values: "60x2 stale"
      - series: 'plumtree_kept_group_pending{job="c", instance="failed", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="failed", group="billing"}'
        values: "3x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="failed", group="billing"}'
        values: "2x2 stale"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="failed", group="billing"}'
        values: "5x2 stale"
      - series: 'plumtree_kept_group_pending{job="c", instance="recent", group="billing"}'
        values: "4x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="recent", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="recent", group="billing"}'
        values: "2x2 stale"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="recent", group="billing"}'
        values: "1x2 stale"
      - series: 'plumtree_kept_group_pending{job="c", instance="diskless", group="billing"}'
        values: "50x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="diskless", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="diskless", group="billing"}'
        values: "2x2 stale"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="diskless", group="billing"}'
        values: "60x2 stale"
      - series: 'plumtree_outbox_in_memory{job="c", instance="diskless"}'
        values: "1x2 stale"
      - series: 'plumtree_kept_group_pending{job="c", instance="finished", group="billing"}'
        values: "9 9 0 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="finished", group="billing"}'
        values: "0 0 0 stale"
      - series: 'plumtree_outbox_info{job="c", instance="finished", outbox="disk1", state="open"}'
        values: "1x2 stale"
    alert_rule_test:
      - eval_time: 9m
        alertname: PlumtreePublisherMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: backlog, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublishermissing
              summary: "backlog is gone, with unfinished jobs for group billing: 50"
              description: "Keep its volume, and start a node on its state directory with storage.enabled=true."
          - exp_labels: {severity: critical, job: c, instance: failed, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublishermissing
              summary: "failed is gone, with unfinished jobs for group billing: 3"
              description: "Keep its volume, and start a node on its state directory with storage.enabled=true."

  - name: neither an outbox in memory nor undeclared failed jobs count as left behind
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_pending{job="c", instance="memory", group="billing"}'
        values: "50x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="memory", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="memory", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_declared{job="c", instance="memory", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="memory", group="billing"}'
        values: "600x2 stale"
      - series: 'plumtree_kept_group_retention_used_ratio{job="c", instance="memory", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_outbox_in_memory{job="c", instance="memory"}'
        values: "1x2 stale"
      - series: 'plumtree_kept_group_pending{job="c", instance="failed", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="failed", group="billing"}'
        values: "3x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="failed", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_declared{job="c", instance="failed", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="failed", group="billing"}'
        values: "600x2 stale"
      - series: 'plumtree_kept_group_retention_used_ratio{job="c", instance="failed", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_outbox_in_memory{job="c", instance="failed"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_pending{job="c", instance="busy", group="billing"}'
        values: "4x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="busy", group="billing"}'
        values: "3x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="busy", group="billing"}'
        values: "2x2 stale"
      - series: 'plumtree_kept_group_declared{job="c", instance="busy", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="busy", group="billing"}'
        values: "600x2 stale"
      - series: 'plumtree_kept_group_retention_used_ratio{job="c", instance="busy", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_outbox_in_memory{job="c", instance="busy"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_pending{job="c", instance="backlog", group="billing"}'
        values: "50x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="backlog", group="billing"}'
        values: "3x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="backlog", group="billing"}'
        values: "2x2 stale"
      - series: 'plumtree_kept_group_declared{job="c", instance="backlog", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="backlog", group="billing"}'
        values: "600x2 stale"
      - series: 'plumtree_kept_group_retention_used_ratio{job="c", instance="backlog", group="billing"}'
        values: "0.002x2 stale"
      - series: 'plumtree_outbox_in_memory{job="c", instance="backlog"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_pending{job="c", instance="unserved", group="billing"}'
        values: "7x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="unserved", group="billing"}'
        values: "3x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="unserved", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_declared{job="c", instance="unserved", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="unserved", group="billing"}'
        values: "600x2 stale"
      - series: 'plumtree_kept_group_retention_used_ratio{job="c", instance="unserved", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_outbox_in_memory{job="c", instance="unserved"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_pending{job="c", instance="declared", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_kept_group_failed{job="c", instance="declared", group="billing"}'
        values: "3x2 stale"
      - series: 'plumtree_kept_group_replicas{job="c", instance="declared", group="billing"}'
        values: "2x2 stale"
      - series: 'plumtree_kept_group_declared{job="c", instance="declared", group="billing"}'
        values: "1x2 stale"
      - series: 'plumtree_kept_group_oldest_seconds{job="c", instance="declared", group="billing"}'
        values: "600x2 stale"
      - series: 'plumtree_kept_group_retention_used_ratio{job="c", instance="declared", group="billing"}'
        values: "0x2 stale"
      - series: 'plumtree_outbox_in_memory{job="c", instance="declared"}'
        values: "0x2 stale"
    alert_rule_test:
      - eval_time: 9m
        alertname: PlumtreePublisherMissing
        exp_alerts:
          - exp_labels: {severity: critical, job: c, instance: backlog, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublishermissing
              summary: "backlog is gone, with unfinished jobs for group billing: 50"
              description: "Keep its volume, and start a node on its state directory with storage.enabled=true."
          - exp_labels: {severity: critical, job: c, instance: declared, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublishermissing
              summary: "declared is gone, with unfinished jobs for group billing: 3"
              description: "Keep its volume, and start a node on its state directory with storage.enabled=true."
          - exp_labels: {severity: critical, job: c, instance: unserved, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreepublishermissing
              summary: "unserved is gone, with unfinished jobs for group billing: 7"
              description: "Keep its volume, and start a node on its state directory with storage.enabled=true."

  # The test suite (test_keeper_alerts.py) has more cases, with the metrics of real nodes.
  - name: one keeper of three is too few, but not two, or the only one, or one after forget-keeper
    interval: 1m
    input_series:
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="k1", group="billing"}'
        values: "1x10"
      - series: 'plumtree_kept_group_keepers{job="c", instance="k1", group="billing"}'
        values: "3x7 1x2"
      - series: 'plumtree_kept_group_reduced{job="c", instance="k1", group="billing"}'
        values: "0x7 1x2"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="k2", group="billing"}'
        values: "1x4 stale"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="k3", group="billing"}'
        values: "1 stale"
      - series: 'plumtree_kept_group_has_publishers{job="c", instance="k1", group="mail"}'
        values: "1x10"
    alert_rule_test:
      - eval_time: 5m
        alertname: PlumtreeTooFewKeepers
        exp_alerts: []
      - eval_time: 6m
        alertname: PlumtreeTooFewKeepers
        exp_alerts:
          - exp_labels: {severity: critical, job: c, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreetoofewkeepers
              summary: "Group billing has too few keepers to confirm jobs (running: 1)"
              description: "Start the missing keepers on their volumes, and check that Prometheus scrapes them."
      - eval_time: 8m
        alertname: PlumtreeTooFewKeepers
        exp_alerts: []

  - name: a retired group is not missing
    interval: 1m
    input_series:
      - series: 'plumtree_group_replicas{job="c", instance="a", group="billing"}'
        values: "1 stale"
      - series: 'plumtree_group_retired{job="c", instance="b", group="billing"}'
        values: "_ 1 stale"
    alert_rule_test:
      - eval_time: 10m
        alertname: PlumtreeGroupMissing
        exp_alerts: []
