# Configuration of this server. /usr/share/doc/keystead/configuration.md lists all keys.
#
#   runuser -u keystead -- keystead operator diagnose -config=/etc/keystead/config.hcl    # checks this file
#   systemctl enable --now keystead                                                       # starts the server

storage "raft" {
  path = "/var/lib/keystead"

  # Scheduled snapshots can be stored here. Copy them off this server.
  snapshot_directory = "/var/lib/keystead/backups"

  # In a cluster, each server has a name of its own, and the addresses of the others.
  #node_id = "n1"
  #retry_join {
  #  leader_api_addr     = "https://n2.example:8200"
  #  leader_ca_cert_file = "/etc/keystead/ca.pem"
  #}
}

# Only programs on this machine can connect.
listener "tcp" {
  address     = "127.0.0.1:8200"
  tls_disable = true
}
api_addr     = "http://127.0.0.1:8200"
cluster_addr = "https://127.0.0.1:8201"
ui           = true

# For other machines, replace the lines above. `keystead tls cert` makes certificates.
#listener "tcp" {
#  address       = "0.0.0.0:8200"
#  tls_cert_file = "/etc/keystead/cert.pem"
#  tls_key_file  = "/etc/keystead/key.pem"
#}
#api_addr     = "https://n1.example:8200"
#cluster_addr = "https://n1.example:8201"
