# Three nodes, or five with QUORATE_NODES=5, behind the fault proxy. No two nodes share a network, so all traffic passes through the proxy.
#   docker-compose --file docker-compose.proxy.yml up --build --detach     (or: docker compose --file ...)
#   export QUORATE_ENDPOINTS=127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003
#   curl -X PUT localhost:8474/faults -d '{"id": "cut", "ttl_s": 10, "faults": [{"shape": {"kind": "isolate", "node": "leader"}}]}'
# docs/reference/fault-proxy-api.md lists the faults. The data survives `down` and `up`. `down --volumes` deletes it.

x-image: &image
  image: ${QUORATE_IMAGE:-quorate:local}
  pull_policy: never
  restart: "no"

x-node: &node
  <<: *image
  extends: {file: "deploy/compose/${QUORATE_NODES:-3}-nodes.yml", service: node}
  # A node accepts several spellings of an engine, such as Multi-Paxos and multipaxos. This gives them the same data directory.
  entrypoint: [bash, -c, 'data=$${QUORATE_DATA//[-_ ]/}; QUORATE_DATA=$${data,,} exec quorate "$$@"', quorate]
  command: [node]
  stop_grace_period: 20s

# A node connects to each peer through the proxy's port for that pair (routes). Clients use the proxy's published ports.
x-environment: &environment
  QUORATE_CLUSTER: compose
  QUORATE_ENGINE: ${QUORATE_ENGINE:-raft}
  # Each engine has its own directory. In the image, /engines/raft is a link to /data.
  QUORATE_DATA: /engines/${QUORATE_ENGINE:-raft}
  QUORATE_LOG__SEGMENT_MIB: ${QUORATE_LOG__SEGMENT_MIB:-64}
  QUORATE_LOG__SNAPSHOT_MIB: ${QUORATE_LOG__SNAPSHOT_MIB:-32}
  QUORATE_LOG__KEEP_MIB: ${QUORATE_LOG__KEEP_MIB:-8}
  QUORATE_FAULTS__PROXY: proxy:8474
  QUORATE_FAULTS__FILES: "true"
  QUORATE_FAULTS__ADMIN: "true"
  # Commands inside the containers use these addresses.
  QUORATE_ENDPOINTS: proxy:7001,proxy:7002,proxy:7003
  # TLS and users are off, because only these containers and this machine can reach the nodes. See docs/operations/security.md.
  QUORATE_INSECURE: "true"

services:
  n1:
    <<: *node
    # Only one service builds the shared image, because parallel builds of one tag fail.
    build: {context: ., network: host, args: {COMPILED: "${QUORATE_COMPILED:-false}"}}
    environment:
      <<: *environment
      QUORATE_NODE: n1
      QUORATE_PEER__ADVERTISE: n1:7101
      QUORATE_CLIENT__ADVERTISE: 127.0.0.1:${QUORATE_PORT_1:-7001}
      QUORATE_ROUTES: '{"n2": "proxy:9012", "n3": "proxy:9013", "n4": "proxy:9014", "n5": "proxy:9015"}'
    networks: ["only-n1"]
    volumes: ["n1:/data", "n1-engines:/engines"]

  n2:
    <<: *node
    environment:
      <<: *environment
      QUORATE_NODE: n2
      QUORATE_PEER__ADVERTISE: n2:7101
      QUORATE_CLIENT__ADVERTISE: 127.0.0.1:${QUORATE_PORT_2:-7002}
      QUORATE_ROUTES: '{"n1": "proxy:9021", "n3": "proxy:9023", "n4": "proxy:9024", "n5": "proxy:9025"}'
    networks: ["only-n2"]
    volumes: ["n2:/data", "n2-engines:/engines"]

  n3:
    <<: *node
    environment:
      <<: *environment
      QUORATE_NODE: n3
      QUORATE_PEER__ADVERTISE: n3:7101
      QUORATE_CLIENT__ADVERTISE: 127.0.0.1:${QUORATE_PORT_3:-7003}
      QUORATE_ROUTES: '{"n1": "proxy:9031", "n2": "proxy:9032", "n4": "proxy:9034", "n5": "proxy:9035"}'
    networks: ["only-n3"]
    volumes: ["n3:/data", "n3-engines:/engines"]

  n4:
    <<: *node
    extends: {file: "deploy/compose/${QUORATE_NODES:-3}-nodes.yml", service: extra-node}
    environment:
      <<: *environment
      QUORATE_NODE: n4
      QUORATE_PEER__ADVERTISE: n4:7101
      QUORATE_CLIENT__ADVERTISE: 127.0.0.1:${QUORATE_PORT_4:-7004}
      QUORATE_ROUTES: '{"n1": "proxy:9041", "n2": "proxy:9042", "n3": "proxy:9043", "n5": "proxy:9045"}'
    networks: ["only-n4"]
    volumes: ["n4:/data", "n4-engines:/engines"]

  n5:
    <<: *node
    extends: {file: "deploy/compose/${QUORATE_NODES:-3}-nodes.yml", service: extra-node}
    environment:
      <<: *environment
      QUORATE_NODE: n5
      QUORATE_PEER__ADVERTISE: n5:7101
      QUORATE_CLIENT__ADVERTISE: 127.0.0.1:${QUORATE_PORT_5:-7005}
      QUORATE_ROUTES: '{"n1": "proxy:9051", "n2": "proxy:9052", "n3": "proxy:9053", "n4": "proxy:9054"}'
    networks: ["only-n5"]
    volumes: ["n5:/data", "n5-engines:/engines"]

  proxy:
    <<: *image
    extends: {file: "deploy/compose/${QUORATE_NODES:-3}-nodes.yml", service: client-proxy}
    # The control API accepts only the proxy's own name. It has no users, and only these containers and this machine can reach it.
    hostname: proxy
    environment: {QUORATE_INSECURE: "true"}
    healthcheck:
      test: [CMD, bash, -c, 'exec 3<>/dev/tcp/127.0.0.1/8474; printf "GET /ports HTTP/1.0\r\nHost: proxy\r\n\r\n" >&3; grep -q "200 OK" <&3']
      interval: 2s
      timeout: 3s
      start_period: 10s
      retries: 3
    networks: ["only-n1", "only-n2", "only-n3", "only-n4", "only-n5", "outside"]
    ports:
      - "127.0.0.1:${QUORATE_PORT_1:-7001}:7001"
      - "127.0.0.1:${QUORATE_PORT_2:-7002}:7002"
      - "127.0.0.1:${QUORATE_PORT_3:-7003}:7003"
      - "127.0.0.1:${QUORATE_CONTROL:-8474}:8474"
    volumes: ["proxy:/data", "./docker-compose.proxy.toml:/etc/quorate/proxy.toml:ro"]

# The networks are internal, so a node cannot bypass the proxy through the host.
networks:
  only-n1:
    internal: true
  only-n2:
    internal: true
  only-n3:
    internal: true
  only-n4:
    internal: true
  only-n5:
    internal: true
  outside:

volumes:
  n1:
  n2:
  n3:
  n4:
  n5:
  n1-engines:
  n2-engines:
  n3-engines:
  n4-engines:
  n5-engines:
  # The proxy stores nothing, but without this volume each of its containers would leave an anonymous one behind.
  proxy:
