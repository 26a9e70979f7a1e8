"""Gossip members in processes of their own keep their group and its data through crashes, restarts and a rolling upgrade."""

import json
from pathlib import Path

from tests.support.older_release import install_older_release
from tests.support.ports import reserved_address
from tests.support.sync.programs import Program, Start, name, start
from tests.support.waiting import wait_until

__all__ = ["name", "start"]

MEMBER = """
import json
with on as gossip:
    gossip.counter("starts").add(1)
    gossip.map("versions")[gossip.name] = gossip.members[gossip.name].tags["version"]
    say(sync.__file__)
    for _ in sys.stdin:
        tags = {peer.name: peer.tags["version"] for peer in gossip.members.values()}
        say(json.dumps([tags, dict(gossip.map("versions")), gossip.counter("starts").value, gossip.counter("stops").value]))
    gossip.counter("stops").add(1)
"""
"""Writes in the first and in the last line of its block. In between, it reports its view for each line of input."""
NAMES = ("a", "b", "c")


class Deployment:
    """Three members at fixed addresses, and the view on which they should agree."""

    def __init__(self, start: Start) -> None:
        self._start = start
        self._addresses = {member: reserved_address() for member in NAMES}
        self._versions: dict[str, str] = {}
        self._start_count = self._stop_count = 0
        self.programs: dict[str, Program] = {}

    def start(self, member: str, version: str, *, release: Path | None = None, **options: object) -> None:
        options |= {"listen": self._addresses[member], "join": list(self._addresses.values()), "tags": {"version": version}}
        first = f"import sys; sys.path.insert(0, {str(release)!r})" if release else ""
        self.programs[member] = self._start(f"sync.Gossip({member!r}, **{options})", MEMBER, first=first)
        source = Path(self.programs[member].hear())
        assert release is None or source.is_relative_to(release)
        self._versions[member] = version
        self._start_count += 1

    def stop(self, member: str) -> None:
        program = self.programs.pop(member)
        program.process.stdin.close()
        assert 0 == program.end()[0], program.stderr
        self._stop_count += 1

    def wait_for_agreement(self) -> None:
        expected = [{member: self._versions[member] for member in self.programs}, self._versions, self._start_count, self._stop_count]
        wait_until(lambda: all(expected == view_of(program) for program in self.programs.values()), f"every member to see {expected}")


def view_of(program: Program) -> list[object]:
    program.resume()
    return json.loads(program.hear())


def test_a_killed_member_regains_the_data_and_overrides_its_earlier_write(start: Start) -> None:
    deployment = Deployment(start)
    for member in NAMES:
        deployment.start(member, "1")
    deployment.wait_for_agreement()

    for version in "23":
        deployment.programs["a"].kill_group()
        deployment.start("a", version)
        deployment.wait_for_agreement()


def test_no_write_is_lost_in_a_rolling_upgrade_or_in_the_next_deployment(start: Start, tmp_path: Path) -> None:
    install_older_release(older := tmp_path / "older", "7f293b63")
    deployment = Deployment(start)
    for member in NAMES:
        deployment.start(member, "1", release=older)
    deployment.wait_for_agreement()

    for version in "23":
        for member in NAMES:
            deployment.stop(member)
            deployment.wait_for_agreement()
            deployment.start(member, version, group="production")
            deployment.wait_for_agreement()
