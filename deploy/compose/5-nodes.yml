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

  # The counterpart of docker-compose.proxy.toml is not in the image, so that an image of an earlier release needs no new build.
  proxy: &proxy
    entrypoint: [bash, -c, 'echo "$$PROXY_TOML" >/tmp/proxy.toml; exec quorate "$$@"', quorate]
    command: [proxy, /tmp/proxy.toml]
    environment:
      PROXY_TOML: |
        control = "0.0.0.0:8474"

        [nodes]
        n1 = { peer = "n1:7101", client = "n1:7001" }
        n2 = { peer = "n2:7101", client = "n2:7001" }
        n3 = { peer = "n3:7101", client = "n3:7001" }
        n4 = { peer = "n4:7101", client = "n4:7001" }
        n5 = { peer = "n5:7101", client = "n5:7001" }

        [links]
        "n1>n2" = "0.0.0.0:9012"
        "n1>n3" = "0.0.0.0:9013"
        "n1>n4" = "0.0.0.0:9014"
        "n1>n5" = "0.0.0.0:9015"
        "n2>n1" = "0.0.0.0:9021"
        "n2>n3" = "0.0.0.0:9023"
        "n2>n4" = "0.0.0.0:9024"
        "n2>n5" = "0.0.0.0:9025"
        "n3>n1" = "0.0.0.0:9031"
        "n3>n2" = "0.0.0.0:9032"
        "n3>n4" = "0.0.0.0:9034"
        "n3>n5" = "0.0.0.0:9035"
        "n4>n1" = "0.0.0.0:9041"
        "n4>n2" = "0.0.0.0:9042"
        "n4>n3" = "0.0.0.0:9043"
        "n4>n5" = "0.0.0.0:9045"
        "n5>n1" = "0.0.0.0:9051"
        "n5>n2" = "0.0.0.0:9052"
        "n5>n3" = "0.0.0.0:9053"
        "n5>n4" = "0.0.0.0:9054"
        "client>n1" = "0.0.0.0:7001"
        "client>n2" = "0.0.0.0:7002"
        "client>n3" = "0.0.0.0:7003"
        "client>n4" = "0.0.0.0:7004"
        "client>n5" = "0.0.0.0:7005"

  client-proxy:
    <<: *proxy
    ports: ["127.0.0.1:${QUORATE_PORT_4:-7004}:7004", "127.0.0.1:${QUORATE_PORT_5:-7005}:7005"]
