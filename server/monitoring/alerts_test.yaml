# promtool test rules server/monitoring/alerts_test.yaml
rule_files: [alerts.yaml]
evaluation_interval: 1m
tests:
  - interval: 1m
    input_series:
      - {series: 'up{job="fedfleet"}', values: '1x5 0x10'}
    alert_rule_test:
      - {eval_time: 6m, alertname: FedfleetDown}
      - eval_time: 9m
        alertname: FedfleetDown
        exp_alerts:
          - exp_labels: {severity: critical, job: fedfleet}
            exp_annotations:
              summary: The control plane is unreachable
              action: Check the log of fl server up; active rounds continue without the control plane

  - interval: 1m
    input_series:
      - {series: 'fedfleet_sites{condition="away"}', values: '1x20 3x30'}
      - {series: 'fedfleet_sites{condition="ready"}', values: '9x20 7x30'}
      - {series: 'fedfleet_sites{condition="revoked"}', values: '90x50'}
    alert_rule_test:
      - {eval_time: 20m, alertname: FedfleetSitesAway}
      - eval_time: 37m
        alertname: FedfleetSitesAway
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: "More than 20 % of the sites are offline: 3"
              action: Check the gateway's address and certificate; at a site, fl site status

  - interval: 5m
    input_series:
      - {series: 'fedfleet_site_problem{site="north",condition="waiting"}', values: '1x30'}
      - {series: 'fedfleet_certificates_ending_sites', values: '0x5 2x30'}
    alert_rule_test:
      - {eval_time: 30m, alertname: FedfleetSiteProblem}
      - eval_time: 65m
        alertname: FedfleetSiteProblem
        exp_alerts:
          - exp_labels: {severity: warning, site: north, condition: waiting}
            exp_annotations: {summary: "Site north: waiting for an hour", action: fl server site show north}
      - {eval_time: 60m, alertname: FedfleetCertificatesEnding}
      - eval_time: 95m
        alertname: FedfleetCertificatesEnding
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Sites whose certificate expires within two days: 2"
              action: fl server site list; online sites renew automatically; after expiry, use fl server site rejoin

  - interval: 5m
    input_series:
      - {series: 'fedfleet_run_idle_seconds{run="r",project="p"}', values: '0+300x330'}
      - {series: 'fedfleet_budgets_ending_sites', values: '0x72 2x300'}
    alert_rule_test:
      - {eval_time: 25h, alertname: FedfleetRunStuck}
      - eval_time: 27h
        alertname: FedfleetRunStuck
        exp_alerts:
          - exp_labels: {severity: warning, run: r, project: p}
            exp_annotations: {summary: Run r has made no progress for 1d 3h 0m 0s, action: fl run show r}
      - {eval_time: 5h, alertname: FedfleetBudgetsEnding}
      - eval_time: 7h
        alertname: FedfleetBudgetsEnding
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: "Sites with less daily budget left than their last round used: 2"
              action: fl server site list; the site's dashboard page shows the remaining budget

  - interval: 1m
    input_series:
      - {series: 'fedfleet_site_problem{site="oslo",condition="away"}', values: '1x30'}
      - {series: 'fedfleet_site_problem{site="north",condition="failing"}', values: '1x30'}
    alert_rule_test:
      - {eval_time: 14m, alertname: FedfleetSiteAway}
      - eval_time: 16m
        alertname: FedfleetSiteAway
        exp_alerts:
          - exp_labels: {severity: warning, site: oslo, condition: away}
            exp_annotations: {summary: "Site oslo: offline for 15 minutes", action: "at the site: fl site status"}
      - {eval_time: 4m, alertname: FedfleetSiteFails}
      - eval_time: 6m
        alertname: FedfleetSiteFails
        exp_alerts:
          - exp_labels: {severity: warning, site: north, condition: failing}
            exp_annotations:
              summary: "Site north: failed, with no success since"
              action: "at the site: fl site status"

  - interval: 1m
    input_series:
      - {series: 'fedfleet_centre_certificate_left_seconds{of="gateway"}', values: '43200x20'}
      - {series: 'fedfleet_run_failures_total', values: '2x5 3x30'}
      - {series: 'fedfleet_run_lives{run="r",project="p"}', values: '1x10 6x60'}
      - {series: 'fedfleet_run_attempts{run="r",project="p"}', values: '1x10 3x60'}
      - {series: 'fedfleet_run_waits_seconds{run="r",project="p"}', values: '0+60x90'}
    alert_rule_test:
      - eval_time: 11m
        alertname: FedfleetCentreCertificateEnding
        exp_alerts:
          - exp_labels: {severity: critical, of: gateway}
            exp_annotations:
              summary: The gateway's certificate expires in 12h 0m 0s
              action: Restart fl server up to issue a new certificate
      - {eval_time: 5m, alertname: FedfleetRunFailed}
      - eval_time: 15m
        alertname: FedfleetRunFailed
        exp_alerts:
          - exp_labels: {severity: warning, state: failed}
            exp_annotations: {summary: A run failed, action: fl run list --state failed}
      - {eval_time: 9m, alertname: FedfleetTooFewSites}
      - eval_time: 15m
        alertname: FedfleetTooFewSites
        exp_alerts:
          - exp_labels: {severity: warning, run: r, project: p}
            exp_annotations:
              summary: "Run r is retrying a round, attempt 3: too few sites reply"
              action: fl run show r; consider a lower round.quorum
      - {eval_time: 60m, alertname: FedfleetRunWaits}
      - eval_time: 66m
        alertname: FedfleetRunWaits
        exp_alerts:
          - exp_labels: {severity: warning, run: r, project: p}
            exp_annotations: {summary: Run r has been waiting for sites for 1h 6m 0s, action: fl run show r}
    promql_expr_test:
      - expr: delta(fedfleet_run_lives[1h]) > bool 3
        eval_time: 60m
        exp_samples: [{labels: '{run="r",project="p"}', value: 1}]

  - interval: 5m
    input_series:
      - {series: 'fedfleet_queue_oldest_seconds', values: '0+300x40'}
      - {series: 'fedfleet_runs{state="running"}', values: '1x25 0x20'}
      - {series: 'fedfleet_replies_total{phase="train",outcome="landed"}', values: '0+9x40'}
      - {series: 'fedfleet_replies_total{phase="train",outcome="failed"}', values: '0x11 0+4x40'}
    alert_rule_test:
      - {eval_time: 110m, alertname: FedfleetQueueStuck}
      - eval_time: 160m
        alertname: FedfleetQueueStuck
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations:
              summary: A run has been queued for 2h 40m 0s while none is running
              action: Check the log of fl server up for executor and scheduler errors
      - {eval_time: 50m, alertname: FedfleetRepliesFail}
      - eval_time: 160m
        alertname: FedfleetRepliesFail
        exp_alerts:
          - exp_labels: {severity: warning}
            exp_annotations:
              summary: More than 20 % of the replies in the last hour failed
              action: See the run's dashboard page for each site's error, and fedfleet_reply_errors_total for the codes

  - interval: 5m
    input_series:
      - {series: 'fedfleet_release_state{project="icu",alias="sepsis",state="waiting"}', values: '0 1x3 0x300'}
      - {series: 'fedfleet_release_state{project="icu",alias="sepsis",state="halted"}', values: '0x4 1x300'}
      - {series: 'fedfleet_release_state_seconds{project="icu",alias="sepsis"}', values: '0 0+300x3 0+300x300'}
    alert_rule_test:
      - {eval_time: 6m, alertname: FedfleetRolloutWaits}
      - {eval_time: 30m, alertname: FedfleetRolloutWaits}
      - eval_time: 15m
        alertname: FedfleetRolloutWaits
        exp_alerts:
          - exp_labels: {severity: warning, project: icu, alias: sepsis, state: waiting}
            exp_annotations:
              summary: The rollout of sepsis is waiting for an operator
              action: fl model continue sepsis --project icu
      - {eval_time: 15m, alertname: FedfleetRolloutHalted}
      - {eval_time: 25h, alertname: FedfleetRolloutHalted}
      - eval_time: 26m
        alertname: FedfleetRolloutHalted
        exp_alerts:
          - exp_labels: {severity: critical, project: icu, alias: sepsis, state: halted}
            exp_annotations:
              summary: The rollout of sepsis is halted
              action: fl model status sepsis --project icu

  - interval: 1m
    input_series:
      - {series: 'fedfleet_serving_problem_sites{project="icu",alias="sepsis",problem="failed"}', values: '0x5 2x40'}
      - {series: 'fedfleet_serving_problem_sites{project="icu",alias="sepsis",problem="withdrawn"}', values: '9x2 0x10 3x30'}
      - {series: 'fedfleet_serving_problem_sites{project="icu",alias="sepsis",problem="drift"}', values: '0x10 4x10 0x20'}
      - {series: 'fedfleet_serving_problem_sites{project="icu",alias="sepsis",problem="warning"}', values: '0x10 5x30'}
    alert_rule_test:
      - {eval_time: 5m, alertname: FedfleetReleaseFailed}
      - eval_time: 8m
        alertname: FedfleetReleaseFailed
        exp_alerts:
          - exp_labels: {severity: warning, project: icu, alias: sepsis, problem: failed}
            exp_annotations:
              summary: "Sites that failed a release of sepsis, or need a new one: 2"
              action: fl model status sepsis --project icu
      - {eval_time: 2m, alertname: FedfleetWithdrawnModelServed}
      - {eval_time: 20m, alertname: FedfleetWithdrawnModelServed}
      - eval_time: 30m
        alertname: FedfleetWithdrawnModelServed
        exp_alerts:
          - exp_labels: {severity: warning, project: icu, alias: sepsis, problem: withdrawn}
            exp_annotations:
              summary: "Sites that still serve a withdrawn version of sepsis: 3"
              action: fl model status sepsis --project icu
      - {eval_time: 12m, alertname: FedfleetModelDrift}
      - {eval_time: 25m, alertname: FedfleetModelDrift}
      - eval_time: 18m
        alertname: FedfleetModelDrift
        exp_alerts:
          - exp_labels: {severity: warning, project: icu, alias: sepsis, problem: drift}
            exp_annotations:
              summary: "Sites at which the inputs or scores of sepsis have drifted: 4"
              action: fl model status sepsis --project icu
      - {eval_time: 12m, alertname: FedfleetModelWarning}
      - eval_time: 18m
        alertname: FedfleetModelWarning
        exp_alerts:
          - exp_labels: {severity: warning, project: icu, alias: sepsis, problem: warning}
            exp_annotations:
              summary: "Sites that serve sepsis but report a problem: 5"
              action: fl model status sepsis --project icu

  - interval: 5m
    input_series:
      - {series: 'fedfleet_run_condition{run="r",project="p",condition="completed_without_sites",level="warn"}', values: '1x9'}
      - {series: 'fedfleet_run_condition{run="s",project="p",condition="waiting_for_hours",level="idle"}', values: '1x9'}
      - {series: 'fedfleet_disk_low{volume="state"}', values: '0 1x3 2x3'}
    alert_rule_test:
      - {eval_time: 10m, alertname: FedfleetRunIncomplete}
      - eval_time: 20m
        alertname: FedfleetRunIncomplete
        exp_alerts:
          - exp_labels: {severity: warning, run: r, project: p, condition: completed_without_sites, level: warn}
            exp_annotations: {summary: Run r is completed_without_sites, action: fl run show r}
      - {eval_time: 4m, alertname: FedfleetDiskLow}
      - {eval_time: 15m, alertname: FedfleetDiskCritical}
      - eval_time: 15m
        alertname: FedfleetDiskLow
        exp_alerts:
          - exp_labels: {severity: warning, volume: state}
            exp_annotations:
              summary: The centre's volume state is low on space
              action: Enlarge the volume, or delete finished runs with fl run delete
      - eval_time: 30m
        alertname: FedfleetDiskCritical
        exp_alerts:
          - exp_labels: {severity: critical, volume: state}
            exp_annotations:
              summary: The centre's volume state is almost full
              action: Enlarge the volume, or delete finished runs with fl run delete

  - interval: 1m
    input_series:
      - {series: 'fedfleet_process_hung{process="superlink"}', values: '0x5 1x10'}
      - {series: 'fedfleet_site_process_hung{site="oslo",process="runner"}', values: '_x6 1x10'}
    alert_rule_test:
      - {eval_time: 5m, alertname: FedfleetProcessHung}
      - {eval_time: 5m, alertname: FedfleetSiteProcessHung}
      - eval_time: 7m
        alertname: FedfleetProcessHung
        exp_alerts:
          - exp_labels: {severity: warning, process: superlink}
            exp_annotations:
              summary: "The centre's superlink has hung within the last hour"
              action: fl server status, and check the log of fl server up
      - eval_time: 7m
        alertname: FedfleetSiteProcessHung
        exp_alerts:
          - exp_labels: {severity: warning, site: oslo, process: runner}
            exp_annotations:
              summary: "Site oslo: its runner has hung within the last hour"
              action: "at the site: fl site status"

  - interval: 1m
    input_series:
      - {series: 'fedfleet_gateway_up', values: '1x5 0x10'}
    alert_rule_test:
      - {eval_time: 7m, alertname: FedfleetGatewayDown}
      - eval_time: 9m
        alertname: FedfleetGatewayDown
        exp_alerts:
          - exp_labels: {severity: critical}
            exp_annotations: {summary: "The gateway is down, so no site can connect", action: Check the log of fl server up}

  - interval: 1m
    input_series:
      - {series: 'fedfleet_pipeline_last_result{project="p",pipeline="a",kind="training",result="failed"}', values: '1x30'}
      - {series: 'fedfleet_pipeline_last_result{project="p",pipeline="b",kind="training",result="failed"}', values: '1x30'}
      - {series: 'fedfleet_pipeline_last_result{project="p",pipeline="c",kind="training",result="rejected"}', values: '1x30'}
      - {series: 'fedfleet_pipeline_last_result{project="p",pipeline="d",kind="monitoring",result="rejected"}', values: '1x30'}
      - {series: 'fedfleet_pipeline_suspended{project="p",pipeline="b",by="centre"}', values: '1x30'}
      - {series: 'fedfleet_pipeline_suspended{project="p",pipeline="e",by="user"}', values: '1x30'}
      - {series: 'fedfleet_pipeline_next_timestamp_seconds{project="p",pipeline="a"}', values: '60x30'}
      - {series: 'fedfleet_pipeline_next_timestamp_seconds{project="p",pipeline="c"}', values: '60x30'}
      - {series: 'fedfleet_pipeline_unfinished_seconds{project="p",pipeline="c",state="running"}', values: '90000x30'}
      - {series: 'fedfleet_pipeline_unfinished_seconds{project="p",pipeline="f",state="waiting_for_release"}', values: '86000+60x30'}
    alert_rule_test:
      - {eval_time: 12m, alertname: FedfleetPipelineOverdue}
      - {eval_time: 5m, alertname: FedfleetPipelineWaitsForRelease}
      - eval_time: 1m
        alertname: FedfleetPipelineFailed
        exp_alerts:
          - exp_labels: {severity: warning, project: p, pipeline: a, kind: training, result: failed}
            exp_annotations:
              summary: The latest execution of pipeline a failed
              action: fl pipeline show a --project p
      - eval_time: 1m
        alertname: FedfleetPipelineSuspended
        exp_alerts:
          - exp_labels: {severity: warning, project: p, pipeline: b, by: centre}
            exp_annotations:
              summary: The centre suspended pipeline b
              action: fl pipeline show b --project p
      - eval_time: 20m
        alertname: FedfleetPipelineOverdue
        exp_alerts:
          - exp_labels: {severity: critical, project: p, pipeline: a}
            exp_annotations:
              summary: Pipeline a has not started at its scheduled time
              action: Check the log of fl server up for scheduler errors
      - eval_time: 10m
        alertname: FedfleetPipelineWaitsForRelease
        exp_alerts:
          - exp_labels: {severity: warning, project: p, pipeline: f, state: waiting_for_release}
            exp_annotations:
              summary: Pipeline f promoted a model over a day ago that is not released
              action: fl pipeline release f --project p --key FILE
      - eval_time: 1m
        alertname: FedfleetMonitoredModelRejected
        exp_alerts:
          - exp_labels: {severity: critical, project: p, pipeline: d, kind: monitoring, result: rejected}
            exp_annotations:
              summary: The model that pipeline d monitors no longer passes its gate
              action: fl pipeline show d --project p

  - interval: 1m
    input_series:
      - {series: 'fedfleet_expiring_left_seconds{subject="token 3f9c2a71b0de"}', values: '1209600-60x20'}
      - {series: 'fedfleet_expiring_left_seconds{subject="backup"}', values: '0-60x20'}
      - {series: 'fedfleet_expiring_left_seconds{subject="complete backup"}', values: '0-60x20'}
    alert_rule_test:
      - eval_time: 11m
        alertname: FedfleetBackupFailed
        exp_alerts:
          - exp_labels: {severity: warning, subject: complete backup}
            exp_annotations:
              summary: A scheduled backup failed, or an old one cannot be replaced
              action: Run fl server status for the cause, and make room on the backups' volume
      - eval_time: 11m
        alertname: FedfleetExpiring
        exp_alerts:
          - exp_labels: {severity: warning, subject: token 3f9c2a71b0de}
            exp_annotations:
              summary: "Renewal is due: token 3f9c2a71b0de"
              action: As an admin, run fl server status for the date and the command
      - eval_time: 11m
        alertname: FedfleetBackupOverdue
        exp_alerts:
          - exp_labels: {severity: warning, subject: backup}
            exp_annotations:
              summary: The scheduled backups have stopped
              action: Check the backup job's log and the space on its volume
