# Scrapes the nodes of docker-compose.yml. For another cluster, change the targets, and the paths of the CA certificate
# and of a token with the `read` role.
global: {scrape_interval: 15s, evaluation_interval: 15s}
rule_files: [alerts.yml]
scrape_configs:
  - job_name: lastgood
    scheme: https
    tls_config: {ca_file: /etc/lastgood/secrets/ca.pem}
    authorization: {credentials_file: /etc/lastgood/secrets/read.token}
    static_configs: [{targets: ["n1:7801", "n2:7801", "n3:7801"]}]
