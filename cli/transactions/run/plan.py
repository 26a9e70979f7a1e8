"""Turns the options of `quorate transactions run` into a validated plan, without contacting any server.

Invariant: no error quotes a URL, or an argument that might be a misplaced URL, because it may contain a password.
"""

import json
import re
from dataclasses import dataclass, field
from enum import StrEnum
from hashlib import blake2b
from urllib.parse import urlsplit

from quorate.cli.exits import UsageError
from quorate.cli.invocation import Invocation
from quorate.cli.output import bytes_of
from quorate.cli.url_sources import read_url
from quorate.cluster.replicated_log import DEFAULT_GROUP
lazy from quorate.transactions.model.records import GID_LENGTH, is_gid


class Mode(StrEnum):
    TWO_PHASE = "2pc"
    THREE_PHASE = "3pc"
    TCC = "tcc"
    SAGA = "saga"

    @property
    def prepares(self) -> bool:
        """True if the participants hold their changes back until the decision, instead of compensating them."""
        return self in (Mode.TWO_PHASE, Mode.THREE_PHASE)


class CrashPoint(StrEnum):
    FIRST_VOTE = "first-vote"
    BEFORE_DECISION = "before-decision"
    AFTER_DECISION = "after-decision"


ALLOWED = {
    **dict.fromkeys(("--put", "--delete", "--expect"), ("2pc", "3pc")),
    "--service": ("2pc", "tcc", "saga"),  # A service that joins prepares at once, so it cannot be checked without locks.
    "--check": ("3pc",),
    "--confirm": ("tcc",),
    "--cancel": ("tcc", "saga"),
}
"""The modes that accept each option. Other options suit every mode."""
DEMO_TRANSFER = {"alice": -30, "bob": 30}
"""The change to each account of `--demo`, in the order in which the accounts work."""


@dataclass(slots=True)
class KeysPlan:
    """The conditions and writes in one group. A value of None deletes its key."""

    expected: dict[bytes, bytes | None] = field(default_factory=dict)
    writes: dict[bytes, bytes | None] = field(default_factory=dict)


@dataclass(slots=True)
class ServerPlan:
    """The statements of a database, or the request body of a service as the only element of `do`."""

    url: str
    is_database: bool
    do: list[str] = field(default_factory=list)
    check: list[str] = field(default_factory=list)
    confirm: list[str] = field(default_factory=list)
    cancel: list[str] = field(default_factory=list)


class Plan:
    """What one run is to do. Each method raises UsageError for options that cannot work."""

    def __init__(self, invocation: Invocation, mode: Mode, *, is_demo: bool, deadline_s: float) -> None:
        self._invocation = invocation
        self.mode = mode
        self.is_demo = is_demo
        self.deadline_s = deadline_s
        self.group = invocation.group or DEFAULT_GROUP
        self.keys: dict[str, KeysPlan] = {}
        self.servers: dict[str, ServerPlan] = {}
        self.vote_no: str | None = None
        self.crash_at: CrashPoint | None = None
        self.recover: str | None = None

    @property
    def groups(self) -> list[str]:
        return [self.group] if self.is_demo else list(self.keys)

    @property
    def service_name(self) -> str:
        """The name of this process's service and the label of its transaction.

        The log stores no statement or URL, so only a run with the same plan may finish a branch. The coordinator itself identifies
        databases, and a service's URL counts without its credentials.
        """
        work = [
            (name, "" if each.is_database else each.url.rpartition("@")[2], each.do, each.confirm, each.cancel)
            for name, each in self.servers.items()
        ]
        digest = blake2b(json.dumps([self.is_demo, sorted(self.groups), work]).encode(), digest_size=8).hexdigest()
        return f"{'demo' if self.is_demo else 'run'}-{self.mode}-{digest}"

    def add_keys(self, *, put: list[str], delete: list[str], expect: list[str]) -> None:
        for option, arguments in ("--expect", expect), ("--put", put), ("--delete", delete):
            for argument in arguments:
                self._check_allowed(option)
                path, equals, value = (argument, "=", None) if option == "--delete" else argument.partition("=")
                group, key = path.split(":", 1) if ":" in path else ("", path)
                if not (key and equals):
                    raise UsageError(f"{option} must be [GROUP:]KEY{'' if value is None else '=VALUE'}, with a key that is not empty")
                keys = self.keys.setdefault(group or self.group, KeysPlan())
                values = keys.expected if option == "--expect" else keys.writes
                if bytes_of(key) in values:
                    raise UsageError(f"{option} repeats the key {key!r}; a key can have one condition and one write")
                values[bytes_of(key)] = None if value is None else bytes_of(value)

    def add_servers(self, *, databases: list[str], services: list[str], do: list[str]) -> None:
        declared: dict[str, ServerPlan] = {}
        for option, arguments in ("--database", databases), ("--service", services):
            for name, source in self._named(option, arguments, "URL"):
                if name in declared or name in self.keys:
                    raise UsageError(f"two participants are named {name}; give this {option} another name")
                url = read_url(self._invocation.environment, source, option=option, what=f"{option.lstrip('-')} {name}")
                declared[name] = ServerPlan(url, option == "--database")
        for name, work in self._named("--do", do, "WORK"):
            if name not in declared:
                raise UsageError(f"--do names {name}, which is not declared; add --database {name}=URL or --service {name}=URL")
            if name in list(self.servers)[:-1]:
                raise UsageError(f"the --do options of {name} must be consecutive, because a participant does its work in one step")
            self.servers.setdefault(name, declared[name]).do.append(work)
        for name, server in declared.items():
            if not server.do:
                raise UsageError(f"{name} has no work; add --do '{name}={'STATEMENT' if server.is_database else '{}'}'")
            if re.search(r"://[^:/]*:[^@]*@[^/?]*@", server.url):  # A connection error would print a part of the password as the host.
                raise UsageError(f"the password in the URL of {name} contains @; write it as %40")
            if not server.is_database:
                _check_service(name, server)
            elif self.mode.prepares and server.url.startswith("sqlite"):
                raise UsageError(f"{name} is an SQLite database, which cannot prepare a transaction; use --mode tcc or saga")

    def add_statements(self, *, check: list[str], confirm: list[str], cancel: list[str]) -> None:
        for option, arguments in ("--check", check), ("--confirm", confirm), ("--cancel", cancel):
            for name, statement in self._named(option, arguments, "SQL"):
                if (server := self.servers.get(name)) is None or not server.is_database:
                    raise UsageError(f"{option} must name a --database, got {name}")
                {"--check": server.check, "--confirm": server.confirm, "--cancel": server.cancel}[option].append(statement)
        for name, server in self.servers.items():
            if server.is_database and not self.mode.prepares and not server.cancel:
                raise UsageError(f"with --mode {self.mode}, {name} commits at once; add --cancel '{name}=STATEMENT' to undo its work")

    def complete(self, *, vote_no: str | None, crash_at: CrashPoint | None, recover: str | None) -> None:
        """Adds the failures, and checks the plan as a whole."""
        names = list(DEMO_TRANSFER) if self.is_demo else [*self.keys, *self.servers]
        if not names:
            raise UsageError("the transaction has no participants; pass --demo, or name some with --put, --database or --service")
        if self._invocation.named_group and self.group not in self.groups:
            raise UsageError(f"--group has no effect, because the transaction has no key in {self.group}; omit it")
        if vote_no is not None and vote_no not in names:
            raise UsageError(f"--vote-no must be one of {', '.join(names)}")
        if vote_no and crash_at is CrashPoint.BEFORE_DECISION:
            raise UsageError("--crash-at before-decision needs every vote to be yes; omit --vote-no, or use --crash-at after-decision")
        if recover is not None and (vote_no or crash_at):
            raise UsageError("--recover begins no transaction; omit --vote-no and --crash-at")
        if recover is not None and not is_gid(recover):
            raise UsageError(f"--recover must be {GID_LENGTH} hexadecimal digits; `quorate transactions` lists the transaction ids")
        self.vote_no, self.crash_at, self.recover = vote_no, crash_at, recover

    def _check_allowed(self, option: str) -> None:
        if self.is_demo:
            raise UsageError(f"--demo supplies its own participants; omit either --demo or {option}")
        if option in ALLOWED and self.mode not in ALLOWED[option]:
            raise UsageError(f"{option} needs --mode {' or '.join(ALLOWED[option])}, got {self.mode}")

    def _named(self, option: str, arguments: list[str], metavar: str) -> list[tuple[str, str]]:
        pairs = []
        for argument in arguments:
            self._check_allowed(option)
            if not (found := re.fullmatch(r"([A-Za-z][A-Za-z0-9_]{0,31})=\s*(\S.*)", argument, re.DOTALL)):
                raise UsageError(f"{option} must be NAME={metavar}, where NAME is a letter and up to 31 letters, digits or underscores")
            pairs.append((found[1], found[2]))
        return pairs


def _check_service(name: str, service: ServerPlan) -> None:
    try:
        url = urlsplit(service.url)
        is_valid = url.scheme in ("http", "https") and url.hostname and url.port != 0 and "@" not in url.path + url.query + url.fragment
    except ValueError:
        is_valid = False
    if not is_valid:
        raise UsageError(f"the URL of {name} must look like http://host:8080/path, with special characters percent-encoded")
    if len(service.do) > 1:
        raise UsageError(f"a service receives one request, but {name} has {len(service.do)} --do options; declare a --service for each")
    try:
        json.loads(service.do[0])
    except ValueError as error:
        raise UsageError(f"the --do of the service {name} must be JSON, such as '{name}={{}}': {error}") from None
