# Prometheus alert rules for the control plane's /metrics. Each has a summary and a suggested action.
groups:
  - name: fedfleet
    rules:
      - alert: FedfleetDown
        expr: up{job="fedfleet"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The control plane is unreachable
          action: Check the log of fl server up; active rounds continue without the control plane

      - alert: FedfleetGatewayDown
        expr: fedfleet_gateway_up == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The gateway is down, so no site can connect
          action: Check the log of fl server up

      - alert: FedfleetProcessHung
        expr: fedfleet_process_hung == 1
        labels: {severity: warning}
        annotations:
          summary: "The centre's {{ $labels.process }} has hung within the last hour"
          action: fl server status, and check the log of fl server up

      - alert: FedfleetSiteProcessHung
        expr: fedfleet_site_process_hung == 1
        labels: {severity: warning}
        annotations:
          summary: "Site {{ $labels.site }}: its {{ $labels.process }} has hung within the last hour"
          action: "at the site: fl site status"

      - alert: FedfleetSitesAway
        expr: >
          sum(fedfleet_sites{condition="away"})
          > 0.2 * sum(fedfleet_sites{condition=~"training|ready|waiting|limited|refusing|failing|away"})
        for: 15m
        labels: {severity: critical}
        annotations:
          summary: "More than 20 % of the sites are offline: {{ $value }}"
          action: Check the gateway's address and certificate; at a site, fl site status

      - alert: FedfleetSiteAway
        expr: fedfleet_site_problem{condition="away"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Site {{ $labels.site }}: offline for 15 minutes"
          action: "at the site: fl site status"

      - alert: FedfleetSiteFails
        expr: fedfleet_site_problem{condition="failing"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Site {{ $labels.site }}: failed, with no success since"
          action: "at the site: fl site status"

      - alert: FedfleetSiteProblem
        expr: fedfleet_site_problem{condition!~"away|failing"} == 1
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Site {{ $labels.site }}: {{ $labels.condition }} for an hour"
          action: "fl server site show {{ $labels.site }}"

      - alert: FedfleetCertificatesEnding
        expr: fedfleet_certificates_ending_sites > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "Sites whose certificate expires within two days: {{ $value }}"
          action: fl server site list; online sites renew automatically; after expiry, use fl server site rejoin

      - alert: FedfleetBudgetsEnding
        expr: fedfleet_budgets_ending_sites > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Sites with less daily budget left than their last round used: {{ $value }}"
          action: fl server site list; the site's dashboard page shows the remaining budget

      - alert: FedfleetCentreCertificateEnding
        expr: fedfleet_centre_certificate_left_seconds < 86400
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.of }}'s certificate expires in {{ $value | humanizeDuration }}"
          action: Restart fl server up to issue a new certificate

      - alert: FedfleetExpiring
        expr: fedfleet_expiring_left_seconds{subject!~"backup|complete backup"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Renewal is due: {{ $labels.subject }}"
          action: As an admin, run fl server status for the date and the command

      - alert: FedfleetBackupOverdue
        expr: fedfleet_expiring_left_seconds{subject="backup"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: The scheduled backups have stopped
          action: Check the backup job's log and the space on its volume

      - alert: FedfleetBackupFailed
        expr: fedfleet_expiring_left_seconds{subject="complete backup"}
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: A scheduled backup failed, or an old one cannot be replaced
          action: Run fl server status for the cause, and make room on the backups' volume

      - alert: FedfleetRunFailed
        expr: increase(fedfleet_run_failures_total[15m]) > 0
        labels: {severity: warning, state: failed}
        annotations:
          summary: A run failed
          action: fl run list --state failed

      - alert: FedfleetRunIncomplete
        expr: fedfleet_run_condition{condition=~"running_without_sites|completed_with.*"} == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Run {{ $labels.run }} is {{ $labels.condition }}"
          action: "fl run show {{ $labels.run }}"

      - alert: FedfleetDiskLow
        expr: fedfleet_disk_low == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The centre's volume {{ $labels.volume }} is low on space"
          action: Enlarge the volume, or delete finished runs with fl run delete

      - alert: FedfleetDiskCritical
        expr: fedfleet_disk_low == 2
        labels: {severity: critical}
        annotations:
          summary: "The centre's volume {{ $labels.volume }} is almost full"
          action: Enlarge the volume, or delete finished runs with fl run delete

      - alert: FedfleetRunKeepsDying
        expr: delta(fedfleet_run_lives[1h]) > 3
        labels: {severity: critical}
        annotations:
          summary: "Run {{ $labels.run }} restarted {{ $value }} times within an hour"
          action: "fl run log {{ $labels.run }}"

      - alert: FedfleetRunWaits
        expr: fedfleet_run_waits_seconds > 3600
        labels: {severity: warning}
        annotations:
          summary: "Run {{ $labels.run }} has been waiting for sites for {{ $value | humanizeDuration }}"
          action: "fl run show {{ $labels.run }}"

      - alert: FedfleetRunStuck
        expr: fedfleet_run_idle_seconds > 90000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Run {{ $labels.run }} has made no progress for {{ $value | humanizeDuration }}"
          action: "fl run show {{ $labels.run }}"

      - alert: FedfleetTooFewSites
        expr: fedfleet_run_attempts > 2
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Run {{ $labels.run }} is retrying a round, attempt {{ $value }}: too few sites reply"
          action: "fl run show {{ $labels.run }}; consider a lower round.quorum"

      - alert: FedfleetQueueStuck
        expr: fedfleet_queue_oldest_seconds > 3600 and on() sum(fedfleet_runs{state=~"starting|running"}) == 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "A run has been queued for {{ $value | humanizeDuration }} while none is running"
          action: Check the log of fl server up for executor and scheduler errors

      - alert: FedfleetRepliesFail
        expr: >
          sum(increase(fedfleet_replies_total{outcome="failed"}[1h]))
          > 0.2 * sum(increase(fedfleet_replies_total{outcome=~"landed|failed|missing"}[1h]))
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: More than 20 % of the replies in the last hour failed
          action: See the run's dashboard page for each site's error, and fedfleet_reply_errors_total for the codes

      - alert: FedfleetRolloutHalted
        expr: fedfleet_release_state{state="halted"} == 1 and ignoring(state) fedfleet_release_state_seconds < 86400
        labels: {severity: critical}
        annotations:
          summary: "The rollout of {{ $labels.alias }} is halted"
          action: "fl model status {{ $labels.alias }} --project {{ $labels.project }}"

      - alert: FedfleetRolloutWaits
        expr: fedfleet_release_state{state="waiting"} == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The rollout of {{ $labels.alias }} is waiting for an operator"
          action: "fl model continue {{ $labels.alias }} --project {{ $labels.project }}"

      - alert: FedfleetReleaseFailed
        expr: fedfleet_serving_problem_sites{problem=~"failed|stranded"} > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Sites that failed a release of {{ $labels.alias }}, or need a new one: {{ $value }}"
          action: "fl model status {{ $labels.alias }} --project {{ $labels.project }}"

      - alert: FedfleetWithdrawnModelServed
        expr: fedfleet_serving_problem_sites{problem="withdrawn"} > 0
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "Sites that still serve a withdrawn version of {{ $labels.alias }}: {{ $value }}"
          action: "fl model status {{ $labels.alias }} --project {{ $labels.project }}"

      - alert: FedfleetModelWarning
        expr: fedfleet_serving_problem_sites{problem="warning"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Sites that serve {{ $labels.alias }} but report a problem: {{ $value }}"
          action: "fl model status {{ $labels.alias }} --project {{ $labels.project }}"

      - alert: FedfleetModelDrift
        expr: fedfleet_serving_problem_sites{problem="drift"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Sites at which the inputs or scores of {{ $labels.alias }} have drifted: {{ $value }}"
          action: "fl model status {{ $labels.alias }} --project {{ $labels.project }}"

      - alert: FedfleetPipelineFailed
        expr: >
          fedfleet_pipeline_last_result{result="failed"} == 1
          unless on(project, pipeline) fedfleet_pipeline_suspended
        labels: {severity: warning}
        annotations:
          summary: "The latest execution of pipeline {{ $labels.pipeline }} failed"
          action: "fl pipeline show {{ $labels.pipeline }} --project {{ $labels.project }}"

      - alert: FedfleetPipelineSuspended
        expr: fedfleet_pipeline_suspended{by="centre"} == 1
        labels: {severity: warning}
        annotations:
          summary: "The centre suspended pipeline {{ $labels.pipeline }}"
          action: "fl pipeline show {{ $labels.pipeline }} --project {{ $labels.project }}"

      - alert: FedfleetPipelineOverdue
        expr: >
          time() - fedfleet_pipeline_next_timestamp_seconds > 600
          unless on(project, pipeline) fedfleet_pipeline_unfinished_seconds{state="running"}
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Pipeline {{ $labels.pipeline }} has not started at its scheduled time"
          action: Check the log of fl server up for scheduler errors

      - alert: FedfleetPipelineWaitsForRelease
        expr: fedfleet_pipeline_unfinished_seconds{state="waiting_for_release"} > 86400
        labels: {severity: warning}
        annotations:
          summary: "Pipeline {{ $labels.pipeline }} promoted a model over a day ago that is not released"
          action: "fl pipeline release {{ $labels.pipeline }} --project {{ $labels.project }} --key FILE"

      - alert: FedfleetMonitoredModelRejected
        expr: fedfleet_pipeline_last_result{kind="monitoring",result="rejected"} == 1
        labels: {severity: critical}
        annotations:
          summary: "The model that pipeline {{ $labels.pipeline }} monitors no longer passes its gate"
          action: "fl pipeline show {{ $labels.pipeline }} --project {{ $labels.project }}"
