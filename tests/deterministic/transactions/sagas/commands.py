"""Applies the commands of durable sagas to a coordinator's state machine."""

from msgpack import packb, unpackb

from quorate.protocols.core import Entry, Kind
from quorate.transactions.model.encoding import stamped
from quorate.transactions.model.sagas.commands import StartRun

NOW_MS = 1_700_000_000_000


def start(number, worker="a.1"):
    return StartRun(f"{NOW_MS:012x}{number:020x}", f"shop/order/{number}", 1, b"", 3_600_000, 200_000, "", worker)


def apply(machine, command, now_ms=NOW_MS):
    return unpackb(machine.apply(Entry(1, 1, 1, Kind.COMMAND, stamped(now_ms, packb(command.row)))))


def snapshot(machine):
    return b"".join(machine.freeze()())
