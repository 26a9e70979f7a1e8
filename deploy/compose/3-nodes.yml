# The parts of the Compose files that depend on QUORATE_NODES, for its default of 3. The services of those files extend these.

services:
  node:
    environment: &environment
      QUORATE_MEMBERS: >-
        {"n1": {"number": 1, "peer": "n1:7101", "client": "127.0.0.1:${QUORATE_PORT_1:-7001}"},
         "n2": {"number": 2, "peer": "n2:7101", "client": "127.0.0.1:${QUORATE_PORT_2:-7002}"},
         "n3": {"number": 3, "peer": "n3:7101", "client": "127.0.0.1:${QUORATE_PORT_3:-7003}"}}

  # Unlike a profile, a scale of 0 lets `up` remove the containers of n4 and n5, and `down --volumes` their data.
  extra-node:
    environment: *environment
    deploy: {replicas: 0}

  proxy: &proxy
    command: [proxy, /etc/quorate/proxy.toml]

  client-proxy: *proxy
