# A shop of four services with their databases and a broker. See README.md for what to try.
#   docker-compose up --build --detach      (or: docker compose up ...)
#   docker-compose run --rm customers

x-python: &python
  image: ${SHOP_IMAGE:-quorate-shop:local}
  restart: always
  stop_grace_period: 20s

x-service: &service
  <<: *python
  volumes: [".:/shop:ro"]
  depends_on:
    n1: {condition: service_healthy}
    postgresql: {condition: service_healthy}
    mariadb: {condition: service_healthy}
    rabbitmq: {condition: service_healthy}
  healthcheck:
    test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/8000"]  # uvicorn listens once the application has started
    interval: 2s
    retries: 30

x-service-environment: &service-environment
  QUORATE_ENDPOINTS: n1:7001,n2:7001,n3:7001
  RABBITMQ: amqp://shop:shop@rabbitmq/
  SHOP: http://shop:8000
  WAREHOUSE: http://warehouse:8000
  BANK: http://bank:8000
  COURIER: http://courier:8000

x-node: &node
  <<: *python
  command: [quorate, node]
  healthcheck:
    test: [CMD, bash, -c, 'exec 3<>/dev/tcp/127.0.0.1/7201; printf "GET /ready HTTP/1.0\r\n\r\n" >&3; grep -q "200 OK" <&3']
    interval: 2s
    retries: 30

x-node-environment: &node-environment
  QUORATE_ENDPOINTS: n1:7001,n2:7001,n3:7001  # for CLI commands that are run in a node's container
  QUORATE_CLUSTER: shop
  # TLS and authentication are off, because only these containers and this machine's loopback interface can reach the nodes.
  # For any other setup, see docs/operations/security.md.
  QUORATE_INSECURE: "true"
  QUORATE_DATA: /data
  QUORATE_CLIENT__LISTEN: 0.0.0.0:7001
  QUORATE_PEER__LISTEN: 0.0.0.0:7101
  QUORATE_HTTP__LISTEN: 0.0.0.0:7201
  QUORATE_MEMBERS: >-
    {"n1": {"number": 1, "peer": "n1:7101", "client": "n1:7001"},
     "n2": {"number": 2, "peer": "n2:7101", "client": "n2:7001"},
     "n3": {"number": 3, "peer": "n3:7101", "client": "n3:7001"}}

x-server: &server
  image: ${SHOP_SERVERS_IMAGE:-quorate-shop-servers:local}
  restart: always

services:
  shop:
    <<: *service
    build: {context: ../.., dockerfile: examples/shop/Dockerfile, network: host}
    command: [uvicorn, "shop:app", --host, 0.0.0.0]
    environment: {<<: *service-environment, DATABASE: "postgresql+asyncpg://shop:shop@postgresql/shop"}
    ports: ["127.0.0.1:${SHOP_PORT:-8000}:8000"]

  warehouse:
    <<: *service
    command: [uvicorn, "part:app", --host, 0.0.0.0]
    environment: {<<: *service-environment, NAME: warehouse, DATABASE: "mariadb+asyncmy://shop:shop@mariadb/warehouse"}

  bank:
    <<: *service
    command: [uvicorn, "part:app", --host, 0.0.0.0]
    environment: {<<: *service-environment, NAME: bank, DATABASE: "postgresql+asyncpg://shop:shop@postgresql/bank"}

  courier:
    image: node:26-slim
    restart: always
    command: [node, /shop/courier.mjs]
    environment: {HOST: 0.0.0.0, DATABASE: /data/courier.db}
    volumes: [".:/shop:ro", "courier:/data"]
    healthcheck: {test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/8000"], interval: 2s, retries: 30}

  customers:  # not started by `up`
    <<: *python
    restart: "no"
    profiles: [customers]
    depends_on:
      shop: {condition: service_healthy}
      warehouse: {condition: service_healthy}
      bank: {condition: service_healthy}
      courier: {condition: service_healthy}
    volumes: [".:/shop:ro"]
    entrypoint: [python, customers.py]
    environment: *service-environment

  n1:
    <<: *node
    environment: {<<: *node-environment, QUORATE_NODE: n1}
    volumes: ["n1:/data"]

  n2:
    <<: *node
    environment: {<<: *node-environment, QUORATE_NODE: n2}
    volumes: ["n2:/data"]

  n3:
    <<: *node
    environment: {<<: *node-environment, QUORATE_NODE: n3}
    volumes: ["n3:/data"]

  postgresql:
    <<: *server
    build: {context: servers, network: host}
    user: postgres
    command:
      - /usr/lib/postgresql/15/bin/postgres
      - --config-file=/etc/postgresql/15/main/postgresql.conf
      - --listen-addresses=*
      - --max-prepared-transactions=100
    volumes: ["postgresql:/var/lib/postgresql"]
    healthcheck: {test: [CMD, pg_isready], interval: 2s, retries: 30}

  mariadb:
    <<: *server
    user: mysql
    command: [mariadbd, --bind-address=0.0.0.0]
    volumes: ["mariadb:/var/lib/mysql"]
    healthcheck: {test: [CMD, mariadb-admin, ping], interval: 2s, retries: 30}

  rabbitmq:
    <<: *server
    hostname: rabbitmq
    command: [rabbitmq-server]
    environment:
      RABBITMQ_DEFAULT_USER: shop
      RABBITMQ_DEFAULT_PASS: shop
      # With Erlang's busy waiting, a restart takes minutes while the other containers use every core.
      RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS: +sbwt none +sbwtdcpu none +sbwtdio none
    volumes: ["rabbitmq:/var/lib/rabbitmq"]
    healthcheck: {test: [CMD, bash, -c, ": </dev/tcp/127.0.0.1/5672"], interval: 2s, retries: 90}

volumes:
  courier:
  n1:
  n2:
  n3:
  postgresql:
  mariadb:
  rabbitmq:
