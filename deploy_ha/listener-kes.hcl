
# Added to vault-shamir-ha.hcl if KES_ADDRESS is set. MinIO gets its keys here. See docs/minio.md.
listener "kes" {
  address       = "${KES_ADDRESS}"
  tls_cert_file = "${TLS_DIR}/cert.pem"
  tls_key_file  = "${TLS_DIR}/key.pem"
}
