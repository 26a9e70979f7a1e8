"""Who holds and who waits, in a whole cluster, and who waits in a circle."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby

from quorate.cluster.client.transaction import create_revision
from quorate.cluster.runtime.services import Fact
from quorate.cluster.service import commands
from quorate.cluster.service.commands import KeyValue, RangeResult
from quorate.cluster.service.keyvalue import KeyValueMachine
from quorate.primitives.places.keys import ahead, queue_of
from quorate.primitives.places.place import PREFIX, Contender
from quorate.primitives.places.store import Store

KINDS = ("lock", "semaphore", "election")
LISTED_MAX = 20_000
"""Contenders: more are not read."""
GLANCED_MAX = 1_000
"""The same where a node looks at them each second: that takes it some milliseconds."""


@dataclass(frozen=True, slots=True)
class Line:
    """One name, and its queue, the oldest first."""

    kind: str
    name: str
    queue: Sequence[tuple[bytes, Contender]]

    holder_count: int

    @property
    def holders(self) -> list[Contender]:
        return [each for _, each in self.queue[: self.holder_count]]

    @property
    def waiting(self) -> list[Contender]:
        return [each for _, each in self.queue[self.holder_count :]]


@dataclass(frozen=True, slots=True)
class Wait:
    """Part of a circle: who waits in this line, and for whom."""

    line: Line
    who: Contender
    blocker: Contender


async def survey(store: Store) -> tuple[list[Line], bool]:
    """All lines, and whether there are more."""
    items: list[KeyValue] = []
    for kind in KINDS:
        start, end = commands.prefix(f"{PREFIX}{kind}/".encode())
        while len(items) < LISTED_MAX:
            found = await store.range(start, end)
            items += found.items
            if not found.more:
                break
            start = found.items[-1].key + b"\0"
        else:
            return _lines(items), True
    return _lines(items), False


def fact(machine: KeyValueMachine, *, with_names: bool = True) -> Fact:
    """Summarizes the locks that one replica knows. `with_names` adds the most contended lock and its holder."""
    start, end = commands.prefix(f"{PREFIX}lock/".encode())
    found = commands.decode_range(machine.query(commands.encode(commands.range(start, end, limit=GLANCED_MAX))))
    lines = _lines(found.items)
    waiting_count = sum(len(line.waiting) for line in lines)
    how = f"{len(lines):,}{' or more' if found.more else ''} held" if lines else "none is held"
    if waiting_count:
        how += f", {waiting_count:,} waiting"
    if waiting_count and with_names:
        longest = max(lines, key=lambda line: len(line.waiting))
        how += f", most for {longest.name}, held by {longest.holders[0].who}"
    return Fact("Locks", how)


def _lines(items: Sequence[KeyValue]) -> list[Line]:
    found = []
    for name, of_name in groupby(items, key=lambda item: item.key.rpartition(b"\0")[0]):
        if queue := queue_of(RangeResult(0, 0, False, tuple(of_name))):
            kind, _, rest = name.decode("utf-8", "backslashreplace").removeprefix(PREFIX).partition("/")
            found.append(line(kind, rest, queue))
    return found


def line(kind: str, name: str, queue: Sequence[tuple[bytes, Contender]]) -> Line:
    """Behind the first that has to wait everybody has to."""
    holder_count = next((place for place, (_, each) in enumerate(queue) if ahead(queue[:place], each)), len(queue))
    return Line(kind, name, queue, holder_count)


async def take_away(store: Store, line: Line) -> None:
    """From those that hold it. They are told, and the next ones get in."""
    for key, holder in line.queue[: line.holder_count]:
        await store.transaction([create_revision(key).equals(holder.token)], [commands.delete(key)])


def circles(lines: Sequence[Line]) -> list[list[Wait]]:
    """Each deadlock once: a task waits for one that waits for another, and so on, back to the first.

    Whoever does not wait will let go some day. Then those can go on who only wait for such, and so on; the rest waits for ever."""
    stuck = {each.task for line in lines for each in line.waiting if each.task}
    count = -1
    while count != len(stuck):
        count = len(stuck)
        for line in lines:
            for each, older in _stuck(line, stuck):
                if not ahead(older, each):
                    stuck.discard(each.task)
    following: dict[str, Wait] = {}
    for line in lines:
        for each, older in _stuck(line, stuck):
            blocker = next(other for _, other in older if not (each.is_shared and other.is_shared))
            following[each.task] = Wait(line, each, blocker)
    found = []
    seen: set[str] = set()
    for task in following:
        path: list[str] = []
        while task not in seen:
            seen.add(task)
            path.append(task)
            task = following[task].blocker.task
        if task in path:
            found.append([following[each] for each in path[path.index(task) :]])
    return found


def _stuck(line: Line, tasks: set[str]) -> Iterator[tuple[Contender, list[tuple[bytes, Contender]]]]:
    """Those of these tasks that wait in this line, each with the older ones of these tasks. The caller may take tasks out meanwhile."""
    older: list[tuple[bytes, Contender]] = []
    for place, (key, each) in enumerate(line.queue):
        if place >= line.holder_count and each.task in tasks:
            yield each, older
        if each.task in tasks:
            older.append((key, each))
