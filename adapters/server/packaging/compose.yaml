# Three nodes on one host, to try them out. Run these commands in the root of the repository. The user in the
# containers has to be able to read the key:
#   quorate certificates issue node1,node2,node3,127.0.0.1
#   chmod go-rwx certificates && chmod a+r certificates/node1/tls.key
#   export QUORATE_PASSWORD=$(openssl rand -hex 16)
#   docker compose -f adapters/server/packaging/compose.yaml up -d
# Bootstrap the cluster once: docker compose -p quorate exec node1 quorate init --connect 127.0.0.1:7411
# Clients on this host connect to the ports 7411 to 7413, with the password and certificates/ca.crt.
name: quorate

x-node: &node
  image: quorate
  pull_policy: never
  restart: on-failure
  secrets: [ca.crt, tls.crt, tls.key]
  healthcheck: {test: [CMD, quorate, members], interval: 10s, timeout: 5s, start_period: 30s}

x-cluster: &cluster
  QUORATE_TLS: /run/secrets
  QUORATE_PASSWORD: ${QUORATE_PASSWORD:?set it to the password of the cluster}
  QUORATE_CLUSTER: node1:7511,node2:7511,node3:7511

services:
  node1:
    <<: *node
    # Only this service builds the image, because parallel builds of one tag can fail.
    build:
      context: ../../..
      dockerfile: adapters/server/packaging/Dockerfile
    pull_policy: build
    environment: {<<: *cluster, QUORATE_PEER_ADDRESS: "node1:7511", QUORATE_ADVERTISE: "127.0.0.1:7411"}
    ports: ["127.0.0.1:7411:7411"]
    volumes: ["data1:/data"]
  node2:
    <<: *node
    environment: {<<: *cluster, QUORATE_PEER_ADDRESS: "node2:7511", QUORATE_ADVERTISE: "127.0.0.1:7412"}
    ports: ["127.0.0.1:7412:7411"]
    volumes: ["data2:/data"]
  node3:
    <<: *node
    environment: {<<: *cluster, QUORATE_PEER_ADDRESS: "node3:7511", QUORATE_ADVERTISE: "127.0.0.1:7413"}
    ports: ["127.0.0.1:7413:7411"]
    volumes: ["data3:/data"]

secrets:
  ca.crt: {file: "${PWD}/certificates/node1/ca.crt"}
  tls.crt: {file: "${PWD}/certificates/node1/tls.crt"}
  tls.key: {file: "${PWD}/certificates/node1/tls.key"}

volumes:
  data1:
  data2:
  data3:
