groups:
  - name: keystead
    rules:
      - alert: ServerDown
        expr: up{job="keystead"} == 0
        for: 1m
        annotations: { summary: "{{ $labels.instance }} does not answer. Start it." }
      - alert: ServerSealed
        expr: up{job="keystead"} == 1 unless on(instance) (vault_core_unsealed == 1 or keystead_node_fenced == 1)
        for: 1m
        annotations: { summary: "{{ $labels.instance }} is sealed. Run: setup-ha.sh vault-unseal" }
      - alert: ServerStoppedItself
        expr: keystead_node_fenced == 1
        annotations: { summary: "{{ $labels.instance }} found a fault and stopped serving. For the remedy, run there: setup-ha.sh status" }
      - alert: ServerCannotServe
        expr: keystead_node_healthy == 0 and on(instance) vault_core_unsealed == 1
        for: 1m
        annotations: { summary: "{{ $labels.instance }} is unsealed, but cannot serve requests. For the cause, run there: setup-ha.sh status" }
      - alert: NetworkSlow
        expr: keystead_cluster_network_slow == 1
        for: 5m
        annotations: { summary: "The round trip from {{ $labels.instance }} to another server is near its limit. For the remedy, run there: setup-ha.sh status" }
      - alert: NoLeader
        expr: max(vault_core_active) == 0
        for: 1m
        annotations: { summary: "No server leads, so all requests fail. Start and unseal two servers, and check port 8201 between them." }
      - alert: NoFailureTolerance
        expr: keystead_autopilot_failure_tolerance < 1 and on(instance) vault_core_active == 1
        for: 5m
        annotations: { summary: "The next failure of a server stops the cluster. Run: setup-ha.sh raft-status" }
      - alert: StandbySiteBehind
        expr: max(keystead_standby_site_lag_seconds and on(instance) vault_core_active == 1) > 10
        for: 1m
        annotations: { summary: "The standby site lags or is cut off, so the loss of the active site would lose writes. Run: keystead operator raft site list" }
      - alert: StandbySiteNotReady
        expr: max(keystead_standby_site_unavailable and on(instance) vault_core_active == 1) == 1
        for: 5m
        annotations: { summary: "A switch to the standby site is not possible. For the reason, run: keystead operator raft site list" }
      - alert: SealFailed
        expr: keystead_seal_healthy == 0
        for: 3m
        annotations: { summary: "{{ $labels.instance }} cannot unseal itself after a restart. Repair its connection to the seal {{ $labels.seal }}." }
      - alert: NoBackupSchedule # Delete this alert if cron saves the snapshots.
        expr: max(vault_core_active) == 1 unless on() keystead_snapshot_auto_last_success_time_seconds
        for: 1h
        annotations: { summary: "The cluster saves no snapshots. Run: setup-ha.sh schedule-backups" }
      - alert: BackupTooOld
        expr: time() - max by(name) (keystead_snapshot_auto_last_success_time_seconds) > 2 * 86400
        for: 15m # The first snapshot takes a moment.
        annotations: { summary: "The last scheduled snapshot {{ $labels.name }} is older than two days. For the reason, run: setup-ha.sh status" }
      - alert: CertificateExpires
        expr: keystead_listener_certificate_not_after_seconds - time() < 21 * 86400
        annotations: { summary: "{{ $labels.instance }} needs a new certificate. Run: setup-ha.sh rotate-certs" }
      - alert: IssuerExpires
        expr: (max by (mount, issuer) (keystead_pki_issuer_not_after_seconds) > 0) - time() < 30 * 86400
        annotations: { summary: "The issuer {{ $labels.issuer }} of {{ $labels.mount }} expires soon or has expired. Rotate it, then delete it or remove its usage issuing-certificates." }
      - alert: CrlNotRenewed
        expr: max by (mount, issuer) (keystead_pki_crl_overdue_seconds) > 60
        for: 5m
        annotations: { summary: "The CRL of the issuer {{ $labels.issuer }} of {{ $labels.mount }} is not renewed and will expire. For the reason, run: keystead read {{ $labels.mount }}crl/rotate" }
      - alert: LeasesNotRevoked
        expr: max(vault_expire_num_irrevocable_leases) > 0
        annotations: { summary: "Secrets are still valid although their leases have ended. For the reasons, run: keystead read sys/leases type=irrevocable" }
      - alert: DatabaseRotationFailing
        expr: max by (mount) (keystead_database_failing_rotations) > 0
        for: 5m
        annotations: { summary: "Passwords of {{ $labels.mount }} are not rotated. For the reasons, search the log for: the rotation of a database password failed" }
      - alert: ExternalChangesDisabled
        expr: max(keystead_external_changes_disabled) == 1
        for: 5m
        annotations: { summary: "The vault revokes no database users, rotates no passwords and saves no snapshots. If no other copy of it is in use, run: keystead write sys/config/external-changes enabled=true" }
      - alert: DiskAlmostFull
        expr: keystead_node_disk_low == 1
        annotations: { summary: "Free space on {{ $labels.instance }}, or enlarge its disk." }
      - alert: DiskFullTomorrow
        expr: predict_linear(keystead_disk_free_bytes[6h], 86400) < 0
        for: 1h
        annotations: { summary: "The disk of {{ $labels.instance }} will be full within a day. Free space, or enlarge it." }
      - alert: DiskHangs
        expr: keystead_node_disk_slow == 1
        annotations: { summary: "{{ $labels.instance }} cannot lead, because its disk hangs. Replace the disk, or find what slows it down." }
      - alert: ClockWrong
        expr: abs(keystead_clock_offset_seconds) > 5
        for: 1m
        annotations: { summary: "The clock of {{ $labels.instance }} differs from the others by {{ $value | humanizeDuration }}. Check NTP there." }
      - alert: AuditDeviceFailed
        expr: keystead_audit_healthy == 0
        annotations: { summary: "{{ $labels.instance }} cannot write to the audit device {{ $labels.device }}. Free space there, or repair it." }
      - alert: RequestsNotAudited
        expr: increase(vault_audit_log_request_failure[5m]) > 0
        annotations: { summary: "Requests to {{ $labels.instance }} fail, because every audit device is broken or stuck. Repair one." }
