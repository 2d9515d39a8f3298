# Prometheus for Macula: add the admin endpoint of each node (`macula console` prints it).
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files:
  - rules.yml
  - alerts.yml
scrape_configs:
  - job_name: macula
    # A node of another machine needs `admin.public_metrics = true`, or else `scheme: https` and its token:
    # authorization: { credentials_file: admin.token }
    file_sd_configs:
      - files: [nodes.json]
        refresh_interval: 5s
