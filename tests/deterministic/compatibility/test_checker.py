"""The compatibility check detects each kind of breaking change, and accepts additions."""

from types import ModuleType

import pytest

from tests.support.compatibility import breaking_changes, describe_commands, describe_module, describe_settings, from_text, to_text

LIBRARY = """
from abc import ABC, abstractmethod
from dataclasses import dataclass
from enum import Enum
from typing import Annotated, Literal, NamedTuple

import typer
from pydantic import BaseModel

__all__ = ["LIMIT", "Client", "Grant", "Item", "Level", "Place", "Timeout", "connect"]

LIMIT = 1

def connect(address, port=1, *, timeout=5): ...

def combine(first, /, *others, **options): ...

class Timeout(OSError): ...

class Client:
    def __init__(self, address):
        self.endpoint = address

    async def get(self, key): ...

    async def __aenter__(self): ...

    @property
    def leader(self): ...

    @staticmethod
    def parse(text): ...

class Place(ABC):
    @abstractmethod
    def enter(self): ...

    def leave(self): ...

class Item(NamedTuple):
    key: bytes
    value: bytes = b""

@dataclass
class Grant:
    token: int
    owner: str = ""

class Level(Enum):
    LOCAL = 1
    LEADER = 2

app, lease = typer.Typer(), typer.Typer()
app.add_typer(lease, name="lease")

@app.command()
def get(
    name: str,
    more: Annotated[list[str] | None, typer.Argument()] = None,
    raw: Annotated[bool, typer.Option("--raw", "-r")] = False,
    tag: Annotated[list[str] | None, typer.Option("--tag")] = None,
    limit: int = 0,
): ...

@lease.command()
def grant(ttl: Annotated[int, typer.Argument()] = 0): ...

class Member(BaseModel):
    peer: str

class Timing(BaseModel):
    lease_ms: int = 150

class Config(BaseModel):
    engine: Literal["raft", "zab"] = "raft"
    timing: Timing = Timing(lease_ms=1)
    members: dict[str, Member] = {}
"""


def describe(source: str) -> str:
    module = ModuleType("library")
    exec(source, vars(module))
    python = [promise for promise in describe_module("library", module) if not promise.name.startswith(("library.get", "library.grant"))]
    return to_text([*python, *describe_commands("tool", module.app), *describe_settings("", module.Config)])


def changes_after(old: str, new: str) -> list[str]:
    assert 1 == LIBRARY.count(old)
    return breaking_changes(from_text(describe(LIBRARY)), from_text(describe(LIBRARY.replace(old, new))))


@pytest.mark.parametrize(
    ("old", "new", "report"),
    [
        # Names
        ("def connect(", "def dial(", "library.connect: was removed"),
        ("LIMIT = 1", "", "library.LIMIT: was removed"),
        ("class Timeout(", "class TimedOut(", "library.Timeout: was removed"),
        ("def get(self", "def fetch(self", "library.Client.get: was removed"),
        ("def leader(", "def primary(", "library.Client.leader: was removed"),
        ("def __aenter__(", "def _enter(", "library.Client.__aenter__: was removed"),
        ("self.endpoint", "self._endpoint", "library.Client.endpoint: was removed"),
        ("async def get(", "def get(", "library.Client.get: is no longer a coroutine"),
        ("def connect(", "async def connect(", "library.connect: is no longer a function"),
        ("    @property\n", "", "library.Client.leader: is no longer an attribute"),
        ("(OSError)", "(Exception)", "library.Timeout: lost the base class OSError"),
        ("    def leave(", "    @abstractmethod\n    def leave(", "library.Place.leave: is new and abstract"),
        # Signatures
        ("port=1, ", "", "library.connect: no longer takes the parameter port"),
        ("timeout=5", "timeout_s=5", "library.connect: no longer takes the parameter timeout"),
        ("(address, port=1", "(port=1, address=None", "library.connect: no longer takes address at position 1"),
        ("port=1, *,", "*, port=1,", "library.connect: no longer takes port at position 2"),
        ("port=1, *,", "tls=False, port=1, *,", "library.connect: no longer takes port at position 2"),
        ("(address, port", "(address, /, port", "library.connect: no longer takes the parameter address"),
        ("timeout=5", "timeout", "library.connect: now requires the parameter timeout"),
        ("timeout=5", "timeout=5, user", "library.connect: now requires the parameter user"),
        ("*others, ", "", "library.combine: no longer takes *others"),
        (", **options", "", "library.combine: no longer takes **options"),
        ("/, *others", "/, second=0, *others", "library.combine: has a new parameter before *others"),
        ("(self, address)", "(self, address, port)", "library.Client.__init__: now requires the parameter port"),
        ("parse(text)", "parse(line)", "library.Client.parse: no longer takes the parameter text"),
        # Fields and members
        ('= b""', '= b""\n    lease: int = 0', "library.Item: had the fields 'key value', and now has 'key value lease'"),
        ('bytes = b""', "bytes", "library.Item.__new__: now requires the parameter value"),
        ('    owner: str = ""', "", "library.Grant: lost the field owner"),
        ("    token: int", "    name: str\n    token: int", "library.Grant.__init__: no longer takes token at position 1"),
        ("LEADER = 2", "", "library.Level.LEADER: was removed"),
        ("LEADER = 2", "LEADER = 3", "library.Level.LEADER: had the value 2, and now has 3"),
        # Commands
        ("def grant(", "def give(", "tool lease grant: was removed"),
        ('"--raw", "-r"', '"--raw"', "tool get -r: was removed"),
        ("raw: Annotated[bool", "raw: Annotated[int", "tool get --raw: was 'switch', and is now 'value'"),
        ("tag: Annotated[list[str]", "tag: Annotated[str", "tool get --tag: was 'value repeatable', and is now 'value'"),
        ("limit: int = 0", "limit: int = typer.Option()", "tool get --limit: was 'value', and is now 'value required'"),
        ("limit: int = 0", "limit: int = 0, user: str = typer.Option()", "tool get --user: is new and required"),
        ("Argument()] = 0", "Argument()]", "tool lease grant: took the arguments '[TTL]', and now takes 'TTL'"),
        ("ttl: Annotated[int, typer.Argument()] = 0", "", "tool lease grant: took the arguments '[TTL]', and now takes ''"),
        ("more: Annotated[list[str]", "more: Annotated[str", "tool get: took the arguments 'NAME [MORE...]', and now takes 'NAME [MORE]'"),
        # Settings
        ("lease_ms:", "lease_s:", "[timing.lease_ms]: was removed"),
        ("int = 150", "int", "[timing.lease_ms]: is now required"),
        ("peer: str", "peer: str\n    zone: str", "[members.*.zone]: is new and required"),
        ("    engine:", "    zone: str\n    engine:", "[zone]: is new and required"),
        (', "zab"', "", "[engine]: lost the choice zab"),
    ],
)
def test_a_breaking_change_is_detected(old: str, new: str, report: str) -> None:
    assert report in changes_after(old, new)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("LIMIT = 1", "LIMIT = 2\ndef listen(address): ..."),
        ("port=1, *,", "port=1, tls=False, *, user=None,"),
        ("*, timeout=5", "timeout=5"),
        ("(address, port", "(address=None, port"),
        ("(first, /", "(head, /"),
        ("    @abstractmethod\n", ""),
        ("self.endpoint = address", "pass\n    endpoint = property()"),
        ('owner: str = ""', 'owner: str = ""\n    ttl: int = 0'),
        ("LEADER = 2", "LEADER = 2\n    STALE = 3"),
        ("    name: str,", "    key: str,"),
        ("limit: int = 0", "limit: int = 0, json: bool = False"),
        ("@lease.command()", "@lease.command()\ndef revoke(id: int, user: str = typer.Option()): ...\n@lease.command()"),
        ("peer: str", 'peer: str = ""\n    zone: str = ""'),
        ('"zab"]', '"zab", "kraft"]'),
        ('Literal["raft", "zab"]', "str"),
    ],
)
def test_a_compatible_change_is_accepted(old: str, new: str) -> None:
    assert [] == changes_after(old, new)
