# An example configuration of Prometheus. Replace the names of the machines.
# The admin ports listen on the loopback address by default. Start the servers with --admin-listen 0.0.0.0:PORT, and let only operators reach
# these ports. A server answers to its IP addresses, to the name of its machine, and to its --name.
rule_files:
  - penstock.rules.yml
scrape_configs:
  # The alerts and the dashboard need only these. Name all managers, because each can become the leader.
  - job_name: penstock-managers
    scrape_interval: 15s
    # Without a token, the metrics name no path and no client. docs/operate/monitoring.md shows how to make this file.
    # authorization: {credentials_file: /etc/prometheus/penstock.token}
    static_configs:
      - targets: [manager1:7410, manager2:7410, manager3:7410]
  # Metadata servers have the port 7411, storage nodes 7412, and movers 7413. `penstock admin node list --json` has all addresses.
  - job_name: penstock-servers
    static_configs:
      - targets: [meta1:7411, storage1:7412, storage2:7412, storage3:7412]
