"""Version markers and group creation in a group's log. An unknown command never causes divergence."""

from dataclasses import replace

import pytest

from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.kv_api.codes import PREPARE
from quorate.cluster.kv_api.commands import encode, limit_history, put
from quorate.cluster.replica.group_machine import RETRY_MS, GroupMachine, UnknownCommands, create_group_envelope, version_mark
from quorate.cluster.replicated_log import COMMANDS_VERSION
from quorate.errors import BadRequest, Unavailable
from quorate.protocols.core import Configuration, Entry, Kind, Member
from quorate.protocols.core.machine import ExtendedMachine, MachineHooks, public_hooks_of
from quorate.protocols.shared.sessions import Sessions, Status, in_session, open_session, plain
from tests.contracts.machine import entry, image, restore, run
from tests.support.cluster.node.world import MEMBERS, Words

UNKNOWN = encode((99, b"key"))
OTHERS = Configuration((Member("n4", 4, "disk-4"),))
KEYS_VERSION = KeyValueMachine.newest_version
MARK = version_mark(COMMANDS_VERSION, KEYS_VERSION)


class NextRelease(KeyValueMachine):
    """The machine of a future release that adds operation 99."""

    newest_version = KEYS_VERSION + 1

    @staticmethod
    def version_of(command: bytes) -> int | None:
        return KEYS_VERSION + 1 if command == UNKNOWN else KeyValueMachine.version_of(command)


def released() -> Sessions:
    """The machine as it was in release 799a95c."""
    machine = KeyValueMachine()
    machine.version = 0
    return Sessions(machine)


def test_an_old_log_gives_the_results_and_the_state_that_it_gave_before_versions() -> None:
    log = [
        plain(encode(put("x", "1"))),
        plain(UNKNOWN),
        plain(encode((PREPARE, *range(5)))),
        open_session(bytes(16), 5_000),
        create_group_envelope("_own", MEMBERS),
        b"",
        plain(b"\x93"),
    ]
    old, new = released(), GroupMachine(KeyValueMachine())

    assert run(old, log) == run(new, log)
    assert image(old) == image(new)[16:]


def test_after_the_mark_an_unknown_command_stops_the_replica() -> None:
    machine = GroupMachine(KeyValueMachine())
    machine.apply(entry(1, MARK))

    for command in (plain(UNKNOWN), bytes((99,))):
        with pytest.raises(UnknownCommands, match=r"the log contains (an operation|a command of kind)"):
            machine.apply(entry(2, command))


@pytest.mark.parametrize(
    ("mark", "complaint"),
    [
        (
            version_mark(COMMANDS_VERSION + 1, 0),
            f"commands of version {COMMANDS_VERSION + 1}, but this release supports only versions up to",
        ),
        (
            version_mark(COMMANDS_VERSION, 7),
            f"commands of version 7 for KeyValueMachine, but this node supports only versions up to {KEYS_VERSION}; stop all nodes",
        ),
    ],
)
def test_a_version_that_is_not_known_stops_the_replica_naming_both_and_the_remedy(mark: bytes, complaint: str) -> None:
    machine = GroupMachine(KeyValueMachine())

    with pytest.raises(UnknownCommands, match=complaint):
        machine.apply(entry(1, mark))


@pytest.mark.interpreted("subclasses KeyValueMachine")
def test_a_snapshot_of_a_version_that_is_not_known_is_refused_before_it_changes_anything() -> None:
    newer, machine = GroupMachine(NextRelease()), GroupMachine(KeyValueMachine())
    run(newer, [version_mark(COMMANDS_VERSION, KEYS_VERSION + 1), plain(encode(put("x", "1")))])
    before = image(machine)

    with pytest.raises(UnknownCommands, match=f"commands of version {KEYS_VERSION + 1} for KeyValueMachine"):
        restore(machine, [image(newer)])
    assert before == image(machine)


@pytest.mark.parametrize("enveloped", [plain, lambda command: in_session(1, 1, 0, command)])
def test_an_unknown_command_is_refused_before_it_is_proposed(enveloped) -> None:
    machine = GroupMachine(KeyValueMachine())
    machine.apply(entry(1, MARK))

    machine.check(enveloped(encode(put("x", "1"))))
    with pytest.raises(BadRequest, match="does not support the command"):
        machine.check(enveloped(UNKNOWN))


def test_a_client_cannot_mark_the_log_or_create_a_group() -> None:
    for envelope in (MARK, create_group_envelope("_own", MEMBERS), bytes((99,))):
        with pytest.raises(BadRequest, match="clients cannot propose internal commands"):
            GroupMachine(Words()).check(envelope)


@pytest.mark.full
def test_a_command_that_passes_validation_never_stops_a_replica() -> None:
    """Such a command in the log would stop all nodes."""
    machine = GroupMachine(KeyValueMachine())
    machine.apply(entry(1, MARK))
    index = 1
    for first in range(256):
        for second in range(256):
            for command in (bytes((first, second)), bytes((first, second, 1, 2))):
                try:
                    machine.check(plain(command))
                except BadRequest:
                    continue
                index += 1
                assert Status.DONE == machine.apply(entry(index, plain(command)))[0]
    assert index > 100_000


@pytest.mark.interpreted("subclasses KeyValueMachine")
def test_a_command_of_this_release_waits_for_its_mark() -> None:
    machine = GroupMachine(NextRelease())
    machine.apply(entry(1, MARK))
    with pytest.raises(Unavailable, match="is still recording which command versions"):
        machine.check(plain(UNKNOWN))
    [mark] = machine.due(0, 1)
    machine.apply(entry(2, mark))

    machine.check(plain(UNKNOWN))
    assert KEYS_VERSION + 1 == machine.inner.version
    assert [] == list(machine.due(0, 1))


@pytest.mark.interpreted("subclasses KeyValueMachine")
def test_a_newer_version_of_the_machine_waits_for_the_end_of_the_upgrade() -> None:
    machine = GroupMachine(NextRelease())
    machine.allowed_version = lambda: 3
    older = version_mark(3, 3)
    machine.apply(entry(1, older))

    assert ([], [older]) == (list(machine.due(0, 1)), list(machine.opening(0, 2)))
    with pytest.raises(BadRequest, match="quorate upgrade finish"):
        machine.check(plain(UNKNOWN))


@pytest.mark.parametrize(("logged", "allowed"), [(0, 1), (0, 2), (1, 2), (0, 3), (2, 3)])
@pytest.mark.interpreted("subclasses KeyValueMachine")
def test_a_marker_for_an_earlier_release_enables_exactly_the_key_value_commands_of_that_release(logged: int, allowed: int) -> None:
    machine = GroupMachine(NextRelease())
    machine.allowed_version = lambda: allowed
    machine.apply(entry(1, version_mark(logged, logged)))

    assert [version_mark(allowed, allowed)] == list(machine.due(0, 1))


def test_a_command_of_a_finished_upgrade_waits_for_its_marker_while_the_next_upgrade_is_unfinished() -> None:
    machine = GroupMachine(KeyValueMachine())
    machine.allowed_version = lambda: 3
    machine.apply(entry(1, version_mark(2, 2)))

    with pytest.raises(Unavailable, match="retry shortly"):
        machine.check(plain(encode(limit_history(1_000, 1 << 20))))


class NewlyVersioned(Words, ExtendedMachine):
    """A built-in state machine that has no versions in earlier releases."""

    newest_version = 1
    version: int | None = None

    def hooks(self) -> MachineHooks:
        return replace(public_hooks_of(self), earlier_versions={})

    def version_of(self, command: bytes) -> int:
        return int(command == b"new")


def test_a_machine_that_had_no_versions_keeps_version_0_until_the_upgrade_is_finished() -> None:
    machine = GroupMachine(NewlyVersioned())
    machine.allowed_version = lambda: 3
    run(machine, list(machine.opening(0, 1)))
    assert (3, 0) == (machine.version, machine.inner.version)
    machine.check(plain(b"old"))
    with pytest.raises(BadRequest, match="quorate upgrade finish"):
        machine.check(plain(b"new"))

    machine.allowed_version = lambda: COMMANDS_VERSION
    machine.apply(entry(2, *machine.due(0, 1)))

    assert (COMMANDS_VERSION, 1) == (machine.version, machine.inner.version)
    machine.check(plain(b"new"))


def test_the_leader_marks_the_log_and_then_creates_missing_groups_with_the_current_members() -> None:
    present = [MEMBERS]
    reported: list[str] = []
    machine = GroupMachine(Words(), ("_a", "_b"), lambda: present[0], lambda: reported.append("founded"))
    [mark] = machine.due(0, 1)
    assert [] == list(machine.due(RETRY_MS - 1, 1)), "it is being replicated"
    assert [mark] == list(machine.due(RETRY_MS, 1))
    machine.apply(entry(1, mark))
    machine.apply(entry(2, create_group_envelope("_a", OTHERS)))
    [second] = machine.due(RETRY_MS, 1)
    machine.apply(entry(3, second))
    machine.apply(entry(4, create_group_envelope("_b", OTHERS)))

    assert {"_a": OTHERS, "_b": MEMBERS} == machine.created_groups
    assert ["founded", "founded"] == reported
    assert [] == list(machine.due(RETRY_MS, 2))


def test_a_snapshot_carries_the_version_and_the_created_groups_and_an_old_one_opens() -> None:
    machine = GroupMachine(KeyValueMachine())
    run(machine, [MARK, create_group_envelope("_own", MEMBERS), plain(encode(put("x", "1")))])
    old = released()
    run(old, [plain(encode(put("y", "2")))])
    whole = image(machine)
    new = restore(GroupMachine(KeyValueMachine()), [whole[:3], whole[3:21], whole[21:]])

    assert (COMMANDS_VERSION, {"_own": MEMBERS}, KEYS_VERSION) == (new.version, new.created_groups, new.inner.version)
    assert whole == image(new)
    assert image(old) == image(restore(new, [image(old)]))[16:]
    assert (0, {}, 0) == (new.version, new.created_groups, new.inner.version)


@pytest.mark.parametrize("name", ["start_command", "start_query", "with_error_text", "effort_of", "hooks"])
def test_a_method_of_a_custom_machine_is_not_mistaken_for_an_internal_hook(name: str) -> None:
    def outcomes(inner: Words) -> tuple[object, ...]:
        machine = GroupMachine(inner)
        result = machine.apply(Entry(1, 1, 0, Kind.COMMAND, b"\0word"))
        return result, machine.hooks().start_query(b""), machine.inner_hooks.effort_of(b"word")

    assert outcomes(Words()) == outcomes(type("Custom", (Words,), {name: lambda *_: b"unrelated"})())
