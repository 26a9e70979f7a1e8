# The parts of the Compose files that depend on QUORATE_NODES, for QUORATE_NODES=5. The services of those files extend these.

services:
  node: &node
    environment:
      QUORATE_MEMBERS: >-
        {"n1": {"number": 1, "peer": "n1:7101", "client": "127.0.0.1:${QUORATE_PORT_1:-7001}"},
         "n2": {"number": 2, "peer": "n2:7101", "client": "127.0.0.1:${QUORATE_PORT_2:-7002}"},
         "n3": {"number": 3, "peer": "n3:7101", "client": "127.0.0.1:${QUORATE_PORT_3:-7003}"},
         "n4": {"number": 4, "peer": "n4:7101", "client": "127.0.0.1:${QUORATE_PORT_4:-7004}"},
         "n5": {"number": 5, "peer": "n5:7101", "client": "127.0.0.1:${QUORATE_PORT_5:-7005}"}}

  extra-node: *node

  proxy: &proxy
    command: [proxy, /etc/quorate/5-nodes.proxy.toml]

  client-proxy:
    <<: *proxy
    ports: ["127.0.0.1:${QUORATE_PORT_4:-7004}:7004", "127.0.0.1:${QUORATE_PORT_5:-7005}:7005"]
