"""Suspends a node that may have lost writes, until a leader confirms that it can rebuild the node (repair.py).

Invariant: a suspended node leaves its log and snapshots where they are. It runs on an empty stand-in directory in memory, and hosts no
group, so it reports its status but never votes. A guard that fires on every node therefore costs no data.
"""

import asyncio
from collections.abc import Callable

from quorate.cluster.alarms import AlarmKind, Alarms
from quorate.cluster.config.settings import UNSAFE
from quorate.cluster.node.repair import CONFIRM_TIMEOUT_S
from quorate.cluster.peers.clone_detection import NOTICED_LATE, CloneDetector
from quorate.cluster.peers.dialing import say_hello
from quorate.cluster.peers.peers import PeerLink, PeerNetwork
from quorate.cluster.replicated_log import REBUILD_COMMANDS_VERSION
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.errors import ClonedDirectory, DamagedLog, DamagedSnapshot, OutdatedDirectory, without_advice
from quorate.errors import BadRequest, QuorateError
from quorate.logs import logger
from quorate.protocols.core import NodeId

ASK_INTERVAL_S = 0.5
READY_POLL_S = 0.5
BLOCKED = "the rebuild of this node is blocked"
CONNECT = "Start each node that is down, and repair the network path to the others"
NO_MAJORITY = "If no intact majority is left, stop all nodes and run `quorate recover DIR...` on their data directories"


class RebuildConfirmed(Exception):
    """Ends the run of a suspended node. `recorded` is the member's storage id in the cluster, and `offered` that of the stand-in."""

    def __init__(self, reason: str, *, recorded: str, offered: str) -> None:
        super().__init__(reason)
        self.recorded = recorded
        self.offered = offered


def record_stop(directory: DataDirectory, error: Exception, engine: str) -> bool:
    """Records what the error that stopped a node means for its directory. Returns True if the node should start again."""
    match error:
        case RebuildConfirmed():
            directory.give_up(str(error), recorded=error.recorded, offered=error.offered)
        case DamagedLog() | DamagedSnapshot() if (
            directory.high_water.is_replaceable and directory.commands_version >= REBUILD_COMMANDS_VERSION
        ):
            directory.suspend(without_advice(error), is_lasting=False)  # The next process finds the damage again, unless it was fixed.
        case OutdatedDirectory() if engine not in UNSAFE:
            directory.suspend(without_advice(error), is_lasting=True)  # Only a peer has the evidence, and it might be down next time.
        case OutdatedDirectory() | ClonedDirectory():
            directory.forbid(error.message)
            return False
        case _:
            return False
    return True


class Suspension:
    """The state of a suspended node. `on_detail` receives each new explanation of why the node is not ready."""

    def __init__(
        self, stand_in: DataDirectory, network: PeerNetwork, clone_detector: CloneDetector, alarms: Alarms, on_detail: Callable[[str], None]
    ) -> None:
        self._stand_in = stand_in
        self._network = network
        self._clone_detector = clone_detector
        self._alarms = alarms
        self._on_detail = on_detail
        self._refusals: dict[NodeId, str] = {}
        self._failures: dict[NodeId, str] = {}
        """Why the last attempt to reach each peer failed, or an empty string if the peer responded."""

    async def run(self) -> None:
        """Keeps asking every known peer. Ends by raising `RebuildConfirmed`."""
        asking: dict[NodeId, asyncio.Task[None]] = {}
        self._report(reported := "It is asking the other nodes")
        try:
            while True:
                for name, link in self._network.links.items():
                    if name not in asking:
                        asking[name] = asyncio.create_task(self._ask(link))
                await asyncio.sleep(ASK_INTERVAL_S)
                for name in [name for name, task in asking.items() if task.done()]:
                    asking.pop(name).result()
                if (obstacle := self._obstacle()) != reported:
                    self._report(reported := obstacle)
                    logger().warning(BLOCKED, reason=obstacle)
        finally:
            for task in asking.values():
                task.cancel()
            await asyncio.gather(*asking.values(), return_exceptions=True)

    def _obstacle(self) -> str:
        """Returns a peer's reason for refusing the rebuild, or else says which peers are unreachable and which cannot confirm it."""
        if refusal := next(filter(None, self._refusals.values()), ""):
            return refusal
        links = self._network.links
        failures = {name: failure for name in sorted(links) if (failure := self._failures.get(name, "no response yet"))}
        facts = [f"cannot reach {name} at {links[name].addresses[0]} ({failure})" for name, failure in failures.items()]
        if reached := sorted(links.keys() - failures.keys()):
            facts.append(f"reaches {', '.join(reached)}, but finds no leader with a majority there")
        advice = CONNECT if failures else "`quorate status` shows why"
        return f"No leader has responded: this node {'; it '.join(facts) or 'knows no other node'}. {advice}. {NO_MAJORITY}"

    def _report(self, obstacle: str) -> None:
        self._on_detail(f"this node may have lost writes, and is suspended. {obstacle}")
        self._alarms.set(
            AlarmKind.LOG_INCOMPLETE,
            f"This node may have lost writes. It does not vote, and keeps its files until a leader can rebuild it. {obstacle}. "
            f"Cause: {self._stand_in.suspension}.",
        )

    async def _ask(self, link: PeerLink) -> None:
        identity, resolve, refusal, failure = self._network.identity, self._network.resolve, "", ""
        for address in link.addresses:
            try:
                stream, welcome = await say_hello(identity, link.peer, address, resolve=resolve, method="rebuild", wait_s=CONFIRM_TIMEOUT_S)
            except BadRequest as error:
                if verdict := self._clone_detector.verdict_in(link.peer, error):
                    self._network.on_disqualified(verdict)
                refusal = error.message
            except (OSError, ValueError, QuorateError) as error:
                failure = failure or str(error) or "timed out"
            else:
                stream.close("query complete")
                if welcome.replaces:
                    reason = _with_doubt(self._stand_in.suspension, self._stand_in, self._clone_detector)
                    raise RebuildConfirmed(reason, recorded=welcome.replaces, offered=identity.storage)
                refusal = failure = ""
                break
        self._refusals[link.peer], self._failures[link.peer] = refusal, failure


def _with_doubt(reason: str, directory: DataDirectory, clone_detector: CloneDetector) -> str:
    """Adds any evidence that the cluster has lost writes, because the old files could then be their last copy."""
    doubt = clone_detector.late_refusal or directory.repair_reason
    return f"{reason}. {doubt}" if NOTICED_LATE in doubt and NOTICED_LATE not in reason else reason


async def await_repair(
    directory: DataDirectory,
    network: PeerNetwork,
    clone_detector: CloneDetector,
    alarms: Alarms,
    on_detail: Callable[[str], None],
    is_ready: Callable[[], bool],
) -> None:
    """Keeps the alarm of a node that is being rebuilt raised until the node is ready, and then deletes its old files."""
    reported, unconnected = None, set[NodeId]()
    while not is_ready():  # Readiness depends on time, so there is no event to wait for.
        # A link counts only when it is down for the second time in a row, because all links are down at first. A peer that refuses this
        # node's new storage id is reachable.
        before, unconnected = unconnected, {name for name, link in network.links.items() if not (link.is_up or link.refusal)}
        unreachable = ", ".join(f"{name} at {network.links[name].addresses[0]}" for name in sorted(before & unconnected))
        if unreachable != reported:
            reported, obstacle = unreachable, unreachable and f". It cannot reach {unreachable}. {CONNECT}. {NO_MAJORITY}"
            alarms.set(
                AlarmKind.LOG_INCOMPLETE,
                f"This node has lost writes, and does not vote until a majority of the other nodes has rebuilt it. Its old files are in "
                f"{directory.damaged_path} until then{obstacle}. Cause: {directory.repair_reason}.",
            )
            if not network.identity.member:
                on_detail(f"this node has lost writes, and is waiting for a majority of the other nodes to rebuild it{obstacle}")
            if obstacle:
                logger().warning(BLOCKED, reason=obstacle.removeprefix(". "))
        await asyncio.sleep(READY_POLL_S)
    if NOTICED_LATE in (reason := _with_doubt(directory.repair_reason, directory, clone_detector)):
        directory.record_repair_reason(reason)
        remedy = f"To clear this alarm, delete {directory.damaged_path} and restart the node."
        alarms.set(AlarmKind.LOG_INCOMPLETE, f"This node has been rebuilt. Cause: {reason}. {remedy}")
    else:
        await asyncio.to_thread(directory.remove_damaged)
        alarms.clear(AlarmKind.LOG_INCOMPLETE)
