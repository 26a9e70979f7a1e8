"""The workloads of scripts/bench. Each is a module with a function `measure(run)`, and its docstring is its help."""

SAGAS = ("saga", "durable", "empty-saga", "empty-durable")
TRANSACTIONS = ("quorate", "memory", "one-put", "local", "keys", "decisions", "puts", "update", "images", "at", *SAGAS)
DBOS_WORKLOADS = ("dbos", "empty-dbos")
OPS = ("write", "separate-write", "read", "leader-read", "watch", "failover")
SITUATIONS = ("thin-followers", "lossy-regions", "unreachable-leader", "idle-watch", "blackout", "forgotten-connections", "mtu-black-hole")
FURTHER_SITUATIONS = ("thin-client", "thin-snapshot", "load-balancer", "forwarded-port")
FEATURE_GROUPS = {
    **dict.fromkeys(("transfer", "threads", "at", "outbox"), ("transactions", "postgresql")),
    "mariadb": ("transactions", "mariadb"),
    "django": ("django_project", "postgresql"),
    "saga": ("durable", "postgresql"),
    **dict.fromkeys(("queue", "limit"), ("primitives", "redis")),
    **dict.fromkeys(("keys", "cli"), ("primitives", "etcd")),
}
"""The module in benchmarks/features that has each group of cases, and the server that the group needs besides the cluster."""

_ROUNDS = {"json": None, "quick": False, "rounds": 5}
_LOOPS = _ROUNDS | {"secs": 10.0, "in_flight": [1, 16, 64, 256], "ops": OPS, "trials": None}
_OTHERS = {"against": [], "baseline": None}
_REQUESTS = {"engines": [], "clients": ["native", "python"], "watches": [1_000, 10_000], "state_keys": 1_000_000}
_REQUESTS |= dict.fromkeys(("compiled", "etcd_api", "only_peers", "spread_reads", "locks", "state", "sustained"))
_NETWORK = {"json": None, "rounds": 1, "situations": SITUATIONS, "engines": [], "tls": None, "logs": None}

WORKLOADS: dict[str, tuple[str, dict[str, object]]] = {
    "page": ("all commands of docs/reference/benchmarks.md", {"sections": [], "baseline": None}),
    "requests": ("writes, reads, watches, locks and failover (the default)", _LOOPS | _OTHERS | _REQUESTS),
    "production": ("the etcd port and etcd under Kubernetes' load", _ROUNDS | {"secs": 10.0, "baseline": None, "compiled": None}),
    "expensive": ("a light client beside expensive requests", _OTHERS | {"json": None, "quick": False, "secs": 2.0, "loads": []}),
    "network": ("thin links, packet loss and firewalls between separate hosts", _OTHERS | _NETWORK),
    "idle": ("the CPU time of idle clusters", _ROUNDS | _OTHERS | {"rounds": 3, "secs": 10.0, "counts": [1, 1_000]}),
    "keys": ("ten million keys", {"count": 10_000_000, "secs": 5.0}),
    "clients": ("5,000 connected clients", {"count": 5_000, "secs": 10.0, "ttl": 10.0}),
    "groups": ("100 and 1,000 groups", {"counts": [100, 1_000], "secs": 8.0, "large_mib": 640}),
    "unfinished": ("a failover with 50,000 unfinished transactions", {"count": 50_000}),
    "sagas": ("50,000 waiting runs of a durable saga", {"count": 50_000, "secs": 20.0}),
    "transactions": ("XA, AT mode and sagas on PostgreSQL", _LOOPS | {"workloads": TRANSACTIONS}),
    "features": ("queues, sagas, transactions, limits and commands against Python libraries", _ROUNDS | {"loads": []}),
    "messages": ("transactional messages", _ROUNDS | {"rounds": 3, "secs": 1.0, "in_flight": [64]}),
    "outbox": ("the outbox on PostgreSQL", {"json": None, "count": 30_000}),
    "threads": ("the synchronous API, the asyncio client and kazoo", _ROUNDS | {"rounds": 9, "secs": 1.0}),
    "local": ("rate limiters, circuit breakers and hashing against libraries from PyPI", _ROUNDS),
    "embedded": ("an embedded node", _ROUNDS | {"rounds": 3, "secs": 2.0, "in_flight": [1, 64]}),
    "backups": ("backup and restore", {"count": 1_000_000, "rounds": 2}),
    "security": ("TLS and roles", _ROUNDS | {"rounds": 15, "secs": 0.5, "in_flight": [1, 64, 256], "count": 400}),
    "starts": ("the start-up time of commands and nodes", _ROUNDS | {"rounds": 15, "baseline": None}),
}
"""The summary of each workload, and the options that it accepts with their defaults."""
