# Unit tests of the alerts: promtool test rules alerts_test.yml
rule_files: [alerts.yml]
evaluation_interval: 1m
tests:
  # Server a works, b is down, c is sealed, d was never unsealed, e stopped itself.
  - interval: 1m
    input_series:
      - { series: 'up{job="keystead", instance="a"}', values: 1x10 }
      - { series: 'up{job="keystead", instance="b"}', values: 1 0x9 }
      - { series: 'up{job="keystead", instance="c"}', values: 1x10 }
      - { series: 'up{job="keystead", instance="d"}', values: 1x10 }
      - { series: 'up{job="keystead", instance="e"}', values: 1x10 }
      - { series: 'vault_core_unsealed{instance="a"}', values: 1x10 }
      - { series: 'vault_core_unsealed{instance="b"}', values: 1 stale }
      - { series: 'vault_core_unsealed{instance="c"}', values: 1 0x9 }
      - { series: 'vault_core_unsealed{instance="e"}', values: 1 0x9 }
      - { series: 'keystead_node_fenced{instance="e"}', values: _ 1x9 }
      - { series: 'keystead_node_healthy{instance="a"}', values: 1 1 0x8 }
      - { series: 'keystead_node_healthy{instance="c"}', values: 0x10 }
      - { series: 'keystead_cluster_network_slow{instance="a"}', values: 1x10 }
      - { series: 'keystead_cluster_network_slow{instance="c"}', values: 0x10 }
      # b was the leader before a.
      - { series: 'vault_core_active{instance="a"}', values: 0 1x9 }
      - { series: 'vault_core_active{instance="c"}', values: 0x10 }
      - { series: 'keystead_autopilot_failure_tolerance{instance="a"}', values: 0x10 }
      - { series: 'keystead_autopilot_failure_tolerance{instance="c"}', values: 0x10 }
      - { series: 'keystead_node_disk_low{instance="a"}', values: 0x10 }
      - { series: 'keystead_node_disk_low{instance="c"}', values: 1x10 }
      - { series: 'keystead_node_disk_slow{instance="a"}', values: 0x10 }
      - { series: 'keystead_node_disk_slow{instance="c"}', values: 1x10 }
      - { series: 'keystead_clock_offset_seconds{instance="a"}', values: 0.1x10 }
      - { series: 'keystead_clock_offset_seconds{instance="c"}', values: -60x10 }
      - { series: 'keystead_seal_healthy{instance="a", seal="hsm"}', values: 1 0 1x8 }
      - { series: 'keystead_seal_healthy{instance="c", seal="hsm"}', values: 1 0x9 }
      - { series: 'keystead_audit_healthy{instance="a", device="file/"}', values: 1 0x9 }
      - { series: 'keystead_audit_healthy{instance="c", device="file/"}', values: 1x10 }
      - { series: 'vault_audit_log_request_failure{instance="a"}', values: 0 0 7x8 }
      - { series: 'vault_audit_log_request_failure{instance="c"}', values: 7x10 }
    alert_rule_test:
      - { eval_time: 1m, alertname: ServerDown }
      - eval_time: 3m
        alertname: ServerDown
        exp_alerts:
          - exp_labels: { job: keystead, instance: b }
            exp_annotations: { summary: b does not answer. Start it. }
      - eval_time: 3m
        alertname: ServerSealed
        exp_alerts:
          - exp_labels: { job: keystead, instance: c }
            exp_annotations: { summary: "c is sealed. Run: setup-ha.sh vault-unseal" }
          - exp_labels: { job: keystead, instance: d }
            exp_annotations: { summary: "d is sealed. Run: setup-ha.sh vault-unseal" }
      - eval_time: 1m
        alertname: ServerStoppedItself
        exp_alerts:
          - exp_labels: { instance: e }
            exp_annotations: { summary: "e found a fault and stopped serving. For the remedy, run there: setup-ha.sh status" }
      - { eval_time: 2m, alertname: ServerCannotServe }
      - eval_time: 4m
        alertname: ServerCannotServe
        exp_alerts:
          - exp_labels: { instance: a }
            exp_annotations: { summary: "a is unsealed, but cannot serve requests. For the cause, run there: setup-ha.sh status" }
      - { eval_time: 4m, alertname: NetworkSlow }
      - eval_time: 6m
        alertname: NetworkSlow
        exp_alerts:
          - exp_labels: { instance: a }
            exp_annotations: { summary: "The round trip from a to another server is near its limit. For the remedy, run there: setup-ha.sh status" }
      - { eval_time: 3m, alertname: NoLeader }
      - { eval_time: 5m, alertname: NoFailureTolerance }
      - eval_time: 7m
        alertname: NoFailureTolerance
        exp_alerts:
          - exp_labels: { instance: a }
            exp_annotations: { summary: "The next failure of a server stops the cluster. Run: setup-ha.sh raft-status" }
      - eval_time: 5m
        alertname: SealFailed
        exp_alerts:
          - exp_labels: { instance: c, seal: hsm }
            exp_annotations: { summary: c cannot unseal itself after a restart. Repair its connection to the seal hsm. }
      - eval_time: 1m
        alertname: DiskAlmostFull
        exp_alerts:
          - exp_labels: { instance: c }
            exp_annotations: { summary: "Free space on c, or enlarge its disk." }
      - eval_time: 1m
        alertname: DiskHangs
        exp_alerts:
          - exp_labels: { instance: c }
            exp_annotations: { summary: "c cannot lead, because its disk hangs. Replace the disk, or find what slows it down." }
      - eval_time: 1m
        alertname: ClockWrong
        exp_alerts:
          - exp_labels: { instance: c }
            exp_annotations: { summary: The clock of c differs from the others by 1m 0s. Check NTP there. }
      - { eval_time: 0m, alertname: AuditDeviceFailed }
      - eval_time: 1m
        alertname: AuditDeviceFailed
        exp_alerts:
          - exp_labels: { instance: a, device: file/ }
            exp_annotations: { summary: "a cannot write to the audit device file/. Free space there, or repair it." }
      - { eval_time: 1m, alertname: RequestsNotAudited }
      - eval_time: 3m
        alertname: RequestsNotAudited
        exp_alerts:
          - exp_labels: { instance: a }
            exp_annotations: { summary: "Requests to a fail, because every audit device is broken or stuck. Repair one." }

  # Two of three servers are lost.
  - interval: 1m
    input_series:
      - { series: 'vault_core_active{instance="a"}', values: 1 0x9 }
      - { series: 'vault_core_active{instance="b"}', values: 0 stale }
    alert_rule_test:
      - { eval_time: 1m, alertname: NoLeader }
      - eval_time: 3m
        alertname: NoLeader
        exp_alerts:
          - exp_annotations:
              summary: No server leads, so all requests fail. Start and unseal two servers, and check port 8201 between them.

  # The clock starts at 0, so earlier times are negative. Server b saved a snapshot 47 hours before, and a leads now.
  - interval: 1m
    input_series:
      - { series: 'vault_core_active{instance="a"}', values: 1x150 }
      - { series: 'keystead_snapshot_auto_last_success_time_seconds{instance="a", name="daily"}', values: -250000x150 }
      - { series: 'keystead_snapshot_auto_last_success_time_seconds{instance="b", name="daily"}', values: -169200x150 }
      - { series: 'keystead_listener_certificate_not_after_seconds{instance="a"}', values: 1818000x150 } # 21 days and an hour
      - { series: 'keystead_disk_free_bytes{instance="a"}', values: 1000-1x150 }
      - { series: 'keystead_disk_free_bytes{instance="b"}', values: 10000-1x150 }
    alert_rule_test:
      - { eval_time: 70m, alertname: BackupTooOld }
      - eval_time: 80m
        alertname: BackupTooOld
        exp_alerts:
          - exp_labels: { name: daily }
            exp_annotations: { summary: "The last scheduled snapshot daily is older than two days. For the reason, run: setup-ha.sh status" }
      - { eval_time: 80m, alertname: NoBackupSchedule }
      - { eval_time: 59m, alertname: CertificateExpires }
      - eval_time: 61m
        alertname: CertificateExpires
        exp_alerts:
          - exp_labels: { instance: a }
            exp_annotations: { summary: "a needs a new certificate. Run: setup-ha.sh rotate-certs" }
      - { eval_time: 59m, alertname: DiskFullTomorrow }
      - eval_time: 70m
        alertname: DiskFullTomorrow
        exp_alerts:
          - exp_labels: { instance: a }
            exp_annotations: { summary: "The disk of a will be full within a day. Free space, or enlarge it." }

  # A CA ages, and its HSM fails. Standby nodes and deleted issuers report zero.
  - interval: 1m
    input_series:
      - { series: 'keystead_pki_issuer_not_after_seconds{instance="a",mount="pki/",issuer="ca"}', values: 2595600x70 } # 30 days and an hour
      - { series: 'keystead_pki_issuer_not_after_seconds{instance="b",mount="pki/",issuer="ca"}', values: 0x70 }
      - { series: 'keystead_pki_issuer_not_after_seconds{instance="a",mount="pki/",issuer="deleted"}', values: 0x70 }
      - { series: 'keystead_pki_crl_overdue_seconds{instance="a",mount="pki/",issuer="ca"}', values: 0x30 0+60x40 }
    alert_rule_test:
      - { eval_time: 59m, alertname: IssuerExpires }
      - eval_time: 61m
        alertname: IssuerExpires
        exp_alerts:
          - exp_labels: { mount: pki/, issuer: ca }
            exp_annotations: { summary: "The issuer ca of pki/ expires soon or has expired. Rotate it, then delete it or remove its usage issuing-certificates." }
      - { eval_time: 35m, alertname: CrlNotRenewed }
      - eval_time: 40m
        alertname: CrlNotRenewed
        exp_alerts:
          - exp_labels: { mount: pki/, issuer: ca }
            exp_annotations: { summary: "The CRL of the issuer ca of pki/ is not renewed and will expire. For the reason, run: keystead read pki/crl/rotate" }

  # Revocations that keep failing.
  - interval: 1m
    input_series:
      - { series: 'vault_expire_num_irrevocable_leases{instance="a"}', values: 0 0 3 }
    alert_rule_test:
      - { eval_time: 1m, alertname: LeasesNotRevoked }
      - eval_time: 2m
        alertname: LeasesNotRevoked
        exp_alerts:
          - exp_annotations: { summary: "Secrets are still valid although their leases have ended. For the reasons, run: keystead read sys/leases type=irrevocable" }

  # A rotation that keeps failing.
  - interval: 1m
    input_series:
      - { series: 'keystead_database_failing_rotations{instance="a",mount="database/"}', values: 0 1x9 }
    alert_rule_test:
      - { eval_time: 4m, alertname: DatabaseRotationFailing }
      - eval_time: 7m
        alertname: DatabaseRotationFailing
        exp_alerts:
          - exp_labels: { mount: database/ }
            exp_annotations: { summary: "Passwords of database/ are not rotated. For the reasons, search the log for: the rotation of a database password failed" }

  # A standby site that is cut off. The former leader b keeps its last values.
  - interval: 1m
    input_series:
      - { series: 'vault_core_active{instance="a"}', values: 1x20 }
      - { series: 'vault_core_active{instance="b"}', values: 0x20 }
      - { series: 'keystead_standby_site_lag_seconds{instance="a"}', values: 0x9 60+60x10 }
      - { series: 'keystead_standby_site_lag_seconds{instance="b"}', values: 99x20 }
      - { series: 'keystead_standby_site_unavailable{instance="a"}', values: 0x9 1x10 }
    alert_rule_test:
      - { eval_time: 9m, alertname: StandbySiteBehind }
      - eval_time: 11m
        alertname: StandbySiteBehind
        exp_alerts:
          - exp_annotations: { summary: "The standby site lags or is cut off, so the loss of the active site would lose writes. Run: keystead operator raft site list" }
      - { eval_time: 14m, alertname: StandbySiteNotReady }
      - eval_time: 15m
        alertname: StandbySiteNotReady
        exp_alerts:
          - exp_annotations: { summary: "A switch to the standby site is not possible. For the reason, run: keystead operator raft site list" }

  # Leaders without a schedule.
  - interval: 1m
    input_series:
      - { series: 'vault_core_active{instance="a"}', values: 1x30 0x60 }
      - { series: 'vault_core_active{instance="b"}', values: 0x30 1x60 }
    alert_rule_test:
      - { eval_time: 59m, alertname: NoBackupSchedule }
      - eval_time: 61m
        alertname: NoBackupSchedule
        exp_alerts:
          - exp_annotations: { summary: "The cluster saves no snapshots. Run: setup-ha.sh schedule-backups" }

  # A restored vault whose external changes are enabled after ten minutes.
  - interval: 1m
    input_series:
      - { series: 'keystead_external_changes_disabled{instance="a"}', values: 1x10 0x5 }
    alert_rule_test:
      - { eval_time: 4m, alertname: ExternalChangesDisabled }
      - eval_time: 6m
        alertname: ExternalChangesDisabled
        exp_alerts:
          - exp_annotations: { summary: "The vault revokes no database users, rotates no passwords and saves no snapshots. If no other copy of it is in use, run: keystead write sys/config/external-changes enabled=true" }
      - { eval_time: 12m, alertname: ExternalChangesDisabled }
