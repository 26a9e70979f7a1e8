# Adds etcd's v3 API to the cluster of docker-compose.yml, on 127.0.0.1:2379, :22379 and :32379. The data is the same with and without it.
#   docker-compose --file docker-compose.yml --file docker-compose.etcd.yml up --build --detach     (or: docker compose --file ...)
#   etcdctl --endpoints=127.0.0.1:2379,127.0.0.1:22379,127.0.0.1:32379 put greeting hello
# With QUORATE_NODES=5, n4 and n5 use :24379 and :25379, which are below the range of ephemeral ports.
# These ports have neither TLS nor users, so publish them only on the loopback interface. See docs/operations/security.md.

x-environment: &environment
  QUORATE_SERVICES__ETCD__LISTEN: 0.0.0.0:2379

# Clients such as Patroni connect to the addresses in the member list, so each node advertises its published port.
services:
  n1:
    environment:
      <<: *environment
      QUORATE_SERVICES__ETCD__ADVERTISE: 127.0.0.1:${QUORATE_ETCD_PORT_1:-2379}
    ports: ["127.0.0.1:${QUORATE_ETCD_PORT_1:-2379}:2379"]

  n2:
    environment:
      <<: *environment
      QUORATE_SERVICES__ETCD__ADVERTISE: 127.0.0.1:${QUORATE_ETCD_PORT_2:-22379}
    ports: ["127.0.0.1:${QUORATE_ETCD_PORT_2:-22379}:2379"]

  n3:
    environment:
      <<: *environment
      QUORATE_SERVICES__ETCD__ADVERTISE: 127.0.0.1:${QUORATE_ETCD_PORT_3:-32379}
    ports: ["127.0.0.1:${QUORATE_ETCD_PORT_3:-32379}:2379"]

  n4:
    environment:
      <<: *environment
      QUORATE_SERVICES__ETCD__ADVERTISE: 127.0.0.1:${QUORATE_ETCD_PORT_4:-24379}
    ports: ["127.0.0.1:${QUORATE_ETCD_PORT_4:-24379}:2379"]

  n5:
    environment:
      <<: *environment
      QUORATE_SERVICES__ETCD__ADVERTISE: 127.0.0.1:${QUORATE_ETCD_PORT_5:-25379}
    ports: ["127.0.0.1:${QUORATE_ETCD_PORT_5:-25379}:2379"]
