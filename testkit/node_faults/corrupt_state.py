"""Corrupts the state of one replica in memory, as faulty hardware or a bug in an apply path would."""

from collections.abc import Callable

from quorate.cluster.kv.store import make_record
from quorate.cluster.kv.watch_rpc import machine_of
from quorate.cluster.replica.replica import Replica
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import audited
from quorate.cluster.wire.rpc import ServerConnection

KEY = b"\0corrupt-state"
"""The key that is corrupted by default. No workload reads it, because a replica serves a wrong value until a check has found it."""


def corrupt_state(replica: Replica, key: bytes = KEY) -> None:
    """Changes or invents the value of a key, without a log entry or a new revision."""
    store = machine_of(replica).store
    if (old := store.records.get(key)) is None:
        store.index.add(key)
    store.records[key] = make_record(f"corrupted on {replica.node}".encode(), 1, old, 0)


def state_fault_methods(replica_of: Callable[[str], Replica]) -> dict[str, Method]:
    def corrupt(connection: ServerConnection, id: int, group: str) -> None:
        corrupt_state(replica_of(group))
        connection.reply(id, None)

    return {"fault_state": Method(corrupt, (str,), audited("fault: state"))}
