"""The coordinator's rules, by seed: commands come twice, late and in any order, as a network and impatient clients deliver them.

Each rule is removed in turn, and a seed must then find a violation.
"""

from random import Random

import pytest
from msgpack import packb, unpackb

from quorate.protocols.core import Entry, Kind
from quorate.transactions.model.commands import Command, LockConflict, Query
from quorate.transactions.model.encoding import ResultTag, stamped
from quorate.transactions.model.records import KEYS_MAX, BranchState, Mode, State
from quorate.transactions.model.sagas.records import STRICT_VERSION
from quorate.transactions.node.coordinator.decisions import BRANCHES_MAX
from quorate.transactions.node.coordinator.log_clock import TICK_INTERVAL_MS
from quorate.transactions.node.coordinator.machine import CoordinatorMachine
from quorate.transactions.node.coordinator.outcomes import RETAINED_MAX, RETENTION_MS

NOW_MS = 1_700_000_000_000
SEEDS = range(300)
ROWS = [b"r1", b"r2", b"r3"]
REGISTERED, ALL = 4, 6
"""Numbers of transactions: those that the log knows from their begin, and with them those that it learns of by their decision."""


def gid(number: int, began_ms: int = NOW_MS) -> str:
    return f"{began_ms:012x}{number:020x}"


def branch(name: str) -> tuple[object, ...]:
    return name, Mode.XA, name, "", b"", b"", "w1", ""


def writing_branch(name: str) -> tuple[object, ...]:
    return name, Mode.AT, "shop", "", b"", b"", "w1", ""


class Log:
    """One replica, and the timestamp of its commands."""

    def __init__(self) -> None:
        self.machine = CoordinatorMachine()
        self.now_ms = NOW_MS
        self.index = 0

    def write(self, *command: object) -> list[object]:
        self.index += 1
        entry = Entry(self.index, 1, self.index, Kind.COMMAND, stamped(self.now_ms, packb(command)))
        answer: list[object] = unpackb(self.machine.apply(entry))
        return answer

    def ask(self, *query: object) -> list[object]:
        answer: list[object] = unpackb(self.machine.query(packb(query)))
        return answer


FIRST_SNAPSHOT = (
    "9501a263310200019299d9203031386263666535363830303030303030303030303030303030303030303032a27731cf0000018bcfe56800cf0000018bcfe57b"
    "8802919aa16101a161a0c400c400a27731a000a001cf0000018bcfe56800a099d9203031386263666535363830303030303030303030303030303030303030303033"
    "a27731cf0000018bcfe56800cf0000018bcfe57b8802919aa16101a161a0c400c400a27731a000a00000a09192d920303138626366653536383030303030303030"
    "3030303030303030303030303031cf000003179fcad000"
)
"""One transaction rolled back, one committed, one undecided."""


class World:
    """Two callers each with their transactions, and a network that repeats what it has delivered."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.log = Log()
        self.delivered: list[tuple[object, ...]] = []
        self.outcomes: dict[str, State] = {}
        """The outcomes that were reported to callers."""
        self.voted: dict[str, set[str]] = {}
        self.registered: dict[str, set[str]] = {}

    def run(self) -> None:
        for step in range(60):
            if self.delivered and self.rng.random() < 0.4:
                self.deliver(self.rng.choice(self.delivered))
            else:
                number = self.rng.randrange(ALL)
                command = self.new_command(gid(number), f"b{step}") if number < REGISTERED else self.new_short_command(gid(number))
                self.delivered.append(command)
                self.deliver(command)
            self.log.now_ms += self.rng.choice((0, 10, 2_000))

    def new_command(self, gid: str, name: str) -> tuple[object, ...]:
        open_branches = sorted(self.registered.get(gid, ()))
        match self.rng.choice(("begin", "register", "lock", "lock", "vote", "commit", "roll back", "finish", "expire")):
            case "begin":
                return Command.BEGIN, gid, "w1", 5_000, 2, [branch(name)]
            case "register":
                return Command.REGISTER, gid, [branch(name)]
            case "lock":
                keys = self.rng.sample(ROWS, self.rng.randrange(1, len(ROWS)))
                return Command.LOCK, gid, "w1", 5_000, 2, writing_branch(name), keys
            case "vote" | "commit":
                votes = open_branches if self.rng.random() < 0.7 else open_branches[1:]
                return Command.DECIDE, gid, True, votes, [], ""
            case "roll back":
                return Command.DECIDE, gid, False, [], [], "no"
            case "expire":
                return Command.EXPIRE, [(gid, "")]
            case _:
                state = self.outcomes.get(gid, State.COMMITTED)
                done = BranchState.COMMITTED if state == State.COMMITTED else BranchState.ROLLED_BACK
                return Command.FINISH, [(gid, each, done, "") for each in open_branches]

    def new_short_command(self, gid: str) -> tuple[object, ...]:
        """Returns a command of a transaction that the log does not know before it is decided."""
        match self.rng.choice(("commit", "roll back", "expire")):
            case "commit":
                return Command.COMMIT, gid, "w1", [branch("b1"), branch("b2")]
            case "roll back":
                return Command.DECIDE, gid, False, [], [], "no"
            case _:
                return Command.EXPIRE, [(gid, "")]

    def deliver(self, command: tuple[object, ...]) -> None:
        answer = self.log.write(*command)
        assert answer[0] != ResultTag.REFUSED, answer
        if command[0] in (Command.BEGIN, Command.REGISTER) and answer[0] == ResultTag.OK:
            rows = command[-1]
            assert isinstance(rows, list)
            self.registered.setdefault(str(command[1]), set()).update(row[0] for row in rows)
        if command[0] == Command.LOCK and answer[0] == ResultTag.OK:
            self.registered.setdefault(str(command[1]), set()).add(str(command[5][0]))
        if command[0] == Command.DECIDE and command[2] and command[1] not in self.outcomes:
            votes = command[3]
            assert isinstance(votes, list)
            self.voted[str(command[1])] = set(votes)
        if command[0] == Command.COMMIT:
            self.voted[str(command[1])] = {"b1", "b2"}
        if command[0] == Command.DECIDE and answer[0] == ResultTag.UNKNOWN:
            self.outcomes[str(command[1])] = State.ROLLED_BACK
        for number in range(ALL):
            self.check(gid(number))
        self.check_locks()

    def check(self, gid: str) -> None:
        """Checks that a reported outcome never changes, and that a commit has the votes of all branches that may have done work."""
        answer = self.log.ask(Query.OUTCOME, gid)
        state = State(int(str(answer[1]))) if answer[0] in (ResultTag.OK, ResultTag.CLOSED) else State.ACTIVE
        reported = self.outcomes.get(gid)
        assert reported is None or reported == state, f"{gid} was {reported!r}, and is {state!r}"
        if state != State.ACTIVE:
            self.outcomes[gid] = state
        if state == State.COMMITTED:
            missing = self.registered.get(gid, set()) - self.voted[gid]
            assert not missing, f"{gid} is committed without {missing}"

    def check_locks(self) -> None:
        """A row is locked by a branch that is known, until that has committed or been undone."""
        for holder, name in self.log.machine.locks.branches:
            transaction = self.log.machine.unfinished.get(holder)
            assert transaction is not None, f"{holder} has ended, and has locks"
            assert transaction.state != State.COMMITTED, f"{holder} is committed, and has locks"
            assert any(each.id == name for each in transaction.branches), f"{holder} has locks of {name}, which is not registered"


@pytest.mark.parametrize("seed", SEEDS)
def test_a_transaction_has_one_outcome_and_commits_only_with_every_vote(seed: int) -> None:
    World(seed).run()


def lock_the_free_rows(machine: CoordinatorMachine, gid: str, branch: str, keys: list[bytes]) -> LockConflict | None:
    machine.locks.take(gid, branch, keys)
    return machine.taken(gid, keys)


ABLATIONS = {
    "decides_once": (CoordinatorMachine, "_is_decided", lambda *_: False),
    "counts_votes": (CoordinatorMachine, "_missing_votes", lambda *_: []),
    "closes": (CoordinatorMachine, "_is_closed", lambda *_: False),
    "remembers": (CoordinatorMachine, "_remember", lambda *_: None),
    "remembers_rollbacks": (CoordinatorMachine, "_presume_abort", lambda *_: None),
    "locks_all_or_none": (CoordinatorMachine, "_lock_rows", lock_the_free_rows),
    "frees_rows": (CoordinatorMachine, "_free_rows", lambda *_: None),
}
"""For each rule, the method that holds it and a replacement that breaks it."""


@pytest.mark.parametrize("rule", ABLATIONS)
def test_removing_any_rule_causes_a_violation(rule: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(*ABLATIONS[rule])

    with pytest.raises(AssertionError):
        for seed in SEEDS:
            World(seed).run()


@pytest.mark.parametrize(("version", "crowded_hours"), [(STRICT_VERSION, 24), (STRICT_VERSION - 1, 1)])
def test_an_idempotency_key_is_kept_for_a_day_however_many_there_are(version: int, crowded_hours: int, monkeypatch) -> None:
    monkeypatch.setattr("quorate.transactions.node.coordinator.idempotency.RETAINED_COUNT", 1)
    log = Log()
    log.machine.version = version
    for number in range(2):
        log.write(Command.START, 0, "", f"key {number}", (Command.BEGIN, gid(number), "w1", 5_000, 2, []))
        log.write(Command.DECIDE, gid(number), True, [], [], "")

    minute_count = 0
    while log.machine.idempotency_keys.holder("key 0") is not None:
        minute_count += 2
        log.now_ms += 120_000
        log.write(Command.EXPIRE, [])

    assert 60 * crowded_hours == minute_count


def test_a_snapshot_contains_the_complete_state() -> None:
    log, restored = Log(), CoordinatorMachine()
    log.write(Command.IDENTIFY, "c1")
    for number in range(1_200):
        log.write(Command.BEGIN, gid(number), "w1", 5_000, 2, [branch("a"), branch("b")])
        if number % 2:
            log.write(Command.DECIDE, gid(number), True, ["a", "b"], [], "")
        if number % 4 == 1:
            log.write(Command.FINISH, [(gid(number), name, BranchState.COMMITTED, "") for name in "ab"])

    for _ in restored.restore(log.machine.freeze()()):
        pass

    assert log.machine.unfinished == restored.unfinished
    assert [log.machine.outcomes.get(gid(number)) for number in range(1_200)] == [
        restored.outcomes.get(gid(number)) for number in range(1_200)
    ]
    assert b"".join(log.machine.freeze()()) == b"".join(restored.freeze()())


def test_a_snapshot_of_large_arguments_is_written_in_small_chunks() -> None:
    log = Log()
    for number in range(60):
        log.write(Command.BEGIN, gid(number), "w1", 5_000, 2, [("a", Mode.XA, "a", "", bytes(60_000), b"", "w1", "")])

    _, *chunks = log.machine.freeze()()

    assert max(map(len, chunks)) < 1_200_000
    assert packb(list(log.machine.unfinished.values())) == b"".join(chunks), "the digest of a backup depends on these bytes"


def test_a_snapshot_of_the_first_release_is_read() -> None:
    restored = CoordinatorMachine()
    for _ in restored.restore([bytes.fromhex(FIRST_SNAPSHOT)]):
        pass

    assert ("c1", [gid(2), gid(3)]) == (restored.id, list(restored.unfinished))
    assert State.ROLLED_BACK == restored.outcomes.get(gid(1))
    assert FIRST_SNAPSHOT == b"".join(restored.freeze()()).hex()  # without locks, the first release can still read it


def test_locks_are_in_the_snapshot() -> None:
    log, restored = Log(), CoordinatorMachine()
    log.write(Command.LOCK, gid(1), "w1", 5_000, 2, writing_branch("a"), ROWS[:2])
    for _ in restored.restore(log.machine.freeze()()):
        pass

    assert log.machine.locks.branches == restored.locks.branches
    assert log.machine.query(packb((Query.TAKEN, gid(2), ROWS))) == restored.query(packb((Query.TAKEN, gid(2), ROWS)))


def test_a_row_lock_is_released_on_commit_or_after_the_undo() -> None:
    log = Log()

    def lock(number: int, name: str, *rows: bytes) -> list[object]:
        return log.write(Command.LOCK, gid(number), "w1", 5_000, 2, writing_branch(name), list(rows))

    assert [ResultTag.OK, 0] == lock(1, "a", b"r1")
    assert [ResultTag.OK, 1] == lock(1, "b", b"r1", b"r2")  # the transaction's own lock
    assert [ResultTag.TAKEN, gid(1), State.ACTIVE, NOW_MS, b"r2"] == lock(2, "a", b"r2", b"r3")
    assert [ResultTag.OK, 0] == lock(3, "a", b"r3")  # the row is free
    log.write(Command.DECIDE, gid(3), True, ["a"], [], "")
    log.write(Command.DECIDE, gid(1), False, [], [], "")
    assert [ResultTag.TAKEN, gid(1), State.ROLLED_BACK, NOW_MS, b"r2"] == lock(2, "a", b"r2", b"r3")
    log.write(Command.FINISH, [(gid(1), "b", BranchState.ROLLED_BACK, "")])
    assert [ResultTag.OK, 0] == lock(2, "a", b"r2", b"r3")
    assert ResultTag.TAKEN == lock(2, "b", b"r1")[0]  # held by the first branch, which is not undone yet


def test_a_forgotten_transaction_is_reported_as_forgotten_and_not_as_rolled_back() -> None:
    log = Log()
    log.write(Command.BEGIN, gid(1), "w1", 5_000, 2, [branch("a")])
    log.write(Command.DECIDE, gid(1), True, ["a"], [], "")
    log.write(Command.FINISH, [(gid(1), "a", BranchState.COMMITTED, "")])
    for _ in range(RETENTION_MS // TICK_INTERVAL_MS):
        log.now_ms += TICK_INTERVAL_MS
        log.write(Command.EXPIRE, [])
    log.write(Command.BEGIN, gid(2, log.now_ms), "w1", 5_000, 2, [])
    log.write(Command.DECIDE, gid(2, log.now_ms), False, [], [], "")

    assert [ResultTag.FORGOTTEN] == log.ask(Query.OUTCOME, gid(1))
    assert [ResultTag.FORGOTTEN] == log.write(Command.BEGIN, gid(1), "w1", 5_000, 2, [])
    assert [ResultTag.UNKNOWN] == log.ask(Query.OUTCOME, gid(3, log.now_ms))
    assert len(log.machine.outcomes) <= RETAINED_MAX


def test_a_heuristic_branch_is_kept_until_it_is_resolved() -> None:
    log = Log()
    log.write(Command.BEGIN, gid(1), "w1", 5_000, 2, [branch("a"), branch("b")])
    log.write(Command.DECIDE, gid(1), True, ["a", "b"], [], "")
    log.write(Command.FINISH, [(gid(1), "a", BranchState.COMMITTED, ""), (gid(1), "b", BranchState.ROLLED_BACK, "")])

    assert [BranchState.COMMITTED, BranchState.HEURISTIC] == [each.state for each in log.machine.unfinished[gid(1)].branches]
    log.write(Command.RESOLVE, gid(1), "b", "repaid by hand")
    assert {} == log.machine.unfinished


def test_a_transaction_is_rolled_back_at_its_deadline_or_when_its_caller_is_gone_and_not_before() -> None:
    log = Log()
    for number in 1, 2:
        log.write(Command.BEGIN, gid(number), f"w{number}", 5_000, 2, [])

    log.write(Command.EXPIRE, [(gid(1), ""), (gid(1), "w2"), (gid(2), "w2")])
    assert [gid(1)] == list(log.machine.unfinished)
    log.now_ms += 5_000
    log.write(Command.EXPIRE, [(gid(1), "")])
    assert {} == log.machine.unfinished


@pytest.mark.parametrize(
    "command",
    [
        (),
        ("x",),
        (99,),
        (Command.BEGIN, "short", "w1", 5_000, 2, []),
        (Command.BEGIN, gid(1), "w1", 0, 2, []),
        (Command.BEGIN, gid(1), "w1", 5_000, 2, [("a",)]),
        (Command.BEGIN, gid(1), "w1", 5_000, 2, [branch(f"b{number}") for number in range(BRANCHES_MAX + 1)]),
        (Command.FINISH, [(gid(1), "a")]),
        (Command.EXPIRE, ["x"]),
        (Command.DECIDE, gid(1), True, "a", [], ""),
        (Command.LOCK, gid(1), "w1", 5_000, 2, writing_branch("a"), [b"r"] * (KEYS_MAX + 1)),
        (Command.LOCK, gid(1), "w1", 5_000, 2, writing_branch("a"), ["r"]),
        (Command.LOCK, gid(1), "w1", 5_000, 2, ["a"], [b"r"]),
    ],
)
def test_an_invalid_command_is_refused_with_a_message_and_changes_nothing(command: tuple[object, ...]) -> None:
    log = Log()

    answer = log.write(*command)

    assert ResultTag.REFUSED == answer[0]
    assert len(str(answer[1])) > 10
    assert {} == log.machine.unfinished
