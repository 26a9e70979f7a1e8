"""Random settings, and whether a node starts with them, checked as docs/operations/security.md says. No address is bound or dialled."""

from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

from pydantic import ValidationError

from quorate.cluster.config.settings import ConfigError, NodeConfig
from quorate.cluster.node import security
from quorate.cluster.security.tls import authority
from quorate.cluster.security.tls.contexts import TlsFiles
from quorate.cluster.storage.directory import DataDirectory
from tests.support.cluster.safeguards.campaign import Violation

CASE_COUNT = 30
LOOPBACK = ["127.0.0.1", "127.8.9.10", "[::1]", "localhost"]
BEYOND = ["0.0.0.0", "[::]", "", "192.0.2.1", "[2001:db8::1]", "n1.example", "localhost.example"]
MODES = [("off", "open"), ("both", "open"), ("required", "open"), ("both", "observe"), ("required", "observe"), ("required", "required")]
CONTRADICTING_MODES = [("off", "observe"), ("off", "required"), ("both", "required")]
"""Pairs of a TLS mode and an access mode."""


class Case(NamedTuple):
    peer: str
    client: str
    modes: tuple[str, str]
    insecure: bool
    data: str

    def expected(self) -> str:
        if self.modes in CONTRADICTING_MODES:
            return "refused"
        if self.insecure or self.modes == ("required", "required") or {self.peer, self.client} <= set(LOOPBACK):
            return "started"
        return "refused"


def only_safe_settings_start(seed: int) -> None:
    rng = Random(f"{seed}/start")
    with TemporaryDirectory() as name:
        directory = Path(name)
        authority.create(directory, nodes={"n1": []})
        (directory / "empty").mkdir()
        DataDirectory.open(directory / "used", cluster="one", node="n1", engine="raft").close()
        for _ in range(CASE_COUNT):
            peer, client = (rng.choice(rng.choice([LOOPBACK, BEYOND])) for _ in range(2))
            case = Case(peer, client, rng.choice(MODES + CONTRADICTING_MODES), rng.random() < 0.2, rng.choice(["absent", "empty", "used"]))
            if (outcome := _start(case, directory)) != case.expected():
                raise Violation(f"{outcome}, not {case.expected()}: {case}")


def _start(case: Case, directory: Path) -> str:
    try:
        config = NodeConfig(
            cluster="one",
            node="n1",
            data=directory / case.data,
            members={"n1": {"number": 1, "peer": "n1.example:7101", "client": "n1.example:7001"}},
            peer={"listen": f"{case.peer}:7101"},
            client={"listen": f"{case.client}:7001"},
            tls={"mode": case.modes[0], **TlsFiles.in_directory(directory, "n1")._asdict()},
            access={"mode": case.modes[1], "administrators": ["ada"]},
            insecure=case.insecure,
        )
        security.check_start(config)
    except ValidationError, ConfigError:
        return "refused"
    return "started"
