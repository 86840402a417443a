# An example configuration of Prometheus for Holdfast. The alerts and the dashboard expect the controllers in a job
# named `holdfast`, and tell clusters apart by the optional label `cluster`.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  # The controllers' HTTP ports, `listen.http`. On other hosts than its own, both jobs need `scheme: https` and a
  # `tls_config` with a client certificate; see docs/operating/monitoring.md.
  - job_name: holdfast
    static_configs:
      - targets: ["10.0.0.1:2381", "10.0.0.2:2381", "10.0.0.3:2381"]
        labels: {cluster: main}

  # The addresses that agents and load balancers were given with --listen-http.
  - job_name: holdfast-hosts
    static_configs:
      - targets: ["10.0.1.1:2382", "10.0.1.1:2383"]
        labels: {cluster: main}
