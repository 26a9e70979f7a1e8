# A three-node cluster that this machine reaches on 127.0.0.1:7001, :7002 and :7003.
#   docker-compose up --build --detach     (or: docker compose up ...)
#   quorate --endpoints 127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003 status
# The data survives `down` and `up`. `down --volumes` deletes it.
# To serve etcd's API too, add the options --file docker-compose.yml --file docker-compose.etcd.yml.
version: "3.8"

x-node: &node
  image: ${QUORATE_IMAGE:-quorate:local}
  pull_policy: never
  restart: "no"
  stop_grace_period: 20s

# Peers reach a node by its service name. Clients run outside the containers, so they use the published addresses.
x-environment: &environment
  QUORATE_CLUSTER: compose
  # TLS and users are off, because only these containers and this machine can reach the nodes. See docs/operations/security.md.
  QUORATE_INSECURE: "true"
  QUORATE_MEMBERS: >-
    {"n1": {"number": 1, "peer": "n1:7101", "client": "127.0.0.1:${QUORATE_PORT_1:-7001}"},
     "n2": {"number": 2, "peer": "n2:7101", "client": "127.0.0.1:${QUORATE_PORT_2:-7002}"},
     "n3": {"number": 3, "peer": "n3:7101", "client": "127.0.0.1:${QUORATE_PORT_3:-7003}"}}

services:
  n1:
    <<: *node
    # Only one service builds the shared image, because parallel builds of one tag fail.
    build: {context: ., network: host}
    environment:
      <<: *environment
      QUORATE_NODE: n1
      QUORATE_PEER__ADVERTISE: n1:7101
      QUORATE_CLIENT__ADVERTISE: 127.0.0.1:${QUORATE_PORT_1:-7001}
    ports: ["127.0.0.1:${QUORATE_PORT_1:-7001}:7001"]
    volumes: ["n1:/data"]

  n2:
    <<: *node
    environment:
      <<: *environment
      QUORATE_NODE: n2
      QUORATE_PEER__ADVERTISE: n2:7101
      QUORATE_CLIENT__ADVERTISE: 127.0.0.1:${QUORATE_PORT_2:-7002}
    ports: ["127.0.0.1:${QUORATE_PORT_2:-7002}:7001"]
    volumes: ["n2:/data"]

  n3:
    <<: *node
    environment:
      <<: *environment
      QUORATE_NODE: n3
      QUORATE_PEER__ADVERTISE: n3:7101
      QUORATE_CLIENT__ADVERTISE: 127.0.0.1:${QUORATE_PORT_3:-7003}
    ports: ["127.0.0.1:${QUORATE_PORT_3:-7003}:7001"]
    volumes: ["n3:/data"]

volumes:
  n1:
  n2:
  n3:
