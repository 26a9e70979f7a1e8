# Adds dtm's HTTP protocol to the cluster of docker-compose.yml, at http://127.0.0.1:7301/api/dtmsvr, :7302 and :7303.
#   docker-compose --file docker-compose.yml --file docker-compose.dtm.yml up --build --detach     (or: docker compose --file ...)
# Containers on the same network use http://n1:36789/api/dtmsvr. See docs/guides/transactions/dtm.md.
# These ports have neither TLS nor users, so publish them only on the loopback interface. See docs/operations/security.md.

x-environment: &environment
  QUORATE_SERVICES__DTM__LISTEN: 0.0.0.0:36789

services:
  n1:
    environment: *environment
    ports: ["127.0.0.1:${QUORATE_DTM_PORT_1:-7301}:36789"]

  n2:
    environment: *environment
    ports: ["127.0.0.1:${QUORATE_DTM_PORT_2:-7302}:36789"]

  n3:
    environment: *environment
    ports: ["127.0.0.1:${QUORATE_DTM_PORT_3:-7303}:36789"]

  n4:
    environment: *environment
    ports: ["127.0.0.1:${QUORATE_DTM_PORT_4:-7304}:36789"]

  n5:
    environment: *environment
    ports: ["127.0.0.1:${QUORATE_DTM_PORT_5:-7305}:36789"]
