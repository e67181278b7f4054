# Three nodes on one host, to try them out: docker compose -f adapters/server/packaging/compose.yaml up
# Bootstrap the cluster once: docker compose -p quorate exec node1 quorate init --connect 127.0.0.1:7411
# Clients connect to the ports 7411 to 7413. There is no authentication, so these are open to this host only.
name: quorate

x-node: &node
  image: quorate
  build:
    context: ../../..
    dockerfile: adapters/server/packaging/Dockerfile
  restart: on-failure
  # With TLS, this command also needs --tls, and --connect with a name from the certificate.
  healthcheck: {test: [CMD, quorate, members], interval: 10s, timeout: 5s, start_period: 30s}

x-cluster: &cluster
  QUORATE_INSECURE: "true"
  QUORATE_CLUSTER: 1=node1:7511,2=node2:7511,3=node3:7511

services:
  node1:
    <<: *node
    environment: {<<: *cluster, QUORATE_ID: 1, QUORATE_ADVERTISE: "127.0.0.1:7411"}
    ports: ["127.0.0.1:7411:7411"]
    volumes: ["data1:/data"]
  node2:
    <<: *node
    environment: {<<: *cluster, QUORATE_ID: 2, QUORATE_ADVERTISE: "127.0.0.1:7412"}
    ports: ["127.0.0.1:7412:7411"]
    volumes: ["data2:/data"]
  node3:
    <<: *node
    environment: {<<: *cluster, QUORATE_ID: 3, QUORATE_ADVERTISE: "127.0.0.1:7413"}
    ports: ["127.0.0.1:7413:7411"]
    volumes: ["data3:/data"]

volumes:
  data1:
  data2:
  data3:
