# Configuration of Prometheus for the cluster. ca.pem is tls/ca.pem of any server.
# The port is that of METRICS_ADDRESS in .env.
rule_files: [alerts.yml]
alerting: { alertmanagers: [{ static_configs: [{ targets: [localhost:9093] }] }] }
scrape_configs:
  - job_name: keystead
    scheme: https
    metrics_path: /v1/sys/metrics
    params: { format: [prometheus] }
    tls_config: { ca_file: ca.pem }
    static_configs:
      - targets:
          - vault-1.example.com:8210
          - vault-2.example.com:8210
          - vault-3.example.com:8210
