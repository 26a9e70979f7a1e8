"""The public names of earlier releases lead to the current classes, members and arguments, and the manual lists each of them."""

import re
from abc import ABC, abstractmethod
from importlib import import_module

import pytest

from quorate import _renamed
from quorate._renamed import ARGUMENTS, EXPORTS, MEMBERS, RenamedMembers, renamed_arguments
from tests.support.documentation.pages import page, rows

OLD_EXPORTS = [(module, old, new) for module, names in EXPORTS.items() for old, new in names.items()]


@pytest.mark.parametrize(("module", "old", "new"), OLD_EXPORTS)
def test_an_old_export_is_the_current_object(module: str, old: str, new: str) -> None:
    imported: dict[str, object] = {}
    exec(f"from {module} import *", imported)

    assert imported[old] is imported[new] is getattr(import_module(module), old)


@pytest.mark.parametrize("module", EXPORTS)
def test_an_unknown_name_is_still_an_error(module: str) -> None:
    assert not hasattr(import_module(module), "Misspelled")


@pytest.mark.parametrize("package", ["quorate", "quorate.transactions"])
def test_type_checkers_know_the_old_exports(package: str) -> None:
    with open(import_module(package).__file__ + "i", encoding="utf-8") as stub:
        assert EXPORTS[package] == dict(re.findall(r"^(\w+) = (\w+)$", stub.read(), re.MULTILINE))


def test_every_class_in_the_table_has_its_old_members() -> None:
    for module in ("quorate", "quorate.transactions", "quorate.cluster.local", "quorate.testkit.chaos", "quorate.testkit.checkers"):
        exec(f"from {module} import *", {})
    classes = {kind.__name__: kind for kind in RenamedMembers.__subclasses__() if kind.__module__.startswith("quorate.")}

    assert MEMBERS.keys() == classes.keys()
    assert [] == [(name, old) for name, members in MEMBERS.items() for old in members if not hasattr(classes[name], old)]


def test_the_manual_lists_exactly_the_old_names() -> None:
    expected = {(f"{module.replace('cluster.client.transaction', 'txn')}.{old}", new) for module, old, new in OLD_EXPORTS}
    expected |= {(f"{owner}.{old}", new) for owner, names in MEMBERS.items() for old, new in names.items()}
    expected |= {(f"{owner}({old}=)", new) for owner, names in ARGUMENTS.items() for old, new in names.items()}
    section = page("docs/reference/compatibility.md").partition("## Renamed")[2].partition("## Import paths")[0]

    assert expected == {(old.strip("`"), new.strip("`")) for old, new in rows(section) if old.startswith("`")}


@pytest.fixture
def door(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setitem(_renamed.MEMBERS, "Door", {"enter": "acquire", "promise": "caveat", "why": "reason"})

    class Door(RenamedMembers, ABC):
        caveat = ""

        def __init__(self):
            self.reason = "none"

        @abstractmethod
        def acquire(self):
            return "base"

    return Door


@pytest.mark.parametrize("name", ["enter", "acquire"])
def test_a_subclass_may_override_either_name_and_call_the_base_by_it(door, name: str) -> None:
    class Subclass(door):
        pass

    def override(self):
        return "own and " + getattr(super(Overriding, self), name)()

    Overriding = type("Overriding", (Subclass,), {name: override, {"enter": "promise", "acquire": "caveat"}[name]: "weak"})  # noqa: N806

    assert ("own and base", "own and base") == (Overriding().enter(), Overriding().acquire())
    assert ("weak", "weak") == (Overriding().promise, Overriding().caveat)
    with pytest.raises(TypeError, match="abstract"):
        Subclass()


def test_a_plain_mixin_may_override_the_old_name(door) -> None:
    class Mixin:
        def enter(self):
            return "mixin"

    class Subclass(Mixin, door):
        pass

    assert "mixin" == Subclass().acquire()


def test_an_attribute_is_read_and_written_by_either_name(door) -> None:
    instance = type("Concrete", (door,), {"acquire": lambda self: None})()
    assert "none" == instance.why

    instance.why = "expired"

    assert "expired" == instance.reason


def test_an_old_keyword_argument_is_accepted_but_not_together_with_the_new_one(monkeypatch: pytest.MonkeyPatch) -> None:
    def wait(*, backoff=1):
        return backoff

    monkeypatch.setitem(_renamed.ARGUMENTS, wait.__qualname__, {"pause": "backoff"})
    wrapped = renamed_arguments(wait)

    assert (1, 2, 3) == (wrapped(), wrapped(pause=2), wrapped(backoff=3))
    with pytest.raises(TypeError, match="both backoff and its old name pause"):
        wrapped(pause=2, backoff=3)
