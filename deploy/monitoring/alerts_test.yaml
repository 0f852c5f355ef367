# promtool test rules deploy/monitoring/alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - name: a loss fires immediately, and only for the reason that increased
    interval: 1m
    input_series:
      - series: 'plumtree_losses_total{job="c", instance="a", reason="order_gaps"}'
        values: "0 0 0 4 4 4 4 4 4 4 4 4 4"
      - series: 'plumtree_losses_total{job="c", instance="a", reason="tree_stale"}'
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

  - name: an undecryptable message fires only its own alert
    interval: 1m
    input_series:
      - series: 'plumtree_losses_total{job="c", instance="a", reason="sealed_unreadable"}'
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
      - eval_time: 12m
        alertname: PlumtreeGroupBacklog
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: a, group: billing}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreegroupbacklog
              summary: "Group billing is falling behind"
              description: "Add replicas, or raise the subscriber's concurrency."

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
        values: "-30000000x3000"
      - series: 'plumtree_certificate_expiry_timestamp_seconds{job="c", instance="year"}'
        values: "691200x3000"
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
      - eval_time: 48h
        alertname: PlumtreeCertificateEnds
        exp_alerts:
          - exp_labels: {severity: warning, job: c, instance: year}
            exp_annotations:
              runbook: docs/monitoring.md#plumtreecertificateends
              summary: "The certificate of year expires in 6d 0h 0m 0s"
              description: "Renew the certificate. The node reloads it without a restart."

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
