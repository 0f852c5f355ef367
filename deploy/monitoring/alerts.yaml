# Prometheus alerts for plumtree-quic. Give each cluster its own job, because some rules compare the
# nodes of a job. `runbook` points to a section of the manual. If you host the website that
# `scripts/site` builds, convert these annotations to links:
#   sed -i 's|runbook: \(.*\)\.md|runbook_url: https://HOST/\1.html|' alerts.yaml
groups:
  - name: plumtree
    rules:
      # --- counters
      # increase() misses whatever was counted before the first sample of a series. These rules use
      # a counter's whole value instead, if it is known to have started from 0 within the window:
      # - Its node is younger than the window. The subquery also finds a node that stopped between
      #   two evaluations.
      # - The series is missing from an earlier scrape of its node, as with a new subscriber.
      # Neither is true if Prometheus restarts, or first scrapes a node that has long been running.
      - record: plumtree:losses:increase5m
        expr: >-
          max_over_time((plumtree_loss_alarms_total > 0
          and on (job, instance) plumtree_uptime_seconds < 300
          )[1m:5s])
          or increase(plumtree_loss_alarms_total[5m]) > 0
      - record: plumtree:store_errors:increase5m
        expr: >-
          max_over_time((plumtree_store_errors_total > 0
          and on (job, instance) plumtree_uptime_seconds < 300
          )[1m:5s])
          or increase(plumtree_store_errors_total[5m]) > 0
      - record: plumtree:jobs_refused:increase5m
        expr: >-
          max_over_time((plumtree_kept_group_refused_total > 0
          and on (job, instance) plumtree_uptime_seconds < 300
          )[1m:5s])
          or increase(plumtree_kept_group_refused_total[5m]) > 0
      # The increase is larger if it includes an earlier process on the same target.
      - record: plumtree:handshakes_refused:increase10m
        expr: >-
          max_over_time((plumtree_handshakes_refused_total > 0
          and on (job, instance) plumtree_uptime_seconds < 600
          )[1m:5s])
          unless increase(plumtree_handshakes_refused_total[10m]) > plumtree_handshakes_refused_total
          or increase(plumtree_handshakes_refused_total[10m]) > 0
      - record: plumtree:dead_letters:increase15m
        expr: >-
          max_over_time((plumtree_subscriber_dead_letters_total > 0
          and on (job, instance) plumtree_uptime_seconds < 900
          )[1m:5s])
          or plumtree_subscriber_dead_letters_total > 0 and count_over_time(plumtree_subscriber_dead_letters_total[15m])
          < ignoring (subscriber, group) group_left count_over_time(plumtree_health_status[15m])
          or increase(plumtree_subscriber_dead_letters_total[15m]) > 0
      - record: plumtree:subscriber_calls:increase5m
        expr: >-
          plumtree_subscriber_duration_seconds_count
          and on (job, instance) plumtree_uptime_seconds < 300
          or plumtree_subscriber_duration_seconds_count and count_over_time(plumtree_subscriber_duration_seconds_count[5m])
          < ignoring (subscriber, group) group_left count_over_time(plumtree_health_status[5m])
          or increase(plumtree_subscriber_duration_seconds_count[5m])
      - record: plumtree:subscriber_failed:increase5m
        expr: >-
          plumtree_subscriber_failed_total
          and on (job, instance) plumtree_uptime_seconds < 300
          or plumtree_subscriber_failed_total and count_over_time(plumtree_subscriber_failed_total[5m])
          < ignoring (subscriber, group, reason) group_left count_over_time(plumtree_health_status[5m])
          or increase(plumtree_subscriber_failed_total[5m])
      - record: plumtree:handler_calls:increase5m
        expr: >-
          plumtree_handler_duration_seconds_count
          and on (job, instance) plumtree_uptime_seconds < 300
          or plumtree_handler_duration_seconds_count and count_over_time(plumtree_handler_duration_seconds_count[5m])
          < ignoring (handler) group_left count_over_time(plumtree_health_status[5m])
          or increase(plumtree_handler_duration_seconds_count[5m])
      - record: plumtree:handler_failed:increase5m
        expr: >-
          plumtree_handler_failed_total
          and on (job, instance) plumtree_uptime_seconds < 300
          or plumtree_handler_failed_total and count_over_time(plumtree_handler_failed_total[5m])
          < ignoring (handler, reason) group_left count_over_time(plumtree_health_status[5m])
          or increase(plumtree_handler_failed_total[5m])
      - record: plumtree:request_calls:increase5m
        expr: >-
          plumtree_request_duration_seconds_count
          and on (job, instance) plumtree_uptime_seconds < 300
          or plumtree_request_duration_seconds_count and count_over_time(plumtree_request_duration_seconds_count[5m])
          < ignoring (handler) group_left count_over_time(plumtree_health_status[5m])
          or increase(plumtree_request_duration_seconds_count[5m])
      - record: plumtree:request_failed:increase5m
        expr: >-
          plumtree_request_failed_total
          and on (job, instance) plumtree_uptime_seconds < 300
          or plumtree_request_failed_total and count_over_time(plumtree_request_failed_total[5m])
          < ignoring (handler, reason) group_left count_over_time(plumtree_health_status[5m])
          or increase(plumtree_request_failed_total[5m])
      # --- ratios and quantiles
      # A window stays above its threshold for minutes after an outage, so an alert with `for` would
      # begin when the problem is over. The alerts on these rules wait with `min_over_time` and
      # `offset` instead, and begin only if the last minute is above the threshold too. `ALERTS` keeps
      # them firing between infrequent failures. The last minute is a difference, because increase()
      # needs two scrapes in its window. An idle window is 0, because `min_over_time` skips NaN.
      - record: plumtree:subscriber_failed:ratio5m
        expr: >-
          sum by (job, subscriber, group) (plumtree:subscriber_failed:increase5m)
          / clamp_min(sum by (job, subscriber, group) (plumtree:subscriber_calls:increase5m), 1e-9)
      - record: plumtree:subscriber_failed:ratio1m
        expr: >-
          sum by (job, subscriber, group) (
            plumtree_subscriber_failed_total - plumtree_subscriber_failed_total offset 1m >= 0
            or plumtree_subscriber_failed_total
          ) / sum by (job, subscriber, group) (
            plumtree_subscriber_duration_seconds_count - plumtree_subscriber_duration_seconds_count offset 1m >= 0
            or plumtree_subscriber_duration_seconds_count
          )
      - record: plumtree:handler_failed:ratio5m
        expr: >-
          sum by (job, handler) (plumtree:handler_failed:increase5m{reason!="unanswered"})
          / clamp_min(sum by (job, handler) (plumtree:handler_calls:increase5m), 1e-9)
      - record: plumtree:handler_failed:ratio1m
        expr: >-
          sum by (job, handler) (
            plumtree_handler_failed_total{reason!="unanswered"} - plumtree_handler_failed_total offset 1m >= 0
            or plumtree_handler_failed_total{reason!="unanswered"}
          ) / sum by (job, handler) (
            plumtree_handler_duration_seconds_count - plumtree_handler_duration_seconds_count offset 1m >= 0
            or plumtree_handler_duration_seconds_count
          )
      - record: plumtree:request_failed:ratio5m
        expr: >-
          sum by (job, handler) (plumtree:request_failed:increase5m{reason!~"error|canceled"})
          / clamp_min(sum by (job, handler) (plumtree:request_calls:increase5m), 1e-9)
      - record: plumtree:request_failed:ratio1m
        expr: >-
          sum by (job, handler) (
            plumtree_request_failed_total{reason!~"error|canceled"} - plumtree_request_failed_total offset 1m >= 0
            or plumtree_request_failed_total{reason!~"error|canceled"}
          ) / sum by (job, handler) (
            plumtree_request_duration_seconds_count - plumtree_request_duration_seconds_count offset 1m >= 0
            or plumtree_request_duration_seconds_count
          )
      - record: plumtree:delivery_latency:p99_5m
        expr: >-
          histogram_quantile(0.99, sum by (job, le) (rate(plumtree_delivery_latency_seconds_bucket[5m]))) >= 0
          or 0 * group by (job) (plumtree_delivery_latency_seconds_bucket)
      - record: plumtree:delivery_latency:p99_1m
        expr: >-
          histogram_quantile(0.99, sum by (job, le) (
            plumtree_delivery_latency_seconds_bucket - plumtree_delivery_latency_seconds_bucket offset 1m >= 0
          ))
      - record: plumtree:duplicates:ratio10m
        expr: >-
          sum by (job) (rate(plumtree_messages_duplicate_total[10m]))
          / clamp_min(sum by (job) (rate(plumtree_messages_received_total[10m])), 1e-9)
      - record: plumtree:duplicates:ratio1m
        expr: >-
          sum by (job) (plumtree_messages_duplicate_total - plumtree_messages_duplicate_total offset 1m >= 0)
          / sum by (job) (plumtree_messages_received_total - plumtree_messages_received_total offset 1m >= 0)
      # --- the application
      - alert: PlumtreeSubscriberFailing
        expr: >-
          plumtree:subscriber_failed:ratio5m > 0.05
          and min_over_time(plumtree:subscriber_failed:ratio5m[5m]) > 0.05
          and plumtree:subscriber_failed:ratio5m offset 5m > 0.05
          and on (job, subscriber, group) (
            plumtree:subscriber_failed:ratio1m > 0.05
            or ALERTS{alertname="PlumtreeSubscriberFailing"}
          )
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreesubscriberfailing
          summary: "{{ $value | humanizePercentage }} of the calls of {{ $labels.subscriber }} fail"
          description: "See `subscriber.error`, `subscriber.retry` and `payload.invalid` in the log."
      - alert: PlumtreeDeadLetters
        expr: >-
          sum by (job, subscriber, group) (plumtree:dead_letters:increase15m) > 0
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreedeadletters
          summary: "New dead letters from {{ $labels.subscriber }}"
          description: "Fix the cause, then run `plumtree-quic replay`, or retry the group's failed jobs. Never do both."
      # The backlog exceeds a minute of work. Clients and iterators have no call rate, so they fire
      # if their backlog does not shrink. PlumtreeGroupBacklog covers groups.
      - alert: PlumtreeSubscriberBacklog
        expr: >-
          plumtree_subscriber_backlog{group=""}
          > 60 * rate(plumtree_subscriber_duration_seconds_count[5m])
          or plumtree_subscriber_backlog{subscriber=~"[(](clients|iterators)[)]"} > 0
          and delta(plumtree_subscriber_backlog[5m]) >= 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreesubscriberbacklog
          summary: "{{ $labels.subscriber }} is falling behind on {{ $labels.instance }} (backlog: {{ $value }})"
          description: "Look for a stuck call, or raise the subscriber's concurrency."
      - alert: PlumtreeGroupBacklog
        expr: plumtree_group_oldest_seconds > 60 and delta(plumtree_group_oldest_seconds[5m]) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreegroupbacklog
          summary: "Group {{ $labels.group }} is falling behind"
          description: "Look for a stuck call. Otherwise add replicas, or raise the subscriber's concurrency."
      # Only replicas report a group that no node keeps, so its series disappear with the last one.
      - alert: PlumtreeGroupMissing
        expr: >-
          max by (job, group) (max_over_time(plumtree_group_replicas[1h]))
          unless on (job, group) (
            plumtree_group_replicas or plumtree_kept_group_replicas or last_over_time(plumtree_group_retired[1h])
          )
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreegroupmissing
          summary: "Group {{ $labels.group }} has no replica and no keeper"
          description: "Unless you have retired the group, start a replica. No node keeps its new jobs."
      # The next two alerts wait only briefly, because some keepers retain messages for minutes.
      # Keepers that declare `publishers` report for those publishers.
      - alert: PlumtreeGroupWithoutReplicas
        expr: >-
          plumtree_kept_group_pending > 0 and plumtree_kept_group_replicas == 0
          unless (plumtree_kept_group_declared == 0 and on (job, group) plumtree_kept_group_has_publishers == 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreegroupwithoutreplicas
          summary: "Group {{ $labels.group }} has no replica (pending at {{ $labels.instance }}: {{ $value }})"
          description: >-
            Start a replica. Pending jobs are evicted from a full outbox or, in a declared group, fill
            it. If the group is retired, run `plumtree-quic forget-group {{ $labels.group }}`.
      - alert: PlumtreeGroupMessagesExpiring
        expr: plumtree_kept_group_retention_used_ratio > 0.5
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook: docs/monitoring.md#plumtreegroupmessagesexpiring
          summary: >-
            Messages for group {{ $labels.group }} have used {{ $value | humanizePercentage }} of
            their retention at {{ $labels.instance }}
          description: "They are lost at 100%. Start or repair replicas, or retire the group with forget-group."
      # `>=` keeps the larger of the two ratios.
      - alert: PlumtreeOutboxFilling
        expr: >-
          (
            plumtree_outbox_messages / plumtree_outbox_max_messages
            >= plumtree_outbox_bytes / plumtree_outbox_max_bytes
            or plumtree_outbox_bytes / plumtree_outbox_max_bytes
          ) > 0.5
        for: 30s
        labels: {severity: critical}
        annotations:
          runbook: docs/monitoring.md#plumtreeoutboxfilling
          summary: "The outbox of {{ $labels.instance }} is {{ $value | humanizePercentage }} full"
          description: >-
            At 100%, publishing raises OutboxFull, and a keeper refuses jobs. Start or add replicas,
            and retry or discard failed jobs.
      # Keepers that declare `publishers` list the same jobs, so they share one alert. Failed jobs
      # that are not declared block nothing and expire, so they fire for 15 minutes after a failure.
      # Their age reveals one that happened before the first scrape.
      - alert: PlumtreeFailedJobs
        expr: >-
          plumtree_kept_group_failed > 0 unless plumtree_kept_group_has_publishers == 1
          unless (
            plumtree_kept_group_declared == 0
            unless plumtree_kept_group_failed > min_over_time(plumtree_kept_group_failed[15m])
            unless plumtree_kept_group_oldest_seconds < 900
          )
          or max by (job, group) (plumtree_kept_group_failed > 0 and plumtree_kept_group_has_publishers == 1)
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreefailedjobs
          summary: "Group {{ $labels.group }} has failed jobs (at {{ or $labels.instance `its keepers` }}: {{ $value }})"
          description: >-
            Fix the cause, then run `plumtree-quic failed {{ $labels.group }} --retry --all` on
            {{ if $labels.instance }}that node{{ else }}one keeper only{{ end }}.
      # The node has already waited for 30 s of jobs that were unconfirmed or not sent.
      - alert: PlumtreeJobsUnconfirmed
        expr: plumtree_kept_by_failing == 1
        labels: {severity: critical}
        annotations:
          runbook: docs/monitoring.md#plumtreejobsunconfirmed
          summary: "{{ $labels.instance }} cannot get its jobs for group {{ $labels.group }} confirmed"
          description: "`plumtree-quic status` on that publisher gives the reasons."
      # PlumtreeJobsUnconfirmed covers a publisher whose calls all fail.
      - alert: PlumtreeJobsNotSent
        expr: increase(plumtree_enqueue_not_sent_total[2m]) > 0 unless plumtree_kept_by_failing == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreejobsnotsent
          summary: "{{ $labels.instance }} keeps refusing some jobs for group {{ $labels.group }}"
          description: "`enqueue` raises `NotSent`, whose text gives the reason."
      - alert: PlumtreeJobsRefused
        expr: plumtree:jobs_refused:increase5m > 0
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreejobsrefused
          summary: "{{ $labels.instance }} refused jobs for group {{ $labels.group }}"
          description: "`plumtree-quic status` and the log of that keeper give the reason."
      # A keeper reports another after 5 minutes. PlumtreeTooFewKeepers fires if none is left.
      - alert: PlumtreeKeeperMissing
        expr: max by (job, group) (plumtree_kept_group_missing_keepers) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreekeepermissing
          summary: "Group {{ $labels.group }} is missing a keeper"
          description: "Restart or replace it. `plumtree-quic status` on any other keeper names it."
      - alert: PlumtreeHandlerFailing
        expr: >-
          plumtree:handler_failed:ratio5m > 0.05
          and min_over_time(plumtree:handler_failed:ratio5m[5m]) > 0.05
          and plumtree:handler_failed:ratio5m offset 5m > 0.05
          and on (job, handler) (
            plumtree:handler_failed:ratio1m > 0.05
            or ALERTS{alertname="PlumtreeHandlerFailing"}
          )
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreehandlerfailing
          summary: "{{ $value | humanizePercentage }} of the calls of handler {{ $labels.handler }} fail"
          description: "See `handler.error` and `payload.invalid` in the log."
      # PlumtreeHandlerFailing covers the requests whose handler raised.
      - alert: PlumtreeRequestsFailing
        expr: >-
          plumtree:request_failed:ratio5m > 0.05
          and min_over_time(plumtree:request_failed:ratio5m[5m]) > 0.05
          and plumtree:request_failed:ratio5m offset 5m > 0.05
          and on (job, handler) (
            plumtree:request_failed:ratio1m > 0.05
            or ALERTS{alertname="PlumtreeRequestsFailing"}
          )
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreerequestsfailing
          summary: "{{ $value | humanizePercentage }} of the requests to {{ $labels.handler }} get no reply"
          description: "Look up the reason in plumtree_request_failed_total."
      - alert: PlumtreeMapNotLoaded
        expr: plumtree_map_ready == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreemapnotloaded
          summary: "{{ $labels.instance }} has not loaded map {{ $labels.map }}"
          description: "Run `plumtree-quic status` on that node, and check that a writer is running."
      - alert: PlumtreeMapAlmostFull
        expr: max by (job, map) (plumtree_map_bytes) / (4 * 1024 * 1024) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreemapalmostfull
          summary: "Map {{ $labels.map }} is {{ $value | humanizePercentage }} full"
          description: "Delete some keys. A full map rejects changes."
      - alert: PlumtreePublisherRejected
        expr: >-
          sum by (job, instance)
          (plumtree:losses:increase5m{reason=~"bundles_not_allowed|bundles_plaintext"}) > 0
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreepublisherrejected
          summary: "The policy of {{ $labels.instance }} rejects a publisher"
          description: "`plumtree-quic status` on that node names the publisher and the topic."
      # Wait long enough for a normal rollout to finish.
      - alert: PlumtreePoliciesDiffer
        expr: max by (job) (plumtree_policy_mismatches) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreepoliciesdiffer
          summary: "Members of {{ $labels.job }} have different policies or CRLs"
          description: "Compare the digests in `plumtree-quic members`, and finish the rollout."
      # --- the cluster
      - alert: PlumtreeUnhealthy
        expr: plumtree_health_status == 2
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook: docs/monitoring.md#plumtreeunhealthy
          summary: "{{ $labels.instance }} is unhealthy"
          description: "Run `plumtree-quic status` on that node for the reason."
      - alert: PlumtreeDegraded
        expr: plumtree_health_status == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreedegraded
          summary: "{{ $labels.instance }} is degraded"
          description: "Run `plumtree-quic status` on that node for the reason."
      # Nodes remember a dead member for up to a day, or an hour if it has an instance name. The
      # alert resolves earlier if another instance of its identity replaces it, or if the number of
      # live members returns to its one-day maximum. Members that leave gracefully are not dead.
      - alert: PlumtreeMemberDead
        expr: >-
          max by (job) (
          (plumtree_members{state="dead"} - ignoring (state) plumtree_members_replaced
          or ignoring (state) plumtree_members{state="dead"}) > 0
          unless ignoring (state) (
          plumtree_members{state="alive"} == max_over_time(plumtree_members{state="alive"}[1d])
          and plumtree_members{state="alive"} > min_over_time(plumtree_members{state="alive"}[1d])))
        for: 10m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreememberdead
          summary: "Dead members in {{ $labels.job }}: {{ $value }}"
          description: >-
            Run `plumtree-quic members` on a node that was up when they failed, then restart or
            replace the members that it lists as dead.
      - alert: PlumtreeNobodyAnswers
        expr: >-
          count by (job) (max_over_time(plumtree_health_status[1d]))
          unless on (job) count by (job) (plumtree_health_status)
        for: 10m
        labels: {severity: critical}
        annotations:
          runbook: docs/monitoring.md#plumtreenobodyanswers
          summary: "Prometheus cannot scrape any node of {{ $labels.job }}"
          description: >-
            All nodes are down or unreachable. If the cluster was removed on purpose, silence this
            alert for a day.
      - alert: PlumtreeFilesUnusable
        expr: plumtree_files_unusable > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreefilesunusable
          summary: "{{ $labels.instance }} cannot load a credential or policy file"
          description: >-
            A certificate, key, CA, CRL or policy file is unusable. The node keeps the previous
            version until it restarts. `plumtree-quic status` on that node names the file and the
            error.
      # Nodes are scraped at different moments, so their counts differ throughout a rolling update.
      # Fire only if the recent counts of two nodes do not overlap.
      - alert: PlumtreeSplit
        expr: >-
          max by (job) (min_over_time(plumtree_members{state="alive"}[90s]) and plumtree_members)
          > min by (job) (max_over_time(plumtree_members{state="alive"}[90s]) and plumtree_members)
        for: 4m
        labels: {severity: critical}
        annotations:
          runbook: docs/monitoring.md#plumtreesplit
          summary: "Nodes of {{ $labels.job }} disagree on the number of live members"
          description: >-
            The cluster may be partitioned. Compare plumtree_members by instance, and check UDP
            connectivity between the groups.
      # PlumtreeSplit misses an even split, in which both sides count the same number of members.
      - alert: PlumtreeHalfLost
        expr: max by (job) (plumtree_members_missing) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook: docs/monitoring.md#plumtreehalflost
          summary: "At least half of {{ $labels.job }} is unreachable (missing members: {{ $value }})"
          description: >-
            The members are down, or the cluster is partitioned. `plumtree-quic status` on a node
            that reports them lists their names. Check UDP connectivity, and restart any that have
            stopped.
      # Three reasons have their own alerts. `tree_refused` also counts what the policy rejected.
      - alert: PlumtreeLosses
        expr: >-
          plumtree:losses:increase5m{reason!~"sealed_unreadable|bundles_not_allowed|bundles_plaintext"} > 0
          unless (
          plumtree:losses:increase5m{reason="tree_refused"} and on (job, instance) (
          sum by (job, instance) (plumtree:losses:increase5m{reason="tree_refused"})
          <= sum by (job, instance)
          (plumtree:losses:increase5m{reason=~"bundles_not_allowed|bundles_plaintext"})))
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreelosses
          summary: "{{ $labels.instance }} lost or rejected messages: {{ $labels.reason }}"
          description: "See docs/metrics.md#loss-counters for the meaning of each reason."
      - alert: PlumtreeCannotDecrypt
        expr: plumtree:losses:increase5m{reason="sealed_unreadable"} > 0
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreecannotdecrypt
          summary: "{{ $labels.instance }} cannot decrypt messages on a private topic"
          description: "Compare the policy digests in `plumtree-quic members`."
      - alert: PlumtreeMemberBehind
        expr: plumtree_members_behind > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreememberbehind
          summary: "{{ $labels.instance }} has stopped waiting for slow members: {{ $value }}"
          description: >-
            These members can miss messages. `plumtree-quic status` on that node names them. Check
            their CPU, disk and network.
      # This alert and the next wait for twice their window, so a burst at startup cannot fire them,
      # whether or not it was scraped.
      - alert: PlumtreeSlowDelivery
        expr: >-
          plumtree:delivery_latency:p99_5m > 2.5
          and min_over_time(plumtree:delivery_latency:p99_5m[10m]) > 2.5
          and plumtree:delivery_latency:p99_5m offset 10m > 2.5
          and on (job) (
            plumtree:delivery_latency:p99_1m > 2.5
            or ALERTS{alertname="PlumtreeSlowDelivery"}
          )
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreeslowdelivery
          summary: "The p99 delivery latency in {{ $labels.job }} is {{ $value | humanizeDuration }}"
          description: >-
            Check plumtree_loop_pause_seconds (CPU), plumtree_lane_backlog_bytes (network),
            plumtree_store_waiting (disk) and clock skew.
      - alert: PlumtreeRedundantCopies
        expr: >-
          plumtree:duplicates:ratio10m > 1 / 3
          and min_over_time(plumtree:duplicates:ratio10m[20m]) > 1 / 3
          and plumtree:duplicates:ratio10m offset 20m > 1 / 3
          and on (job) (
            plumtree:duplicates:ratio1m > 1 / 3
            or ALERTS{alertname="PlumtreeRedundantCopies"}
          )
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreeredundantcopies
          summary: "Over a third of the message copies in {{ $labels.job }} are duplicates"
          description: >-
            The broadcast trees are unstable. Look for overloaded nodes, lossy links, or publishers
            that are idle for ten minutes between messages.
      - alert: PlumtreeLoopBlocked
        expr: plumtree_loop_pause_seconds > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreeloopblocked
          summary: "The event loop of {{ $labels.instance }} repeatedly stalls for {{ $value | humanizeDuration }}"
          description: "Blocking code is running on the event loop, or the process is short of CPU."
      - alert: PlumtreeStoreFailing
        expr: plumtree:store_errors:increase5m > 0
        labels: {severity: critical}
        annotations:
          runbook: docs/monitoring.md#plumtreestorefailing
          summary: "The store of {{ $labels.instance }} has disk errors ({{ $labels.operation }})"
          description: >-
            See `store.failing` (commit) or `store.unreadable` (read) in its log. While writes fail,
            the node rejects broadcasts and is not ready.
      # Wait for the last quarter of the lifetime, so that short-lived certificates do not fire.
      - alert: PlumtreeCertificateEnds
        expr: >-
          plumtree_certificate_expiry_timestamp_seconds - time() < 7 * 86400
          and plumtree_certificate_expiry_timestamp_seconds - time()
          < (plumtree_certificate_expiry_timestamp_seconds - plumtree_certificate_issued_timestamp_seconds) / 4
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreecertificateends
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}"
          description: "Renew the certificate. The node reloads it without a restart."
      # The node decides when a CRL is overdue, from its lifetime and `health.crl_degraded`.
      - alert: PlumtreeCrlExpiring
        expr: plumtree_crl_expiry_timestamp_seconds - time() and plumtree_crl_overdue > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreecrlexpiring
          summary: >-
            A CRL on {{ $labels.instance }}
            {{ if gt $value 0.0 }}expires in {{ $value | humanizeDuration }}{{ else }}has expired{{ end }}
          description: >-
            Renew the CRL that `plumtree-quic status` names. With crl_on_stale="closed", the
            links that depend on it close when it expires.
      - alert: PlumtreeHandshakesRefused
        expr: >-
          sum by (job, instance, reason)
          (plumtree:handshakes_refused:increase10m{reason!~"by_peer|overloaded|unfinished"}) > 3
        labels: {severity: warning}
        annotations:
          runbook: docs/monitoring.md#plumtreehandshakesrefused
          summary: "{{ $labels.instance }} keeps rejecting handshakes: {{ $labels.reason }}"
          description: >-
            A node has a wrong certificate or clock, or an unauthorized peer is connecting. See
            `handshake.rejected` in the log for details.
  # These rules have their own interval, so that the alert fires within two minutes. They use `[1s]`
  # to read only what the current evaluation has recorded.
  - name: plumtree-keepers
    interval: 10s
    rules:
      - record: plumtree:keepers:running
        expr: count by (job, group) (plumtree_kept_group_has_publishers == 1)
      # When each keeper was last scraped.
      - record: plumtree:keeper:timestamp
        expr: timestamp(plumtree_kept_group_has_publishers) and plumtree_kept_group_has_publishers == 1
      # Stopped keepers cannot report that they are needed, so Prometheus remembers it. The range
      # covers an outage of Prometheus itself.
      - record: plumtree:keepers:previous
        expr: last_over_time(plumtree:keepers:required[1d])
      # Groups without workers that are being retired: on the workers' identity, or on a keeper, whose
      # process then outlives its declaration. That lasts until the last keeper has forgotten it too.
      - record: plumtree:keepers:retiring
        expr: >-
          group by (job, group) (
            plumtree_group_retired and on (job, group) last_over_time(plumtree:keepers:previous[1s])
            or (last_over_time(plumtree:keeper:timestamp[5m]) unless plumtree_kept_group_has_publishers == 1)
            > on (job, instance) group_left () (timestamp(plumtree_uptime_seconds) - plumtree_uptime_seconds)
            or (plumtree_kept_group_has_publishers == 1 unless plumtree_kept_group_keepers == 1)
            and on (job, group) last_over_time(plumtree:keepers:previous[1s]) == 0
          )
          unless on (job, group) plumtree_group_replicas
      # How many keepers must run. The first line that has a value applies:
      # - 2, if two are running.
      # - 0, if the group is being retired.
      # - 2, if the only running keeper expects another.
      # - 1, after forget-keeper. A keeper on an empty volume expects no other either, so that alone
      #   proves nothing.
      # - The previous number, for as long as the job has a target.
      # - 1, for a new group with one keeper.
      - record: plumtree:keepers:required
        expr: >-
          2 * group by (job, group) (last_over_time(plumtree:keepers:running[1s]) >= 2)
          or 0 * last_over_time(plumtree:keepers:retiring[1s])
          or 2 * group by (job, group) (plumtree_kept_group_keepers >= 2 or plumtree_kept_group_missing_keepers > 0)
          or group by (job, group) (plumtree_kept_group_keepers == 1 and plumtree_kept_group_reduced == 1)
          or last_over_time(plumtree:keepers:previous[1s]) > 0 and on (job) (up or plumtree_health_status)
          or last_over_time(plumtree:keepers:running[1s]) unless last_over_time(plumtree:keepers:previous[1s]) > 0
      # The delay allows for the restart of one of two keepers, or of the only one.
      - alert: PlumtreeTooFewKeepers
        expr: >-
          (last_over_time(plumtree:keepers:running[1s]) or 0 * last_over_time(plumtree:keepers:previous[1s]))
          < (last_over_time(plumtree:keepers:required[1s]) or last_over_time(plumtree:keepers:previous[1s]))
        for: 1m
        labels: {severity: critical}
        annotations:
          runbook: docs/monitoring.md#plumtreetoofewkeepers
          summary: "Group {{ $labels.group }} has too few keepers to confirm jobs (running: {{ $value }})"
          description: "Start the missing keepers on their volumes, and check that Prometheus scrapes them."
  # These rules must see a publisher's last scrape, so keep their interval below the scrape interval.
  # Each evaluation reads up to a week of samples, so doubling the interval, if the scrape interval
  # allows it, cuts the cost to a quarter.
  # A series that ends while Prometheus restarts gets no staleness marker, and its last sample stays
  # visible for 5 minutes. The rules therefore compare timestamps, and use `[1s]` to read only what
  # the current evaluation has recorded.
  - name: plumtree-publishers
    interval: 5s
    rules:
      # The jobs that depend on a node, labeled with its outbox if that has an ID. Live replicas
      # hold the recent jobs, so these do not count. Neither do:
      # - The jobs in an outbox in memory. A stopping node hands them over, and leaves no volume.
      # - Undeclared failed jobs. They also hide the age of the pending ones, so their group counts
      #   only if it has no replica, or if its pending jobs have used some of their retention.
      # - The undeclared jobs of a group whose keepers declare `publishers`.
      # Scheduled jobs count however recent they are, because the replicas may restart first.
      # `^ 0` turns the timestamp, which selects the node's latest outbox, into a factor of 1.
      - record: plumtree:waiting_jobs
        expr: >-
          (
            (
              plumtree_kept_group_pending and plumtree_kept_group_declared == 0
              or plumtree_kept_group_pending + plumtree_kept_group_failed
            ) + (plumtree_kept_group_scheduled or 0 * plumtree_kept_group_pending) > 0
            unless (plumtree_kept_group_replicas > 0 and plumtree_kept_group_oldest_seconds < 10
            unless plumtree_kept_group_failed > 0 unless plumtree_kept_group_scheduled > 0)
            unless on (job, instance) plumtree_outbox_in_memory == 1
            unless (plumtree_kept_group_replicas > 0 and plumtree_kept_group_failed > 0
            and plumtree_kept_group_declared == 0 and plumtree_kept_group_retention_used_ratio == 0
            unless plumtree_kept_group_scheduled > 0)
            unless ((plumtree_kept_group_pending unless plumtree_kept_group_declared == 1)
            and on (job, group) last_over_time(plumtree_kept_group_has_publishers[10m]) == 1)
          )
          * on (job, instance) group_left (outbox) (
            topk by (job, instance) (1, timestamp(plumtree_outbox_info{state="open"})) ^ 0
            or on (job, instance) group by (job, instance) (plumtree_kept_group_pending)
          )
      # When those jobs were scraped.
      - record: plumtree:waiting_jobs:timestamp
        expr: >-
          0 * last_over_time(plumtree:waiting_jobs[1s])
          + ignoring (outbox) group_left timestamp(plumtree_kept_group_pending)
      # The jobs that were still unaccounted for at the previous evaluation. This is the expensive
      # rule, but a shorter range would forget them during an outage of Prometheus.
      - record: plumtree:waiting_jobs:previous
        expr: last_over_time(plumtree:waiting_jobs:accounted[7d]) > 0
      # The waiting jobs, but each series ends with a 0 if a later scrape of any node accounts for
      # its outbox. One that ends otherwise has disappeared. A starting node has yet to count its jobs.
      # A keeper that declares `publishers` is also accounted for by another one that was running at
      # its last scrape, and lacks no jobs. An empty replacement does not count, so the last keeper
      # to disappear still fires. The jobs of a retired group are no longer wanted.
      - record: plumtree:waiting_jobs:accounted
        expr: >-
          last_over_time(plumtree:waiting_jobs[1s])
          or 0 * (
            last_over_time(plumtree:waiting_jobs:previous[1s])
            and on (job, outbox) (plumtree_outbox_info unless on (job, instance) plumtree_uptime_seconds < 5)
            unless last_over_time(plumtree:waiting_jobs:timestamp[5m])
            >= on (job, outbox) group_left max by (job, outbox) (timestamp(plumtree_outbox_info))
            or last_over_time(plumtree:waiting_jobs:previous[1s])
            and on (job, group) (plumtree_group_retired unless on (job, group) plumtree_group_replicas)
            or last_over_time(plumtree:waiting_jobs:previous{outbox=""}[1s])
            and on (job, instance) (plumtree_members unless on (job, instance) plumtree_uptime_seconds < 5)
            or last_over_time(plumtree:waiting_jobs:previous[1s])
            and on (job, instance, group) last_over_time(plumtree_kept_group_has_publishers[5m]) == 1
            and last_over_time(plumtree:waiting_jobs:timestamp[5m]) > on (job, group) group_left min by (job, group) (
              (plumtree_kept_group_has_publishers == 1 unless max_over_time(plumtree_kept_group_uncopied[5m]) > 0)
              * on (job, instance) group_left () (timestamp(plumtree_uptime_seconds) - plumtree_uptime_seconds)
            )
          )
      # Wait long enough for a volume to move to another host.
      - alert: PlumtreePublisherMissing
        expr: >-
          last_over_time(plumtree:waiting_jobs:previous[1s])
          unless last_over_time(plumtree:waiting_jobs:accounted[1s])
        for: 5m
        labels: {severity: critical}
        annotations:
          runbook: docs/monitoring.md#plumtreepublishermissing
          summary: "{{ $labels.instance }} is gone, with unfinished jobs for group {{ $labels.group }}: {{ $value }}"
          description: "Keep its volume, and start a node on its state directory with storage.enabled=true."
