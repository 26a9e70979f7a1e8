"""However many clients there are, and whatever they send or leave unread, the client port's time and memory are bounded."""

import asyncio
import gc
import tracemalloc
import weakref
from collections.abc import Callable

import pytest

from quorate.cluster.replica.applying import Applier
from quorate.cluster.replica.reading import Read
from quorate.cluster.scheduler import READS_MAX, Scheduler
from quorate.cluster.wire.budgets import MIB, PROGRESS_S, Budgets
from quorate.cluster.wire.dispatch import pack
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.paced import CHUNK_BYTES, FLUSHES_MAX, READ_AHEAD_BYTES
from quorate.cluster.wire.rpc import ServerConnection
from quorate.cluster.wire.stream import StreamFlusher
from quorate.protocols.core import Configuration
from quorate.protocols.core.machine import ExtendedMachine, MachineHooks
from quorate.protocols.shared.sessions import Sessions
from tests.deterministic.cluster.kv.serving import Wire
from tests.support.clocks import spin
from tests.support.waiting import until

LARGE = 300_000


class Client(Wire):
    """The transport of a client that reads `window_bytes` more."""

    def __init__(self, node: Node, window_bytes: int = 1 << 40) -> None:
        super().__init__()
        self.node, self.window_bytes, self.is_read, self.frames = node, window_bytes, True, []
        self.connection = ServerConnection(node.methods, outbox=node.outbox, budgets=node.budgets)
        self.connection.connection_made(self)

    def write(self, data: bytes) -> None:
        assert len(data) <= CHUNK_BYTES
        self.node.work()
        self.unpacker.feed(data)
        self.frames += self.unpacker
        self.window_bytes -= len(data)
        if self.window_bytes < 0:
            self.connection.pause_writing()

    def read(self, size_bytes: int = 1 << 40) -> None:
        self.window_bytes = size_bytes
        self.connection.resume_writing()

    def pause_reading(self) -> None:
        self.is_read = False

    def resume_reading(self) -> None:
        self.is_read = True

    def close(self) -> None:
        self.closed = True
        asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)

    abort = close

    def ask(self, method: str, parameter: object, count: int = 1) -> Client:
        self.connection.data_received(b"".join(pack((0, id, method, [parameter])) for id in range(count)))
        return self

    async def upload(self, data: bytes) -> None:
        for start in range(0, len(data), CHUNK_BYTES):
            await until(lambda: self.is_read)
            self.connection.data_received(data[start : start + CHUNK_BYTES])


class Node(ExtendedMachine):
    """A client port and its state machine. A query names the size of its result, and each unit of work takes 0.1 ms."""

    def hooks(self) -> MachineHooks:
        return MachineHooks(start_command=lambda entry: b"", start_query=self.start_query)

    def __init__(self, step_count: int = 0) -> None:
        self.work_count = self.view_count = 0
        self.step_count = step_count
        self.outbox = StreamFlusher()
        self.budgets = Budgets(Scheduler(lambda: self.work_count / 10_000), 0)
        self.budgets.unsent.bytes_max, self.budgets.unsent.room_bytes = 8 * MIB, 2 * MIB
        self.applier = Applier(Sessions(self), Configuration(), bool, bool, print, self.budgets.scheduler)
        self.methods = {
            "read": Method(lambda connection, id, size: self.applier.reads.answer(Read(connection, id, b"%d" % size)), (int,)),
            "barrier": Method(lambda connection, id, size: self.applier.reads.add(0, [Read(connection, id, b"%d" % size)]), (int,)),
            "write": Method(lambda connection, id, size: connection.reply(id, bytes(size)), (int,)),
            "put": Method(lambda connection, id, data: connection.reply(id, len(data)), (bytes,)),
        }

    def work(self) -> None:
        self.work_count += 1

    def start_query(self, query: bytes):
        self.work()
        return self._steps(int(query)) if self.step_count else bytes(int(query))

    def _steps(self, size_bytes: int):
        self.view_count += 1
        try:
            for _ in range(self.step_count):
                self.work()
                yield
            return bytes(size_bytes)
        finally:
            self.view_count -= 1

    async def most_work_until(self, is_done: Callable[[], object]) -> int:
        """Returns the most work in one iteration of the event loop."""
        most_count, counted = self.work_count, self.work_count
        for _ in range(10_000):
            if is_done():
                return most_count
            await asyncio.sleep(0)
            most_count, counted = max(most_count, self.work_count - counted), self.work_count
            assert self.view_count <= READS_MAX
        raise AssertionError("the work has not ended")


@pytest.mark.parametrize("method", ["read", "barrier"])
@pytest.mark.parametrize(("client_count", "count"), [(1, 1_000), (300, 2)])
async def test_a_flood_of_requests_is_served_in_order_over_many_iterations(method: str, client_count: int, count: int) -> None:
    node = Node()
    clients = [Client(node).ask(method, 1, count) for _ in range(client_count)]
    node.applier.run()

    assert await node.most_work_until(lambda: all(len(each.frames) == count for each in clients)) <= 130
    assert all(list(range(count)) == [frame[1] for frame in each.frames] and each.is_read for each in clients)


@pytest.mark.parametrize("renewal", ["single", "behind a write", "tunnel"])
async def test_a_renewal_does_not_wait_for_the_turns_of_other_clients(renewal: str) -> None:
    node = Node()
    node.methods["keep_alive"] = node.methods["write"]
    crowd, client = [Client(node).ask("read", 1) for _ in range(1_000)], Client(node)
    if renewal == "tunnel":
        client.connection._give_priority()
    if renewal != "single":
        client.ask("write", 1)
    if renewal != "tunnel":
        client.ask("keep_alive", 1)
    await node.most_work_until(lambda: len(client.frames) == 1 + (renewal == "behind a write"))

    assert sum(len(each.frames) for each in crowd) < 200


async def test_many_clients_are_written_to_and_disconnected_over_many_iterations() -> None:
    node = Node()
    clients = [Client(node) for _ in range(2 * FLUSHES_MAX)]
    for client in clients:
        client.connection.notify("news", [])
        client.connection.at_end.append(node.work)
    assert await node.most_work_until(lambda: all(each.frames for each in clients)) <= FLUSHES_MAX + 50

    node.work_count = 0
    for client in clients:
        client.close()
    assert await node.most_work_until(lambda: node.work_count == len(clients)) <= 100


@pytest.mark.parametrize("step_count", [0, 15])
async def test_large_reads_wait_for_memory_and_small_ones_do_not(step_count: int) -> None:
    node = Node(step_count)
    slow = [Client(node, 0).ask("read", LARGE, 2) for _ in range(20)]
    await asyncio.sleep(PROGRESS_S / 4)
    light = Client(node).ask("read", 100)
    await node.most_work_until(lambda: light.frames)
    assert MIB < node.budgets.unsent.used_bytes <= 2 * MIB + READS_MAX * LARGE

    for client in slow:
        client.read()
    await node.most_work_until(lambda: all(len(each.frames) == 2 for each in slow))
    assert {LARGE} == {len(frame[3]) for each in slow for frame in each.frames}
    assert (0, 0) == (node.budgets.unsent.used_bytes, node.budgets.received.used_bytes)


async def test_a_client_that_does_not_read_is_disconnected_only_when_another_needs_the_memory() -> None:
    node = Node()
    reading, stalled = Client(node, 0).ask("write", 2 * MIB), Client(node, 0).ask("write", 2 * MIB)
    await asyncio.sleep(10 * PROGRESS_S)
    assert not stalled.closed

    waiting = Client(node).ask("read", LARGE)
    for _ in range(4):
        reading.read(100_000)
        await asyncio.sleep(PROGRESS_S / 2)
    assert (True, False, 1) == (stalled.closed, reading.closed, len(waiting.frames))


async def test_the_result_of_a_write_that_does_not_fit_is_reported_as_uncertain() -> None:
    node = Node()
    clients = [Client(node, 0).ask("write", MIB) for _ in range(10)]
    await until(lambda: clients[-1].frames)

    assert "Uncertain" == clients[-1].frames[0][2][0]
    assert not any(each.closed for each in clients)


async def test_a_closed_connection_ends_its_long_reads_and_is_freed_without_the_cyclic_collector() -> None:
    node = Node(step_count=100_000)
    gc.disable()
    try:
        client = Client(node).ask("read", 1, 3)
        reference = weakref.ref(client.connection)
        assert 1 == node.view_count
        client.close()
        del client
        await node.most_work_until(lambda: not node.view_count and reference() is None)
    finally:
        gc.enable()


async def test_unfinished_requests_are_bounded_and_do_not_lock_out_a_large_one() -> None:
    node, frame = Node(), pack((0, 1, "put", [bytes(MIB)]))
    node.budgets.received.bytes_max = node.budgets.received.room_bytes = 4 * MIB
    stalled, honest = [Client(node) for _ in range(12)], Client(node)
    uploads = [asyncio.create_task(each.upload(frame[:-1])) for each in stalled]
    await asyncio.sleep(PROGRESS_S / 2)
    assert sum(each.done() for each in uploads) <= 3 and not any(each.closed for each in stalled)

    await asyncio.gather(honest.upload(frame), *uploads)
    assert [[1, 1, None, MIB]] == await until(lambda: [frame for frame in honest.frames if frame[1] >= 0])
    assert {"Overloaded"} == {frame[2][0] for each in stalled for frame in each.frames if frame[1] >= 0}


async def test_a_request_with_too_many_values_is_refused() -> None:
    client = Client(Node()).ask("put", [[[[]] * 200] * 200] * 2)

    assert "TooLarge" == (await until(lambda: client.frames))[0][2][0]


async def test_the_beginning_of_a_deeply_nested_request_holds_only_its_bytes() -> None:
    client = Client(Node())
    tracemalloc.start()
    try:
        client.connection.data_received(b"\xdc\x01\x00" * 1_000)
        assert tracemalloc.get_traced_memory()[0] < 100_000
    finally:
        tracemalloc.stop()


async def test_the_parts_of_a_request_take_several_turns_but_precede_later_requests():
    node = Node()
    node.methods["split"] = Method(lambda connection, id, count: connection.serve_parts([node.work] * count), (int,))
    node.methods["count"] = Method(lambda connection, id: connection.reply(id, node.work_count), ())
    client = Client(node)

    client.connection.data_received(pack((0, 1, "split", [500])) + pack((0, 2, "count", [])))

    assert await node.most_work_until(lambda: client.frames) < 100
    assert [[1, 2, None, 500]] == client.frames


async def test_a_client_whose_pings_wait_behind_a_large_request_keeps_hearing_from_the_node(monkeypatch):
    monkeypatch.setattr("quorate.cluster.wire.paced.BUSY_S", 0)
    node = Node()
    node.methods["slow"] = Method(lambda connection, id, size: connection.hold(id, size), (int,))
    client = Client(node).ask("slow", 2 * MIB).ask("put", bytes(READ_AHEAD_BYTES))

    await until(lambda: len(client.frames) > 1)

    client.close()
    assert {(1, -3, None, None)} == set(map(tuple, client.frames))


async def test_a_waiting_client_that_is_still_read_gets_one_sign_of_life_for_each_ping(monkeypatch):
    monkeypatch.setattr("quorate.cluster.wire.paced.BUSY_S", 0)
    node = Node()
    node.methods["slow"] = Method(lambda connection, id, size: connection.hold(id, size), (int,))
    client = Client(node).ask("slow", 2 * MIB)
    await spin()
    for count in (1, 2, 3):
        client.ask("put", b"ping")
        await spin()

        assert client.is_read and [[1, -3, None, None]] * count == client.frames


async def test_a_request_that_waits_for_its_turn_is_served_although_its_client_has_stopped_sending():
    node = Node()
    client = [Client(node).ask("read", 1, 50) for _ in range(10)][-1]

    assert client.connection.eof_received()
    await until(lambda: client.closed)
    assert list(range(50)) == [frame[1] for frame in client.frames[:50]]
    assert not Client(node).connection.eof_received()


async def test_a_response_does_not_wait_for_the_requests_of_a_crowd():
    node = Node()
    crowd = [Client(node).ask("read", 1) for _ in range(3 * FLUSHES_MAX)]
    answered = [Client(node) for _ in range(FLUSHES_MAX + 1)]
    for client in answered:
        client.connection.notify("news", [])
    await node.most_work_until(lambda: answered[-1].frames)

    assert not crowd[FLUSHES_MAX].frames


async def test_many_renewals_are_confirmed_over_many_iterations():
    node = Node()
    client = Client(node)
    node.budgets.scheduler.start(node.applier.reads.confirm([Read(client.connection, id, b"1") for id in range(1_000)]))

    assert await node.most_work_until(lambda: len(client.frames) == 1_000) <= 130
    assert 0 == node.applier.reads.count


async def test_a_request_behind_unread_responses_is_served_although_its_client_has_stopped_sending():
    client = Client(Node(), window_bytes=0).ask("write", 2 * MIB)
    await spin()
    client.ask("put", b"last")
    await spin()

    assert client.connection.eof_received()
    client.read()
    await until(lambda: client.closed)
    assert [1, 0, None, 4] == client.frames[1]
