"""The documented classes that have a compiled base can be inspected, subclassed and patched alike on both builds."""

import inspect
import re
from pkgutil import resolve_name
from unittest import mock

import pytest

from quorate import Consistency
from quorate.cluster.wire.dispatch import pack
from quorate.errors import QuorateError
from quorate.protocols.core import Entry, Kind
from quorate.services import Method, Replica, ServerConnection
from tests.deterministic.cluster.kv.serving import Wire
from tests.support.checkout import compiled_paths
from tests.support.cluster.node import world as worlds
from tests.support.paths import ROOT

CLASSES = (Replica, ServerConnection)
STYLES = {
    "mock": lambda original: {},
    "autospec": lambda original: {"autospec": True},
    "wraps": lambda original: {"autospec": True, "side_effect": original},
}


def connected(kind=ServerConnection):
    connection = kind({"echo": Method(lambda connection, id, text: connection.reply(id, text), (str,))})
    connection.connection_made(Wire())
    return connection


@pytest.fixture(params=CLASSES)
async def instance(request, tmp_path):
    return connected() if request.param is ServerConnection else (await worlds.World(tmp_path).begin()).replica


@pytest.mark.full
def test_no_other_documented_class_has_a_compiled_base():
    pages = "".join(path.read_text("utf-8") for path in (ROOT / "docs/reference/api").glob("*.md"))
    names = re.findall(r"^- `(quorate\.(?!django|testing)[\w.]+)`$", pages, re.MULTILINE)
    classes, compiled = filter(inspect.isclass, map(resolve_name, names)), compiled_paths()

    assert set(CLASSES) == {kind for kind in classes if any(base.__module__ in compiled for base in kind.__mro__)}


@pytest.mark.parametrize(("kind", "parameter"), [(Replica, "machine"), (ServerConnection, "methods")])
def test_the_class_and_its_documented_methods_have_docstrings_and_signatures(kind, parameter):
    methods = [each for name, each in vars(kind).items() if callable(each) and not name.startswith("_")]

    assert parameter in inspect.signature(kind).parameters
    assert kind.__doc__ and methods
    assert [] == [each for each in methods if not (each.__doc__ and "return" in each.__annotations__)]


async def test_every_public_method_can_be_patched_on_the_class_and_on_an_instance(instance):
    kind = type(instance)
    names = [name for name, _ in inspect.getmembers(kind, inspect.isroutine) if not name.startswith("_")]
    specified = mock.create_autospec(kind, instance=True)

    for name in names:
        original = getattr(instance, name)
        for target in kind, instance:
            for options in {}, {"wraps": original}:
                with mock.patch.object(target, name, **options) as patched:
                    assert patched is getattr(instance, name)
        assert original == getattr(instance, name) and callable(getattr(specified, name))


async def test_every_public_attribute_can_be_patched_and_is_restored(instance):
    replacements = {str: "patched", int: 7, list: [print]}
    patched = set()
    for name in (name for name in dir(instance) if not name.startswith("_")):
        original = getattr(instance, name)
        if inspect.ismethod(original) or inspect.isbuiltin(original):
            continue
        try:
            setattr(instance, name, original)
            target = instance
        except AttributeError:  # A property.
            target = type(instance)
        replacement = replacements.get(type(original), mock.Mock() if name in ("machine", "caller") else original)
        with mock.patch.object(target, name, replacement):
            assert replacement == getattr(instance, name)
        assert original == getattr(instance, name)
        patched.add(name)

    assert patched >= ({"group", "machine", "is_leader"} if isinstance(instance, Replica) else {"at_end", "caller", "takes_more"})


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("on_class", [False, True])
@pytest.mark.parametrize("name", ["reply", "fail", "close"])
async def test_the_runtime_calls_a_patched_method_of_a_connection(name, on_class, style, tmp_path):
    connection, world = connected(), await worlds.World(tmp_path).begin()
    target = ServerConnection if on_class else connection
    with mock.patch.object(target, name, **STYLES[style](getattr(target, name))) as patched:
        world.replica.read_for(connection, 1, b"", Consistency.LOCAL)
        world.replica.propose_for(connection, 2, b"word")
        await world.commit(Entry(1, 1, world.core.token(), Kind.COMMAND, b"word"))
        connection.data_received(pack((0, 3, "unknown", [])))
        connection.data_received(pack("not a request"))

    assert ({"reply": 2}.get(name, 1), "") == (patched.call_count, world.replica.failure)


async def test_the_runtime_calls_the_methods_and_properties_of_a_subclass(tmp_path, monkeypatch):
    calls = []

    class Recording(ServerConnection):
        def __init__(self, methods):
            super().__init__(methods)
            self.calls = calls

        def send(self, frame):
            self.calls.append("send")
            super().send(frame)

    class Refusing(Replica):
        @property
        def is_leader(self):
            calls.append("is_leader")
            return super().is_leader

        def check_running(self):
            raise QuorateError("refused")

    monkeypatch.setattr(worlds, "Replica", Refusing)
    replica = (await worlds.World(tmp_path).begin()).replica
    calls.clear()

    connected(Recording).data_received(pack((0, 1, "echo", ["text"])))
    replica.stop()
    with pytest.raises(QuorateError, match="refused"):
        await replica.query(b"", timeout=1)

    assert ["send", "is_leader"] == calls
