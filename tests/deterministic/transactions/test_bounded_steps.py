"""The largest requests to the coordinator and to topics are refused, paged, or carried out in short steps."""

from collections.abc import Callable
from itertools import pairwise
from types import SimpleNamespace

import pytest
from msgpack import packb, unpackb

from quorate.errors import BadRequest
from quorate.protocols.core import Entry, Kind
from quorate.steps import Steps
from quorate.testkit.node_simulator.cluster import quiet_cluster
from quorate.transactions.application.topics.administration import TopicsAdministration
from quorate.transactions.application.topics.topics import COMMAND_BYTES
from quorate.transactions.model import commands
from quorate.transactions.model.encoding import STEP_ITEMS, ResultTag, stamped
from quorate.transactions.model.records import GROUP, KEYS_MAX, Branch, BranchState, Mode, registration
from quorate.transactions.model.resources import TOPICS
from quorate.transactions.model.topics import operations
from quorate.transactions.model.topics.records import COMMAND_OPERATIONS, FAILURES_MAX
from quorate.transactions.node.broker import permissions
from quorate.transactions.node.broker.machine import DEAD_BYTES_MAX, TopicsMachine
from quorate.transactions.node.coordinator.driver import COUNTED_PER_STEP, PhaseTwoDriver
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from tests.support.transactions.topics.topic_log import NOW_MS, gid, row

BRANCH = registration(Branch("b", Mode.AT, "db"))
JOIN = operations.Join("t", "g").row


def entry(command: object) -> Entry:
    return Entry(1, 1, 1, Kind.COMMAND, stamped(NOW_MS, packb(command)))


def largest_change(steps: Steps[bytes], count: Callable[[], int]) -> int:
    return max(abs(after - before) for before, after in pairwise([count(), *(count() for _ in steps), count()]))


def lock(number: int, keys: list[bytes]) -> Entry:
    return entry(commands.Lock(gid(number), "w", 1_000, 2, BRANCH, keys).row)


def topic_with(count: int, body: object = None, failure_count: int = 0) -> TopicsMachine:
    machine = TopicsMachine()
    failures = [(sequence + 1, before, 0, "") for sequence in range(count) for before in range(failure_count)]
    send = operations.Send([row(str(number), "t", body=body) for number in range(count)])
    machine.apply(entry([JOIN, send.row, operations.Fail("t", "g", 0, failures).row]))
    return machine


@pytest.mark.parametrize(
    ("group", "method", "command"),
    [
        (TOPICS, "topics_write", [JOIN] * (COMMAND_OPERATIONS + 1)),
        (TOPICS, "topics_write", [[[]] * 200_000]),
        (GROUP, "transactions_write", commands.Finish([[0] * 1_000] * 30).row),
    ],
)
def test_an_oversized_command_is_refused_by_its_service_and_by_propose(group: str, method: str, command: object) -> None:
    with quiet_cluster(1) as cluster:
        client, process = cluster.client("caller")

        async def work() -> None:
            with pytest.raises(BadRequest, match="at most"):
                await client.group(group).call(method, packb(command), timeout=5, repeatable=True)
            with pytest.raises(BadRequest, match="at most"):
                await client.group(group).propose(entry(command).data, timeout=5)

        cluster.run(process.spawn(work()))


def test_the_largest_commands_of_clients_are_admitted() -> None:
    send = operations.Send([row("i", "t")] * 1_000).row
    assert TopicsMachine().effort_of(entry([send] * (COMMAND_BYTES // len(packb(send)))).data) > 1_000
    TopicsMachine().effort_of(entry([JOIN] * COMMAND_OPERATIONS).data)
    CoordinatorMachine().effort_of(lock(1, [b"key"] * KEYS_MAX).data)


@pytest.mark.parametrize("kind", [TopicsMachine, CoordinatorMachine])
def test_a_short_command_and_a_query_of_many_arrays_are_rejected(kind: type[TopicsMachine | CoordinatorMachine]) -> None:
    assert b"not a command" in kind().apply(Entry(1, 1, 1, Kind.COMMAND, b"x"))
    with pytest.raises(BadRequest):
        kind().query(packb([[]] * 20_000))


def test_only_a_batch_for_thousands_of_topics_needs_the_whole_group() -> None:
    few, many = ([operations.Send([row("i", str(number % count)) for number in range(1_000)]).row] * 5 for count in (3, 1_000))
    assert 3 == len(list(permissions.of_command(packb(few))))
    assert (permissions.READS_ALL, permissions.WRITES_ALL) == permissions.of_command(packb(many))


def test_each_operation_and_each_topic_of_an_overview_takes_a_step() -> None:
    machine = TopicsMachine()
    assert 1 == largest_change(
        machine.start_command(entry([operations.Join(name, "g").row for name in "abc"])), lambda: len(machine.topics)
    )
    assert [None] * 3 == list(machine.start_query(packb(operations.GetOverview(1).row)))


def test_failures_and_acknowledgements_take_steps_that_leave_a_frozen_state_unchanged() -> None:
    machine, sequences = topic_with(1_000), list(range(1, 1_001))
    failed = machine.topics["t"].groups["g"].failed
    for operation in operations.Fail("t", "g", 0, [(each, 0, 0, "") for each in sequences]), operations.Acknowledge("t", "g", 0, sequences):
        before, encode = list(machine.freeze()()), machine.freeze()
        assert STEP_ITEMS == largest_change(machine.start_command(entry([operation.row])), failed.__len__)
        assert before == list(encode())


async def test_large_dead_letters_are_read_in_pages() -> None:
    machine = topic_with(20, bytes(250_000), FAILURES_MAX)

    async def query(data: bytes, timeout: float) -> bytes:
        result = machine.query(data)
        assert len(result) <= DEAD_BYTES_MAX
        return result

    topics = TopicsAdministration(SimpleNamespace(group=lambda _: SimpleNamespace(query=query)), "w", str)
    assert list(range(1, 19)) == [each.message.sequence for each in await topics.dead_letters("t", "g", limit=18)]


def test_a_dead_letter_that_is_named_twice_is_dropped_once() -> None:
    assert [[ResultTag.OK, 1]] == unpackb(topic_with(2, None, FAILURES_MAX).apply(entry([operations.Drop("t", "g", [1, 1]).row])))


@pytest.mark.parametrize("commit", [True, False])
def test_row_locks_are_released_in_steps_but_at_once_for_readers(commit: bool) -> None:
    machine, keys = CoordinatorMachine(), [b"%d" % number for number in range(3 * STEP_ITEMS)]
    machine.apply(lock(1, keys))
    machine.apply(lock(2, [b"other"]))
    query, decide = (
        commands.FindLockConflict(gid(3), [*keys, b"other"]),
        commands.Decide(gid(1), commit, ["b"], [] if commit else ["b"], ""),
    )

    seen = [
        (len(machine.locks), query.result(unpackb(machine.query(packb(query.row)))).gid) for _ in machine.start_command(entry(decide.row))
    ]

    assert [(count * STEP_ITEMS + 1, gid(2)) for count in (3, 2, 1)] == seen
    assert [None] * 3 == list(machine.start_query(packb(query.row)))


def test_requests_for_many_transactions_take_steps_or_pages() -> None:
    machine, gids = CoordinatorMachine(), list(map(gid, range(2 * COUNTED_PER_STEP)))
    large = registration(Branch("b", Mode.ACTION, "", arguments=bytes(65_000)))
    batch = commands.Command.BATCH, [commands.Begin(each, "w", 1_000, 2, [large]).row for each in gids]
    expire = commands.Expire([(each, "w") for each in gids])
    finish = commands.Finish([(each, "b", BranchState.ROLLED_BACK, "") for each in gids])

    assert 1 == largest_change(machine.start_command(entry(batch)), machine.unfinished.__len__)
    assert 0 < len(unpackb(machine.query(packb(commands.ListUnfinished("", 1_000).row)))[1]) < len(gids)
    assert 1 == largest_change(machine.start_command(entry(expire.row)), lambda: sum(machine.counts.values()))
    assert [None] * 2 == list(PhaseTwoDriver(machine, 0).retry(0))
    assert 1 == largest_change(machine.start_command(entry(finish.row)), machine.unfinished.__len__)


def test_large_publications_do_not_take_the_message_ids_beyond_their_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorate.transactions.node.broker.machine.IDS_MAX", 10)

    assert 10 == len(topic_with(50).ids)


def test_the_longest_redelivery_delay_fits_in_a_snapshot() -> None:
    machine = topic_with(1)
    machine.apply(entry([operations.Fail("t", "g", 0, [(1, 0, (1 << 64) - 1, "postponed")]).row]))

    assert b"postponed" in b"".join(machine.freeze()())
