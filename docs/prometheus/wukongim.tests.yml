# Each alert is seen to begin and to end: `promtool test rules docs/prometheus/wukongim.tests.yml`.
# The series have the labels of a real page. `_`: there was no sample.
rule_files: [wukongim.rules.yml]
evaluation_interval: 1m

tests:
  - name: a node goes away for 3 minutes
    interval: 1m
    input_series:
      - {series: 'up{job="wukongim", instance="im:5300", id="1001"}', values: "1 1 0 0 0 1 1 1"}
      - {series: 'wk_gateway_sessions{job="wukongim", instance="im:5300", id="1001", daemon="gateway", slot="0"}', values: "5 5 stale _ _ 5 5 5"}
      - {series: 'wk_cluster_disk_free_bytes{job="wukongim", instance="im:5300", id="1001", daemon="cluster", slot="0"}', values: "9e9 9e9 stale _ _ 9e9 9e9 9e9"}
      - {series: 'wk_worker_user_rows{job="wukongim", instance="im:5300", id="1001", daemon="worker.user", slot="0"}', values: "5 5 stale _ _ 5 5 5"}
      - {series: 'wk_worker_channel_channels{job="wukongim", instance="im:5300", id="1001", daemon="worker.channel", slot="0"}', values: "5 5 stale _ _ 5 5 5"}
      - {series: 'wk_worker_push_connections{job="wukongim", instance="im:5300", id="1001", daemon="worker.push", slot="0"}', values: "5 5 stale _ _ 5 5 5"}
      - {series: 'wk_plugin_host_plugins{job="wukongim", instance="im:5300", id="1001", daemon="plugin-host", slot="0"}', values: "0 0 stale _ _ 0 0 0"}
    alert_rule_test:
      - {eval_time: 2m, alertname: WuKongIMNodeDown}
      - eval_time: 4m
        alertname: WuKongIMNodeDown
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "im:5300", id: "1001"}
            exp_annotations:
              summary: im:5300 does not answer
              description: "The node, its machine or only its api is down. Clients may still be connected: `wkctl status` on the machine says more."
      # What is not known is not told.
      - {eval_time: 4m, alertname: WuKongIMProcessAway}
      - {eval_time: 5m, alertname: WuKongIMNodeDown}
      - {eval_time: 7m, alertname: WuKongIMProcessAway}

  - name: the supervisor is dead for 3 minutes
    interval: 1m
    input_series:
      - {series: 'wk_supervisor_up{job="wukongim", instance="im:5300", id="1001"}', values: "1 1 0 0 0 1 1"}
    alert_rule_test:
      - {eval_time: 2m, alertname: WuKongIMSupervisorDown}
      - eval_time: 4m
        alertname: WuKongIMSupervisorDown
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001"}
            exp_annotations:
              summary: The supervisor of im:5300 is dead or hangs
              description: "The daemons still serve, but none is restarted after a crash. `wkctl status` on the machine says what to do."
      - {eval_time: 5m, alertname: WuKongIMSupervisorDown}

  - name: a worker goes away for 3 minutes
    interval: 1m
    input_series:
      - {series: 'up{job="wukongim", instance="im:5300", id="1001"}', values: "1x8"}
      - {series: 'wk_gateway_sessions{job="wukongim", instance="im:5300", id="1001", daemon="gateway", slot="0"}', values: "5x8"}
      - {series: 'wk_cluster_disk_free_bytes{job="wukongim", instance="im:5300", id="1001", daemon="cluster", slot="0"}', values: "9e9x8"}
      - {series: 'wk_worker_user_rows{job="wukongim", instance="im:5300", id="1001", daemon="worker.user", slot="0"}', values: "5x8"}
      - {series: 'wk_worker_channel_channels{job="wukongim", instance="im:5300", id="1001", daemon="worker.channel", slot="0"}', values: "5x8"}
      - {series: 'wk_worker_push_connections{job="wukongim", instance="im:5300", id="1001", daemon="worker.push", slot="0"}', values: "5 5 stale _ _ 5 5 5"}
      - {series: 'wk_plugin_host_plugins{job="wukongim", instance="im:5300", id="1001", daemon="plugin-host", slot="0"}', values: "0x8"}
    alert_rule_test:
      - {eval_time: 1m, alertname: WuKongIMProcessAway}
      - eval_time: 4m
        alertname: WuKongIMProcessAway
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "im:5300", id: "1001", process: worker.push}
            exp_annotations:
              summary: worker.push of im:5300 does not run
              description: "`wkctl why worker.push` says why. Without gateway clients are not connected, without cluster or workers messages wait."
      - {eval_time: 5m, alertname: WuKongIMProcessAway}

  - name: a process is restarted once, another one again and again
    interval: 1m
    input_series:
      - {series: 'process_start_time_seconds{job="wukongim", instance="im:5300", id="1001", daemon="api", slot="0"}', values: "100 100 200x20"}
      - {series: 'process_start_time_seconds{job="wukongim", instance="im:5300", id="1001", daemon="worker.push", slot="0"}', values: "100 160 220 280x20"}
    alert_rule_test:
      - {eval_time: 2m, alertname: WuKongIMRestartsInARow}
      - eval_time: 3m
        alertname: WuKongIMRestartsInARow
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: worker.push, slot: "0"}
            exp_annotations:
              summary: worker.push@0 of im:5300 was restarted 3 times in 10 minutes
              description: "`wkctl why worker.push@0` shows how it ended, and its last log lines."
      - {eval_time: 15m, alertname: WuKongIMRestartsInARow}

  - name: a daemon falls back, and is repaired later
    interval: 1m
    input_series:
      - {series: 'wk_supervisor_instance_fallback{job="wukongim", instance="im:5300", id="1001", daemon="api", slot="0"}', values: "0 1x5 0x5"}
    alert_rule_test:
      - {eval_time: 0m, alertname: WuKongIMFallback}
      - eval_time: 3m
        alertname: WuKongIMFallback
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: api, slot: "0"}
            exp_annotations:
              summary: api@0 of im:5300 runs its previous program
              description: "The installed one has failed, and the previous one is only kept until the node stops. `wkctl why api@0` says why."
      - {eval_time: 9m, alertname: WuKongIMFallback}

  - name: a crash loop begins and ends
    interval: 1m
    input_series:
      - {series: 'wk_supervisor_instance_crash_loop{job="wukongim", instance="im:5300", id="1001", daemon="api", slot="0"}', values: "0 1 0"}
    alert_rule_test:
      - {eval_time: 0m, alertname: WuKongIMCrashLoop}
      - eval_time: 1m
        alertname: WuKongIMCrashLoop
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "im:5300", id: "1001", daemon: api, slot: "0"}
            exp_annotations:
              summary: api@0 of im:5300 is in a crash loop
              description: "`wkctl why api@0` shows the last lines before its crash."
      - {eval_time: 2m, alertname: WuKongIMCrashLoop}

  - name: a short wave of logins is followed by a long one
    interval: 1m
    input_series:
      - {series: 'wk_gateway_logins_queued{job="wukongim", instance="im:5300", id="1001", daemon="gateway", slot="0"}', values: "0 900 0 900 800 700 0"}
    alert_rule_test:
      - {eval_time: 1m, alertname: WuKongIMLoginsWait}
      - eval_time: 5m
        alertname: WuKongIMLoginsWait
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: gateway, slot: "0"}
            exp_annotations:
              summary: 700 clients wait for their login on im:5300
              description: Logins arrive faster than they are answered. `wkctl status` shows whether a pool is the limit.
      - {eval_time: 6m, alertname: WuKongIMLoginsWait}

  - name: two pools are saturated for a while, and the third only has a busy disk
    interval: 1m
    input_series:
      - {series: 'wk_supervisor_pool_bottleneck{job="wukongim", instance="im:5300", id="1001", daemon="worker.push", cause="pool"}', values: "1x6 0x5"}
      - {series: 'wk_supervisor_pool_bottleneck{job="wukongim", instance="im:5300", id="1001", daemon="worker.user", cause="machine"}', values: "1x6 0x5"}
      - {series: 'wk_supervisor_pool_bottleneck{job="wukongim", instance="im:5300", id="1001", daemon="worker.channel", cause="disk"}', values: "1x12"}
    alert_rule_test:
      - {eval_time: 4m, alertname: WuKongIMPoolSaturated}
      - eval_time: 6m
        alertname: WuKongIMPoolSaturated
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: worker.push, cause: pool}
            exp_annotations:
              summary: "worker.push of im:5300 is saturated (limit: pool)"
              description: "Another worker would help. `wkctl status` names the command or key."
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: worker.user, cause: machine}
            exp_annotations:
              summary: "worker.user of im:5300 is saturated (limit: machine)"
              description: "More workers do not help. `wkctl status` says why."
      - {eval_time: 9m, alertname: WuKongIMPoolSaturated}

  - name: messages wait, then some are late
    interval: 1m
    input_series:
      - {series: 'wk_gateway_sends_late_total{job="wukongim", instance="im:5300", id="1001", daemon="gateway", slot="0"}', values: "0 0 7x18"}
      - {series: 'wk_gateway_sendack_seconds_bucket{job="wukongim", instance="im:5300", id="1001", daemon="gateway", slot="0", le="1"}', values: "0x10 100+100x10"}
      - {series: 'wk_gateway_sendack_seconds_bucket{job="wukongim", instance="im:5300", id="1001", daemon="gateway", slot="0", le="2.5"}', values: "0+100x10 1100+100x10"}
      - {series: 'wk_gateway_sendack_seconds_bucket{job="wukongim", instance="im:5300", id="1001", daemon="gateway", slot="0", le="+Inf"}', values: "0+100x10 1100+100x10"}
    alert_rule_test:
      - {eval_time: 1m, alertname: WuKongIMMessagesLate}
      - eval_time: 3m
        alertname: WuKongIMMessagesLate
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "im:5300", id: "1001", daemon: gateway, slot: "0"}
            exp_annotations:
              summary: im:5300 does not store messages in time
              description: SENDs had no response after 5 s. They were refused, or their connections were closed after 30 s.
      - {eval_time: 10m, alertname: WuKongIMMessagesLate}
      - {eval_time: 5m, alertname: WuKongIMMessagesWait}
      - eval_time: 8m
        alertname: WuKongIMMessagesWait
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001"}
            exp_annotations:
              summary: Messages wait for 2.485s on im:5300
              description: One in a hundred takes this long until it is stored. Slow disks and missing processor time are the usual causes.
      - {eval_time: 20m, alertname: WuKongIMMessagesWait}

  - name: the gateway and the api shed load for three minutes
    interval: 1m
    input_series:
      - {series: 'wk_gateway_sends_shed_total{job="wukongim", instance="im:5300", id="1001", daemon="gateway", slot="0"}', values: "0 0 600 1200 1800x8"}
      - {series: 'wk_api_sends_shed_total{job="wukongim", instance="im:5300", id="1001", daemon="api", slot="0"}', values: "0 0 120 240 360x8"}
    alert_rule_test:
      - {eval_time: 1m, alertname: WuKongIMOverloaded}
      - eval_time: 4m
        alertname: WuKongIMOverloaded
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "im:5300", id: "1001"}
            exp_annotations:
              summary: im:5300 is overloaded, and refuses 12 messages a second
              description: The heaviest senders are refused first. Reduce the load, or add processors.
      - {eval_time: 8m, alertname: WuKongIMOverloaded}

  - name: a short delivery backlog is followed by a long one
    interval: 1m
    input_series:
      - {series: 'wk_worker_channel_backlog_age_seconds{job="wukongim", instance="im:5300", id="1001", daemon="worker.channel", slot="0"}', values: "0 15 0 20 45 45 0"}
    alert_rule_test:
      - {eval_time: 1m, alertname: WuKongIMDeliveryBacklog}
      - eval_time: 5m
        alertname: WuKongIMDeliveryBacklog
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001"}
            exp_annotations:
              summary: Messages have waited 45s for delivery on im:5300
              description: They are stored, but their receivers get them late. `wkctl status` names the channel.
      - {eval_time: 6m, alertname: WuKongIMDeliveryBacklog}

  - name: a disk is nearly full until room is made
    interval: 1m
    input_series:
      - {series: 'wk_cluster_disk_free_bytes{job="wukongim", instance="im:5300", id="1001", daemon="cluster", slot="0"}', values: "5e9 3221225472 3221225472 3221225472 9e9x5"}
    alert_rule_test:
      - {eval_time: 1m, alertname: WuKongIMDiskNearlyFull}
      - eval_time: 3m
        alertname: WuKongIMDiskNearlyFull
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "im:5300", id: "1001", daemon: cluster, slot: "0"}
            exp_annotations:
              summary: 3GiB are free on im:5300
              description: "Below storage.diskReserve (1 GB) messages are refused. How to free space: docs/operate/retention.md."
      - {eval_time: 4m, alertname: WuKongIMDiskNearlyFull}

  - name: a disk shrinks by 3 GB an hour until room is made
    interval: 10m
    input_series:
      - {series: 'wk_cluster_disk_free_bytes{job="wukongim", instance="im:5300", id="1001", daemon="cluster", slot="0"}', values: "100e9-500e6x12 200e9x12"}
    alert_rule_test:
      - {eval_time: 10m, alertname: WuKongIMDiskFullSoon}
      - eval_time: 2h
        alertname: WuKongIMDiskFullSoon
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: cluster, slot: "0"}
            exp_annotations:
              summary: The disk of im:5300 is full within 3 days
              description: If its free space keeps shrinking as it did in the last 6 hours.
      - {eval_time: 150m, alertname: WuKongIMDiskFullSoon}

  - name: a webhook is away, and one refuses an event until it is sent again
    interval: 1m
    input_series:
      - {series: 'wk_api_webhook_lag_seconds{job="wukongim", instance="im:5300", id="1001", daemon="api", slot="0", endpoint="crm"}', values: "0 30 90 150 210 0 0"}
      - {series: 'wk_api_webhook_dead{job="wukongim", instance="im:5300", id="1001", daemon="api", slot="0", endpoint="crm"}', values: "0 0 0 2 2 0 0"}
      - {series: 'wk_api_hook_away{job="wukongim", instance="im:5300", id="1001", daemon="api", slot="0"}', values: "0 1 1 1 0 0"}
      - {series: 'wk_api_datasource_away{job="wukongim", instance="im:5300", id="1001", daemon="api", slot="0"}', values: "0x6"}
    alert_rule_test:
      - {eval_time: 2m, alertname: WuKongIMBackendAway}
      - eval_time: 4m
        alertname: WuKongIMBackendAway
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: api, slot: "0", endpoint: crm}
            exp_annotations:
              summary: Events have waited 3m 30s for the webhook crm
              description: They are kept, nothing is lost. `wkctl webhooks` says what the backend answers.
      - {eval_time: 5m, alertname: WuKongIMBackendAway}
      - {eval_time: 2m, alertname: WuKongIMBackendRefuses}
      - eval_time: 3m
        alertname: WuKongIMBackendRefuses
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: api, slot: "0", endpoint: crm}
            exp_annotations:
              summary: The webhook crm never accepted 2 events
              description: "`wkctl webhook dead crm` shows them, `retry-dead` sends them again."
      - {eval_time: 5m, alertname: WuKongIMBackendRefuses}
      - {eval_time: 1m, alertname: WuKongIMHookAway}
      - eval_time: 2m
        alertname: WuKongIMHookAway
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: api, slot: "0"}
            exp_annotations:
              summary: A backend of im:5300 does not respond
              description: "It is the backend of hooks.beforeSend or datasource: messages pass without it, or are refused, as configured."
      - {eval_time: 4m, alertname: WuKongIMHookAway}

  - name: a worker loses webhook events
    interval: 1m
    input_series:
      - {series: 'wk_worker_push_notices_last_loss_seconds{job="wukongim", instance="im:5300", id="1001", daemon="worker.push", slot="0"}', values: "0 0 100x130"}
      - {series: 'wk_worker_user_notices_last_loss_seconds{job="wukongim", instance="im:5300", id="1001", daemon="worker.push", slot="0"}', values: "0x132"}
    alert_rule_test:
      - {eval_time: 1m, alertname: WuKongIMEventsLost}
      - eval_time: 2m
        alertname: WuKongIMEventsLost
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001"}
            exp_annotations:
              summary: im:5300 has lost webhook events
              description: The messages are stored, but pushes may be missing. The logs of the workers and the api have the cause.
      - {eval_time: 125m, alertname: WuKongIMEventsLost}

  - name: open files run out, data cannot be read, nobody is told
    interval: 1m
    input_series:
      - {series: 'process_open_fds{job="wukongim", instance="im:5300", id="1001", daemon="gateway", slot="0"}', values: "10 900 900 900 10 10"}
      - {series: 'process_max_fds{job="wukongim", instance="im:5300", id="1001", daemon="gateway", slot="0"}', values: "1000x6"}
      - {series: 'wk_worker_user_broken_total{job="wukongim", instance="im:5300", id="1001", daemon="worker.user", slot="0"}', values: "0 1 1 1 0 0"}
      - {series: 'wk_worker_user_poisoned_total{job="wukongim", instance="im:5300", id="1001", daemon="worker.user", slot="0"}', values: "0 1 1 1 0 0"}
      - {series: 'wk_api_alert_failures_total{job="wukongim", instance="im:5300", id="1001", daemon="api", slot="0"}', values: "0 1+1x10 11x40"}
    alert_rule_test:
      - {eval_time: 1m, alertname: WuKongIMFilesRunOut}
      - eval_time: 3m
        alertname: WuKongIMFilesRunOut
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: gateway, slot: "0"}
            exp_annotations:
              summary: gateway@0 of im:5300 has 90% of its open files
              description: "Beyond that it accepts no connections: raise LimitNOFILE."
      - {eval_time: 4m, alertname: WuKongIMFilesRunOut}
      - {eval_time: 0m, alertname: WuKongIMBug}
      - eval_time: 1m
        alertname: WuKongIMBug
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: worker.user, slot: "0"}
            exp_annotations:
              summary: worker.user@0 of im:5300 found data that it cannot read
              description: A bug of the server, or a damaged disk. `wkctl logs worker.user` has the cause.
      - {eval_time: 4m, alertname: WuKongIMBug}
      - {eval_time: 5m, alertname: WuKongIMNobodyIsTold}
      - eval_time: 12m
        alertname: WuKongIMNobodyIsTold
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: api, slot: "0"}
            exp_annotations:
              summary: A receiver of alerts of im:5300 accepts none
              description: "`wkctl alerts` says why."
      - {eval_time: 40m, alertname: WuKongIMNobodyIsTold}

  - name: a damaged row is read, and later the process restarts
    interval: 1m
    input_series:
      - {series: 'wk_damaged_data_total{job="wukongim", instance="im:5300", id="1001", daemon="cluster", slot="0", kind="row"}', values: "0 2 2 0"}
      - {series: 'wk_damaged_data_total{job="wukongim", instance="im:5300", id="1001", daemon="cluster", slot="0", kind="file"}', values: "0 0 0 0"}
    alert_rule_test:
      - {eval_time: 0m, alertname: WuKongIMBug}
      - eval_time: 1m
        alertname: WuKongIMBug
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: cluster, slot: "0"}
            exp_annotations:
              summary: cluster@0 of im:5300 found data that it cannot read
              description: A bug of the server, or a damaged disk. `wkctl logs cluster` has the cause.
      - {eval_time: 3m, alertname: WuKongIMBug}

  - name: a damaged file is found, and the node is repaired
    interval: 1m
    input_series:
      - {series: 'wk_cluster_damaged_files{job="wukongim", instance="im:5300"}', values: "0 stale _ 0"}
      - {series: 'wk_cluster_damaged_files{job="wukongim", instance="im:5300", file="/data/000012.sst"}', values: "_ 1 1 stale"}
    alert_rule_test:
      - {eval_time: 0m, alertname: WuKongIMFileDamaged}
      - eval_time: 1m
        alertname: WuKongIMFileDamaged
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "im:5300", file: /data/000012.sst}
            exp_annotations:
              summary: /data/000012.sst on im:5300 is damaged
              description: A node of a cluster repairs itself. A single node needs a backup or `wkctl salvage`. See `wkctl status`.
      - {eval_time: 3m, alertname: WuKongIMFileDamaged}

  # The time of these tests begins in 1970, so an old backup is one of 1969.
  - name: an old backup gets a successor
    interval: 5m
    input_series:
      - {series: 'wk_cluster_backup_seconds{job="wukongim", instance="im:5300", id="1001", daemon="cluster", slot="0"}', values: "-180000x18 5700x10"}
    alert_rule_test:
      - {eval_time: 50m, alertname: WuKongIMBackupOld}
      - eval_time: 70m
        alertname: WuKongIMBackupOld
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300", id: "1001", daemon: cluster, slot: "0"}
            exp_annotations:
              summary: im:5300 has no backup of the last two days
              description: A new one is made with `wkctl backup`.
      - {eval_time: 100m, alertname: WuKongIMBackupOld}

  - name: three nodes, of which one serves and made the backup, then another one
    interval: 1m
    input_series:
      - {series: 'up{job="wukongim", instance="a:5300", id="1001"}', values: "1x20"}
      - {series: 'up{job="wukongim", instance="b:5300", id="1002"}', values: "1x20"}
      - {series: 'wk_gateway_sessions{job="wukongim", instance="a:5300", id="1001", daemon="gateway", slot="0"}', values: "5x20"}
      - {series: 'wk_gateway_sessions{job="wukongim", instance="b:5300", id="1002", daemon="gateway", slot="0"}', values: "5x8 stale _x10"}
      - {series: 'wk_cluster_disk_free_bytes{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0"}', values: "9e9x20"}
      - {series: 'wk_cluster_disk_free_bytes{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0"}', values: "9e9x20"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0", kind="node"}', values: "1x20"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0", kind="slot"}', values: "16x20"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0", kind="node"}', values: "0x20"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0", kind="slot"}', values: "0x20"}
      - {series: 'wk_worker_user_rows{job="wukongim", instance="a:5300", id="1001", daemon="worker.user", slot="0"}', values: "5x20"}
      - {series: 'wk_worker_channel_channels{job="wukongim", instance="a:5300", id="1001", daemon="worker.channel", slot="0"}', values: "5x20"}
      - {series: 'wk_worker_push_connections{job="wukongim", instance="a:5300", id="1001", daemon="worker.push", slot="0"}', values: "5x20"}
      - {series: 'wk_plugin_host_plugins{job="wukongim", instance="a:5300", id="1001", daemon="plugin-host", slot="0"}', values: "0x20"}
    alert_rule_test:
      # What rests on a copy is not missed, and its gateway is.
      - {eval_time: 7m, alertname: WuKongIMProcessAway}
      - eval_time: 14m
        alertname: WuKongIMProcessAway
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "b:5300", id: "1002", process: gateway}
            exp_annotations:
              summary: gateway of b:5300 does not run
              description: "`wkctl why gateway` says why. Without gateway clients are not connected, without cluster or workers messages wait."

  - name: of three nodes one has made backups, until it stops to
    interval: 5m
    input_series:
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0", kind="node"}', values: "1x40"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0", kind="slot"}', values: "8x40"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0", kind="node"}', values: "0x40"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0", kind="slot"}', values: "8x40"}
      - {series: 'wk_cluster_backup_seconds{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0"}', values: "-180000x40"}
      - {series: 'wk_cluster_backup_seconds{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0"}', values: "0x20 -180000x20"}
    alert_rule_test:
      - {eval_time: 90m, alertname: WuKongIMBackupOld}
      - eval_time: 190m
        alertname: WuKongIMBackupOld
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "a:5300", id: "1001", daemon: cluster, slot: "0"}
            exp_annotations:
              summary: a:5300 has no backup of the last two days
              description: A new one is made with `wkctl backup`.

  - name: two nodes see that the third one has an old disk, and that one hears nobody
    interval: 1m
    input_series:
      - {series: 'up{job="wukongim", instance="a:5300", id="1001"}', values: "1x9"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0", kind="node"}', values: "1x9"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0", kind="slot"}', values: "8x9"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0", kind="node"}', values: "0x9"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0", kind="slot"}', values: "8x9"}
      - {series: 'wk_cluster_troubles{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0", kind="lacks"}', values: "0 1 1 1 1 0 0 0"}
      - {series: 'wk_cluster_troubles{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0", kind="lacks"}', values: "0 1 1 1 1 0 0 0"}
      - {series: 'wk_cluster_spare_nodes{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0"}', values: "1 0 0 0 0 1 1 1"}
      - {series: 'wk_cluster_spare_nodes{job="wukongim", instance="c:5300", id="1003", daemon="cluster", slot="0"}', values: "1 -1 -1 -1 -1 1 1 1"}
    alert_rule_test:
      - eval_time: 4m
        alertname: WuKongIMNodeInTrouble
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "a:5300", id: "1001", daemon: cluster, slot: "0", kind: lacks}
            exp_annotations:
              summary: "A node of the cluster of a:5300 has a problem: lacks"
              description: "`wkctl nodes` names it, and says what is wrong."
      - eval_time: 4m
        alertname: WuKongIMNothingStored
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "c:5300", id: "1003", daemon: cluster, slot: "0"}
            exp_annotations:
              summary: Nothing is stored on c:5300
              description: "Its cluster has no majority, or no shard commits. `wkctl nodes` says why."
      - {eval_time: 6m, alertname: WuKongIMNodeInTrouble}
      - {eval_time: 6m, alertname: WuKongIMNothingStored}

  - name: an old machine returns after a restore, and is emptied
    interval: 1m
    input_series:
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="a:5300", kind="node"}', values: "1x9"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="b:5300", kind="node"}', values: "0x9"}
      - {series: 'wk_cluster_troubles{job="wukongim", instance="a:5300", kind="split"}', values: "0 1 1 1 0"}
      - {series: 'wk_cluster_troubles{job="wukongim", instance="b:5300", kind="split"}', values: "0 1 1 1 0"}
    alert_rule_test:
      - eval_time: 3m
        alertname: WuKongIMClusterSplit
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "a:5300", kind: split}
            exp_annotations:
              summary: Configured nodes of a:5300 belong to another cluster
              description: "Their clients get other messages. `wkctl nodes` names them, and says what to do."
      - {eval_time: 3m, alertname: WuKongIMNodeInTrouble}
      - {eval_time: 4m, alertname: WuKongIMClusterSplit}

  - name: some shards stop, and then all
    interval: 1m
    input_series:
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="a:5300", kind="node"}', values: "1x9"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="b:5300", kind="node"}', values: "0x9"}
      - {series: 'wk_cluster_spare_nodes{job="wukongim", instance="a:5300"}', values: "1 -1 -1 -1 -1 -1 -1 1"}
      - {series: 'wk_cluster_shards{job="wukongim", instance="a:5300", state="working"}', values: "16 11 11 11 0 0 0 16"}
      - {series: 'wk_cluster_shards{job="wukongim", instance="a:5300", state="stopped"}', values: "0 5 5 5 16 16 16 0"}
      - {series: 'wk_cluster_shards{job="wukongim", instance="b:5300", state="working"}', values: "16 11 11 11 0 0 0 16"}
      - {series: 'wk_cluster_shards{job="wukongim", instance="b:5300", state="stopped"}', values: "0 5 5 5 16 16 16 0"}
    alert_rule_test:
      - eval_time: 3m
        alertname: WuKongIMShardsStopped
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "a:5300", state: stopped}
            exp_annotations:
              summary: "Stopped shards in the cluster of a:5300: 5"
              description: "Their users and channels store no messages. `wkctl nodes` names them, and says why."
      - {eval_time: 3m, alertname: WuKongIMNothingStored}
      - {eval_time: 6m, alertname: WuKongIMShardsStopped}
      - eval_time: 6m
        alertname: WuKongIMNothingStored
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "a:5300"}
            exp_annotations:
              summary: Nothing is stored on a:5300
              description: "Its cluster has no majority, or no shard commits. `wkctl nodes` says why."
      - {eval_time: 7m, alertname: WuKongIMNothingStored}

  - name: a node is lost, once for Prometheus too and once for the others alone
    interval: 1m
    input_series:
      - {series: 'up{job="wukongim", instance="a:5300", id="1001"}', values: "1x12"}
      - {series: 'up{job="wukongim", instance="b:5300", id="1002"}', values: "1 0 0 0 1x9"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0", kind="node"}', values: "1x12"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0", kind="slot"}', values: "16x12"}
      - {series: 'wk_cluster_troubles{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0", kind="away"}', values: "0 1 1 1 0 0 1 1 1 0 0"}
    alert_rule_test:
      - {eval_time: 3m, alertname: WuKongIMNodeInTrouble}
      - eval_time: 8m
        alertname: WuKongIMNodeInTrouble
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "a:5300", id: "1001", daemon: cluster, slot: "0", kind: away}
            exp_annotations:
              summary: "A node of the cluster of a:5300 has a problem: away"
              description: "`wkctl nodes` names it, and says what is wrong."
      - {eval_time: 10m, alertname: WuKongIMNodeInTrouble}

  - name: a node with shards that does not serve needs its workers, but no plugin host
    interval: 1m
    input_series:
      - {series: 'up{job="wukongim", instance="b:5300", id="1002"}', values: "1x9"}
      - {series: 'wk_gateway_sessions{job="wukongim", instance="b:5300", id="1002", daemon="gateway", slot="0"}', values: "5x9"}
      - {series: 'wk_cluster_disk_free_bytes{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0"}', values: "9e9x9"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0", kind="node"}', values: "0x5 1x4"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0", kind="slot"}', values: "5x9"}
      - {series: 'wk_worker_user_rows{job="wukongim", instance="b:5300", id="1002", daemon="worker.user", slot="0"}', values: "5x9"}
      - {series: 'wk_worker_channel_channels{job="wukongim", instance="b:5300", id="1002", daemon="worker.channel", slot="0"}', values: "5x9"}
      - {series: 'wk_worker_push_connections{job="wukongim", instance="b:5300", id="1002", daemon="worker.push", slot="0"}', values: "5 5 5 stale _ 5x5"}
    alert_rule_test:
      - {eval_time: 2m, alertname: WuKongIMProcessAway}
      - eval_time: 4m
        alertname: WuKongIMProcessAway
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "b:5300", id: "1002", process: worker.push}
            exp_annotations:
              summary: worker.push of b:5300 does not run
              description: "`wkctl why worker.push` says why. Without gateway clients are not connected, without cluster or workers messages wait."
      # Now it serves.
      - eval_time: 8m
        alertname: WuKongIMProcessAway
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim, instance: "b:5300", id: "1002", process: plugin-host}
            exp_annotations:
              summary: plugin-host of b:5300 does not run
              description: "`wkctl why plugin-host` says why. Without gateway clients are not connected, without cluster or workers messages wait."

  - name: shards are even, then a node is drained, then they stay uneven for a while
    interval: 1m
    input_series:
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0", kind="node"}', values: "1x70"}
      - {series: 'wk_cluster_home_shards{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0"}', values: "5x19 8x19 7x19 5x9"}
      - {series: 'wk_cluster_home_shards{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0"}', values: "6x19 8x19 7x19 6x9"}
      - {series: 'wk_cluster_home_shards{job="wukongim", instance="c:5300", id="1003", daemon="cluster", slot="0"}', values: "5x19 0x19 2x19 5x9"}
    alert_rule_test:
      - {eval_time: 19m, alertname: WuKongIMShardsUneven}
      - {eval_time: 39m, alertname: WuKongIMShardsUneven}
      - {eval_time: 50m, alertname: WuKongIMShardsUneven}
      - eval_time: 59m
        alertname: WuKongIMShardsUneven
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim}
            exp_annotations:
              summary: One node has 5 shards more than another
              description: "Shards do not move, or a node has other settings than the serving node. `wkctl nodes` shows the shards and the problems of each node."
      - {eval_time: 61m, alertname: WuKongIMShardsUneven}

  - name: the second of two nodes has no shards, and later the job has two separate nodes
    interval: 1m
    input_series:
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0", kind="node"}', values: "1x40"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0", kind="node"}', values: "0x19 1x20"}
      - {series: 'wk_cluster_home_shards{job="wukongim", instance="a:5300", id="1001", daemon="cluster", slot="0"}', values: "16x40"}
      - {series: 'wk_cluster_home_shards{job="wukongim", instance="b:5300", id="1002", daemon="cluster", slot="0"}', values: "0x19 48x20"}
    alert_rule_test:
      - {eval_time: 19m, alertname: WuKongIMShardsUneven}
      - {eval_time: 39m, alertname: WuKongIMShardsUneven}

  - name: a plugin reports a problem, and recovers
    interval: 1m
    input_series:
      - {series: 'wk_plugin_host_failing_plugins{job="wukongim", instance="im:5300"}', values: "1x6 0"}
    alert_rule_test:
      - {eval_time: 4m, alertname: WuKongIMPluginFailing}
      - eval_time: 6m
        alertname: WuKongIMPluginFailing
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, instance: "im:5300"}
            exp_annotations:
              summary: A plugin of im:5300 reports a problem
              description: "`wkctl plugins` shows it."
      - {eval_time: 7m, alertname: WuKongIMPluginFailing}

  - name: all pods are gone for 4 minutes
    interval: 1m
    input_series:
      - {series: 'up{job="wukongim", namespace="im", service="a", instance="a1:5300"}', values: "1 1 stale _ _ _ 1"}
    alert_rule_test:
      - {eval_time: 3m, alertname: WuKongIMNoNodes}
      - eval_time: 4m
        alertname: WuKongIMNoNodes
        exp_alerts:
          - exp_labels: {severity: critical, job: wukongim}
            exp_annotations:
              summary: Prometheus finds no node of wukongim
              description: All pods are gone or pending, or the job has no targets.
      - {eval_time: 6m, alertname: WuKongIMNoNodes}

  - name: of two releases, one has uneven shards, and the other an old backup
    interval: 1m
    input_series:
      - {series: 'wk_cluster_group_leaders{job="wukongim", namespace="im", service="a", instance="a1:5300", kind="node"}', values: "1x80"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", namespace="im", service="a", instance="a2:5300", kind="node"}', values: "0x80"}
      - {series: 'wk_cluster_group_leaders{job="wukongim", namespace="im", service="b", instance="b1:5300", kind="node"}', values: "1x80"}
      - {series: 'wk_cluster_home_shards{job="wukongim", namespace="im", service="a", instance="a1:5300"}', values: "8x80"}
      - {series: 'wk_cluster_home_shards{job="wukongim", namespace="im", service="a", instance="a2:5300"}', values: "4x80"}
      - {series: 'wk_cluster_home_shards{job="wukongim", namespace="im", service="b", instance="b1:5300"}', values: "12x80"}
      - {series: 'wk_cluster_backup_seconds{job="wukongim", namespace="im", service="a", instance="a1:5300"}', values: "-200000x80"}
      - {series: 'wk_cluster_backup_seconds{job="wukongim", namespace="im", service="a", instance="a2:5300"}', values: "0x80"}
      - {series: 'wk_cluster_backup_seconds{job="wukongim", namespace="im", service="b", instance="b1:5300"}', values: "-200000x80"}
    alert_rule_test:
      - eval_time: 70m
        alertname: WuKongIMShardsUneven
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, namespace: im, service: a}
            exp_annotations:
              summary: One node has 4 shards more than another
              description: "Shards do not move, or a node has other settings than the serving node. `wkctl nodes` shows the shards and the problems of each node."
      - eval_time: 70m
        alertname: WuKongIMBackupOld
        exp_alerts:
          - exp_labels: {severity: warning, job: wukongim, namespace: im, service: b, instance: "b1:5300"}
            exp_annotations:
              summary: b1:5300 has no backup of the last two days
              description: "A new one is made with `wkctl backup`."
