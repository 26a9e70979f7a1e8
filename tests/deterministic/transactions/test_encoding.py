"""The bytes of commands, queries, results and snapshots never change, because logs store them and other releases read them.

encoding.txt has what the clients and state machines of release 0.2 exchange in these two scenarios. Do not regenerate it.
"""

from contextlib import suppress
from pathlib import Path

import pytest
from msgpack import packb

from quorate.protocols.core import Entry, Kind, StateMachine
from quorate.protocols.shared.sessions import Status
from quorate.transactions.application.topics.administration import TopicsAdministration
from quorate.transactions.application.topics.topics import ConsumerLoop
from quorate.transactions.model.administration import Administration
from quorate.transactions.model.commands import Expire, Expiry, ListUnfinished, Register, Registered
from quorate.transactions.model.encoding import ResultTag, stamped
from quorate.transactions.model.errors import Closed
from quorate.transactions.model.records import Branch, BranchState, Mode, row_key
from quorate.transactions.model.topics.operations import Hold, Join, Publish, Send
from quorate.transactions.model.topics.records import FAILURES_MAX, Failure
from quorate.transactions.node.broker.machine import TopicsMachine
from quorate.transactions.node.coordinator.machine import CoordinatorMachine

NOW_MS = 1_700_000_000_000
FIRST, SECOND, THIRD, UNKNOWN = (f"{NOW_MS:012x}{number:020x}" for number in range(4))
FORGOTTEN = "0" * 32


class Recorder:
    """A client whose requests go straight to a state machine. It keeps a line for each request and its result."""

    def __init__(self, machine: StateMachine) -> None:
        self.machine = machine
        machine.version = machine.earlier_versions.get(3, 0)
        self.lines: list[str] = []

    def group(self, name: str) -> Recorder:
        return self

    async def call(self, method: str, command: bytes = b"", **options: object) -> object:
        if method == "topics_databases":
            return []
        result = self.machine.apply(Entry(1, 1, 1, Kind.COMMAND, stamped(NOW_MS, command)))
        self.lines.append(f"command {command.hex()} {result.hex()}")
        return bytes((Status.DONE,)) + result

    async def query(self, query: bytes, **options: object) -> bytes:
        result = self.machine.query(query)
        self.lines.append(f"query {query.hex()} {result.hex()}")
        return result

    def snapshot(self) -> None:
        data, restored = b"".join(self.machine.freeze()()), type(self.machine)()
        list(restored.restore([data]))
        assert data == b"".join(restored.freeze()())
        self.lines.append(f"snapshot {data.hex()}")


async def coordinator() -> list[str]:
    client = Recorder(CoordinatorMachine())
    log = Administration(client, lambda size: "w")
    xa, at = Branch("a", Mode.XA, "bank", "f", b"1", b"2", "w", "t"), Branch("b", Mode.AT, "shop")
    keys = [row_key("shop", "stock", [7])]
    await log.open()
    await log.begin(FIRST, [xa], phases=2, lasts=5)
    await log.register(FIRST, [xa._replace(id="c")], timeout=1)
    client.snapshot()
    for gid, lasts in (FIRST, None), (SECOND, 5):
        await log.lock(gid, at, keys, lasts=lasts, phases=3, timeout=1)
        await log.taken(gid, keys, timeout=1)
    await log.locks()
    client.snapshot()
    await log.decide(FIRST, commit=True, ready=["a"], refused=["c"], timeout=1)
    await log.report(FIRST, Branch("b", Mode.AT, "b"), BranchState.COMMITTED, "", commit=False)
    await log.show(FIRST)
    await log.resolve(FIRST, "b", "by hand")
    await log.commit(THIRD, [xa], timeout=1)
    await client.call("", packb(Expire([Expiry(SECOND, "w")]).row))
    await client.query(packb(ListUnfinished("", 1).row))
    for gid in THIRD, SECOND, UNKNOWN, FORGOTTEN:
        await log.known(gid)
        with suppress(Closed):
            await log.register(gid, [at], timeout=1)
    await log.decide(UNKNOWN, commit=False, reason="no", timeout=1)
    for malformed in [2, FIRST], [5, [[FIRST]]], [99]:
        await client.call("", packb(malformed))
    return client.lines


async def topics() -> list[str]:
    client = Recorder(TopicsMachine())
    log = TopicsAdministration(client, "w", lambda size: "m")
    await log.write(Join("t", "g"))
    await log.write(Send([log.row("t", 1, "k", "")]))
    await log.write(Hold(FIRST, "w", "shop", 9, [log.row("t", 2, "", "n")]))
    await log.write(Publish(SECOND, [log.row("t", 3, "", "o")]))
    consuming = ConsumerLoop(log, "t", "g", 1, 60)
    for earlier_count in range(FAILURES_MAX):
        log.settle(consuming, Failure(1, earlier_count, -1, "no"))
    log.settle(consuming, 2)
    await log._flush()
    client.snapshot()
    await log.status()
    await log.dead_letters("t", "g")
    await log.revive("t", "g", [1])
    await log.drop("t", "g")
    await log.resolve(FIRST, publish=True)
    for gid in FIRST, UNKNOWN, FORGOTTEN:
        await log.settle_transaction(gid)
    await log.write(Hold(UNKNOWN, "w", "", 9, []))
    await log.replay("t", "g", since_ms=NOW_MS)
    await log.keep("t", ms=1, count=2, size=3)
    await log.forget("t", "g")
    await client.call("", packb([[3, THIRD, True], [3, FIRST], [1, [["t"]]], [99]]))
    return client.lines


@pytest.mark.parametrize(("scenario", "section_index"), [(coordinator, 0), (topics, 1)])
async def test_requests_results_and_snapshots_have_the_bytes_of_earlier_releases(scenario, section_index: int) -> None:
    sections = Path(__file__).with_name("encoding.txt").read_text().split("\n\n")

    assert sections[section_index].splitlines() == await scenario()


def test_a_field_that_a_later_release_appends_to_a_plain_result_is_ignored() -> None:
    result = Register(FIRST, []).result([ResultTag.OK, 20, 10, "later"])

    assert (Registered, 20, 10) == (type(result), result.deadline_ms, result.began_ms)
