# Alerts of Prometheus about WuKongIM. How to use them: docs/operate/monitoring.md, "Alerts".
# They expect the job `wukongim`, which collects /metrics of the manager port of each node.
# The labels `namespace` and `service`, which the Prometheus Operator sets, tell several clusters in this job apart.
groups:
  - name: wukongim
    rules:
      - alert: WuKongIMNodeDown
        expr: up{job="wukongim"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not answer"
          description: "The node, its machine or only its api is down. Clients may still be connected: `wkctl status` on the machine says more."

      # Service discovery drops pods that are deleted or pending, and `up` with them. The chart narrows this rule to its release.
      - alert: WuKongIMNoNodes
        expr: absent(up{job="wukongim"})
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Prometheus finds no node of {{ or $labels.service $labels.job }}"
          description: "All pods are gone or pending, or the job has no targets."

      # A process is missed when its metrics are, while the node answers. A node that leads no group has no shards, so its workers may stand by.
      # The plugin host works only on the serving node, which leads the group of the kind `node`.
      - alert: WuKongIMProcessAway
        expr: |
          label_replace(up{job="wukongim"} == 1 unless on (job, instance) wk_gateway_sessions, "process", "gateway", "", "")
          or label_replace(up{job="wukongim"} == 1 unless on (job, instance) wk_cluster_disk_free_bytes, "process", "cluster", "", "")
          or (
            label_replace(up{job="wukongim"} == 1 unless on (job, instance) wk_worker_user_rows, "process", "worker.user", "", "")
            or label_replace(up{job="wukongim"} == 1 unless on (job, instance) wk_worker_channel_channels, "process", "worker.channel", "", "")
            or label_replace(up{job="wukongim"} == 1 unless on (job, instance) wk_worker_push_connections, "process", "worker.push", "", "")
          ) unless on (job, instance) (sum by (job, instance) (wk_cluster_group_leaders) == 0)
          or label_replace(up{job="wukongim"} == 1 unless on (job, instance) wk_plugin_host_plugins, "process", "plugin-host", "", "")
            unless on (job, instance) (wk_cluster_group_leaders{kind="node"} == 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.process }} of {{ $labels.instance }} does not run"
          description: "`wkctl why {{ $labels.process }}` says why. Without gateway clients are not connected, without cluster or workers messages wait."

      - alert: WuKongIMSupervisorDown
        expr: wk_supervisor_up{job="wukongim"} == 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The supervisor of {{ $labels.instance }} is dead or hangs"
          description: "The daemons still serve, but none is restarted after a crash. `wkctl status` on the machine says what to do."

      - alert: WuKongIMNothingStored
        expr: wk_cluster_spare_nodes{job="wukongim"} == -1 unless on (job, instance) wk_cluster_shards{state="working"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Nothing is stored on {{ $labels.instance }}"
          description: "Its cluster has no majority, or no shard commits. `wkctl nodes` says why."

      # Reported by the serving node, because a node that is marked as down may not see that a shard works.
      - alert: WuKongIMShardsStopped
        expr: |
          wk_cluster_shards{job="wukongim", state="stopped"} > 0
            and on (job, instance) wk_cluster_shards{state="working"} > 0
            and on (job, instance) (wk_cluster_group_leaders{kind="node"} > 0)
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Stopped shards in the cluster of {{ $labels.instance }}: {{ $value }}"
          description: "Their users and channels store no messages. `wkctl nodes` names them, and says why."

      # Reported by the serving node of each of the clusters.
      - alert: WuKongIMClusterSplit
        expr: wk_cluster_troubles{job="wukongim", kind="split"} > 0 and on (job, instance) (wk_cluster_group_leaders{kind="node"} > 0)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Configured nodes of {{ $labels.instance }} belong to another cluster"
          description: "Their clients get other messages. `wkctl nodes` names them, and says what to do."

      # Reported by the serving node. A node that does not answer Prometheus either is reported by WuKongIMNodeDown.
      - alert: WuKongIMNodeInTrouble
        expr: |
          (wk_cluster_troubles{job="wukongim", kind!~"away|split"} > 0 or (wk_cluster_troubles{job="wukongim", kind="away"} > 0 unless on (job, namespace, service) up{job="wukongim"} == 0))
            and on (job, instance) (wk_cluster_group_leaders{kind="node"} > 0)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A node of the cluster of {{ $labels.instance }} has a problem: {{ $labels.kind }}"
          description: "`wkctl nodes` names it, and says what is wrong."

      # Nodes without shards do not count, because they may be drained or the second of two. The targets must be a single cluster.
      # The rule pauses while replicas move, because a node can only become the home of a shard that it keeps.
      - alert: WuKongIMShardsUneven
        expr: |
          max by (job, namespace, service) (wk_cluster_home_shards{job="wukongim"})
            - min by (job, namespace, service) (wk_cluster_home_shards{job="wukongim"} > 0) > 1
            and on (job, namespace, service) count by (job, namespace, service) (wk_cluster_group_leaders{kind="node"} > 0) == 1
            unless on (job, namespace, service) changes(wk_cluster_replica_shards{job="wukongim"}[1h]) > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "One node has {{ $value }} shards more than another"
          description: "Shards do not move, or a node has other settings than the serving node. `wkctl nodes` shows the shards and the problems of each node."

      - alert: WuKongIMRestartsInARow
        expr: changes(process_start_time_seconds{job="wukongim"}[10m]) >= 3
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.daemon }}@{{ $labels.slot }} of {{ $labels.instance }} was restarted {{ $value }} times in 10 minutes"
          description: "`wkctl why {{ $labels.daemon }}@{{ $labels.slot }}` shows how it ended, and its last log lines."

      # The rule above misses a program that ends before it serves its metrics.
      - alert: WuKongIMCrashLoop
        expr: wk_supervisor_instance_crash_loop{job="wukongim"} == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.daemon }}@{{ $labels.slot }} of {{ $labels.instance }} is in a crash loop"
          description: "`wkctl why {{ $labels.daemon }}@{{ $labels.slot }}` shows the last lines before its crash."

      - alert: WuKongIMFallback
        expr: wk_supervisor_instance_fallback{job="wukongim"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.daemon }}@{{ $labels.slot }} of {{ $labels.instance }} runs its previous program"
          description: "The installed one has failed, and the previous one is only kept until the node stops. `wkctl why {{ $labels.daemon }}@{{ $labels.slot }}` says why."

      - alert: WuKongIMMessagesLate
        expr: increase(wk_gateway_sends_late_total{job="wukongim"}[5m]) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} does not store messages in time"
          description: "SENDs had no response after 5 s. They were refused, or their connections were closed after 30 s."

      - alert: WuKongIMOverloaded
        expr: sum by (job, instance, id) (rate(wk_gateway_sends_shed_total{job="wukongim"}[2m]) or rate(wk_api_sends_shed_total{job="wukongim"}[2m])) > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} is overloaded, and refuses {{ $value | humanize }} messages a second"
          description: "The heaviest senders are refused first. Reduce the load, or add processors."

      - alert: WuKongIMLoginsWait
        expr: wk_gateway_logins_queued{job="wukongim"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} clients wait for their login on {{ $labels.instance }}"
          description: "Logins arrive faster than they are answered. `wkctl status` shows whether a pool is the limit."

      # A busy disk is left out: group commit keeps it busy long before its limit.
      - alert: WuKongIMPoolSaturated
        expr: avg_over_time(wk_supervisor_pool_bottleneck{job="wukongim", cause!="disk"}[5m]) > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.daemon }} of {{ $labels.instance }} is saturated (limit: {{ $labels.cause }})"
          description: '{{ if eq $labels.cause "pool" }}Another worker would help. `wkctl status` names the command or key.{{ else }}More workers do not help. `wkctl status` says why.{{ end }}'

      - alert: WuKongIMDeliveryBacklog
        expr: max by (job, instance, id) (wk_worker_channel_backlog_age_seconds{job="wukongim"}) > 10
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Messages have waited {{ $value | humanizeDuration }} for delivery on {{ $labels.instance }}"
          description: "They are stored, but their receivers get them late. `wkctl status` names the channel."

      - alert: WuKongIMMessagesWait
        expr: histogram_quantile(0.99, sum by (job, instance, id, le) (rate(wk_gateway_sendack_seconds_bucket{job="wukongim"}[5m]))) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Messages wait for {{ $value | humanizeDuration }} on {{ $labels.instance }}"
          description: "One in a hundred takes this long until it is stored. Slow disks and missing processor time are the usual causes."

      - alert: WuKongIMDiskNearlyFull
        expr: wk_cluster_disk_free_bytes{job="wukongim"} < 4 * 1024 ^ 3
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value | humanize1024 }}B are free on {{ $labels.instance }}"
          description: "Below storage.diskReserve (1 GB) messages are refused. How to free space: docs/operate/retention.md."

      - alert: WuKongIMDiskFullSoon
        expr: predict_linear(wk_cluster_disk_free_bytes{job="wukongim"}[6h], 3 * 86400) < 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full within 3 days"
          description: "If its free space keeps shrinking as it did in the last 6 hours."

      - alert: WuKongIMBackendAway
        expr: wk_api_webhook_lag_seconds{job="wukongim"} > 60
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Events have waited {{ $value | humanizeDuration }} for the webhook {{ $labels.endpoint }}"
          description: "They are kept, nothing is lost. `wkctl webhooks` says what the backend answers."

      - alert: WuKongIMBackendRefuses
        expr: wk_api_webhook_dead{job="wukongim"} > 0
        labels: {severity: warning}
        annotations:
          summary: "The webhook {{ $labels.endpoint }} never accepted {{ $value }} events"
          description: "`wkctl webhook dead {{ $labels.endpoint }}` shows them, `retry-dead` sends them again."

      - alert: WuKongIMEventsLost
        expr: |
          time() - max by (job, instance, id) (
            {job="wukongim", __name__=~"wk_(api_webhook|worker_.+_notices)_last_loss_seconds"} > 0
          ) < 7200
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has lost webhook events"
          description: "The messages are stored, but pushes may be missing. The logs of the workers and the api have the cause."

      - alert: WuKongIMHookAway
        expr: wk_api_hook_away{job="wukongim"} == 1 or wk_api_datasource_away{job="wukongim"} == 1
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A backend of {{ $labels.instance }} does not respond"
          description: "It is the backend of hooks.beforeSend or datasource: messages pass without it, or are refused, as configured."

      - alert: WuKongIMFilesRunOut
        expr: process_open_fds{job="wukongim"} / process_max_fds{job="wukongim"} > 0.85
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.daemon }}@{{ $labels.slot }} of {{ $labels.instance }} has {{ $value | humanizePercentage }} of its open files"
          description: "Beyond that it accepts no connections: raise LimitNOFILE."

      - alert: WuKongIMNobodyIsTold
        expr: increase(wk_api_alert_failures_total{job="wukongim"}[15m]) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A receiver of alerts of {{ $labels.instance }} accepts none"
          description: "`wkctl alerts` says why."

      - alert: WuKongIMPluginFailing
        expr: wk_plugin_host_failing_plugins{job="wukongim"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A plugin of {{ $labels.instance }} reports a problem"
          description: "`wkctl plugins` shows it."

      # These stay 0. A restart of the process sets them back.
      - alert: WuKongIMBug
        expr: |
          sum by (job, instance, id, daemon, slot) (
            {job="wukongim", __name__=~"wk_damaged_data_total|wk_.+_broken_total|wk_(gateway_items|worker_.+)_poisoned_total|wk_api_webhook_poison_total|wk_plugin_host_unreadable_total"}
          ) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.daemon }}@{{ $labels.slot }} of {{ $labels.instance }} found data that it cannot read"
          description: "A bug of the server, or a damaged disk. `wkctl logs {{ $labels.daemon }}` has the cause."

      - alert: WuKongIMFileDamaged
        expr: wk_cluster_damaged_files{job="wukongim"} > 0
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.file }} on {{ $labels.instance }} is damaged"
          description: "A node of a cluster repairs itself. A single node needs a backup or `wkctl salvage`. See `wkctl status`."

      # Leave it out where something else makes the backups. A backup on any node counts, and the serving node reports that there is none.
      - alert: WuKongIMBackupOld
        expr: |
          time() - wk_cluster_backup_seconds{job="wukongim"} > 2 * 86400
            unless on (job, instance) (wk_cluster_group_leaders{kind="node"} == 0)
            unless on (job, namespace, service) (
              time() - max by (job, namespace, service) (wk_cluster_backup_seconds) <= 2 * 86400
              and on (job, namespace, service) count by (job, namespace, service) (wk_cluster_group_leaders{kind="node"} > 0) == 1
            )
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has no backup of the last two days"
          description: "A new one is made with `wkctl backup`."
