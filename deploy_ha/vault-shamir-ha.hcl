# Template of a server's configuration. `setup-ha.sh prepare-config` replaces the variables and writes config/vault.hcl.

storage "raft" {
  path               = "${DATA_DIR}"
  node_id            = "${VAULT_NODE_ID}"
  snapshot_directory = "${BACKUP_DIR}"

  retry_join {
    leader_api_addr     = "${VAULT_NODE_1_ADDR}"
    leader_ca_cert_file = "${TLS_DIR}/ca.pem"
  }
  retry_join {
    leader_api_addr     = "${VAULT_NODE_2_ADDR}"
    leader_ca_cert_file = "${TLS_DIR}/ca.pem"
  }
  retry_join {
    leader_api_addr     = "${VAULT_NODE_3_ADDR}"
    leader_ca_cert_file = "${TLS_DIR}/ca.pem"
  }
}

listener "tcp" {
  address         = "0.0.0.0:8200"
  cluster_address = "0.0.0.0:8201"
  tls_cert_file   = "${TLS_DIR}/cert.pem"
  tls_key_file    = "${TLS_DIR}/key.pem"
}

# Prometheus reads sys/metrics here without a token. The metrics contain the names of the mounts.
listener "tcp" {
  address       = "${METRICS_ADDRESS}"
  tls_cert_file = "${TLS_DIR}/cert.pem"
  tls_key_file  = "${TLS_DIR}/key.pem"

  telemetry {
    metrics_only                   = true
    unauthenticated_metrics_access = true
  }
}

api_addr        = "https://${VAULT_FQDN}:8200"
cluster_addr    = "https://${VAULT_FQDN}:8201"
audit_directory = "${LOG_DIR}"
ui              = true
