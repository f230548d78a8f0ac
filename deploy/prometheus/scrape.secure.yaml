# The job of scrape.yaml for a cluster with TLS and logins. Prometheus needs the cluster's CA, and the token of a user
# with the role monitor; ../README.md makes one.
scrape_configs:
  - job_name: skein
    scrape_interval: 15s
    params: {queues: [all]}
    scheme: https
    tls_config: {ca_file: /etc/prometheus/skein-ca.crt}
    authorization: {credentials_file: /etc/prometheus/skein-token}
    static_configs:
      # Each host must be in its node's certificate. scrape.yaml has the targets for Kubernetes.
      - targets: ["127.0.0.1:7201", "127.0.0.1:7202", "127.0.0.1:7203"]
