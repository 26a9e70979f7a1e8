"""Each node watches the logs of its peers. It admits a process only if that process has everything that the node has seen of its log.

A link's `Hello` carries the history of the sender's log (storage/high_water.py), and each message carries the log's durable position. A
node therefore knows the position before it counts an acknowledgement or a vote. Followers exchange no messages, so a node also announces
its position whenever it saves its marks.

A clone of an idle node has everything too, and looks like a restart. It is recognized because the original still answers (rivals.py).
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from threading import Lock

from quorate.clock import NS_PER_S
from quorate.cluster.alarms import AlarmKind, Alarms
from quorate.cluster.peers.hello import Hello
from quorate.cluster.storage.directory import DataDirectory
from quorate.cluster.storage.errors import ClonedDirectory, OutdatedDirectory, StorageError
from quorate.cluster.storage.high_water import Mark, decode_marks, encode_marks, has_forked, includes
from quorate.cluster.storage.journal import WriteAheadLog
from quorate.errors import BadRequest
from quorate.logs import logger

SAVE_INTERVAL_S, SAVE_INTERVAL_S_MAX = 0.2, 1.0
"""The range of the time by which the marks on disk can be late."""
SYNCS_PER_SAVE = 50
"""The interval between saves, in multiples of the log's mean sync time. It keeps the marks from slowing a slow disk further."""
CLONE_ALARM_S = 900.0
"""How long the alarm about a clone lasts. The clone exits at once, so the alarm must outlast it to be seen."""
NOTICED_LATE = "The copy had already been in use when this was noticed, so the cluster may have lost acknowledged writes"


class CloneDetector:
    """Keeps the high-water marks of this node and of its peers."""

    def __init__(
        self, node: str, directory: DataDirectory, journal: WriteAheadLog, alarms: Alarms, is_in_quorum: Callable[[], bool]
    ) -> None:
        self._node = node
        self._directory = directory
        self._file = directory.high_water
        self._journal = journal
        self._alarms = alarms
        self._alarm_timers: dict[str, asyncio.TimerHandle] = {}
        self._saving = Lock()
        self._is_closed = self._has_warned = False
        self._log = logger().bind(node=node)
        self.is_in_quorum = is_in_quorum
        """Returns True if this node has caught up with a leader."""
        self.late_refusal = ""
        """The latest evidence that a peer has taken part with an older copy of its directory."""
        self.changed = asyncio.Event()
        """Set when the marks need to be saved."""

    def _own_mark(self) -> Mark:
        return self._directory.runs[-1]._replace(sequence=self._journal.sequence)

    def history(self) -> bytes:
        return encode_marks([*self._directory.runs, self._own_mark()], self._directory.storage)

    def introduction(self) -> bytes:
        """Returns the value of `Hello.history`. A suspended node only queries its peers, and does not offer them its stand-in."""
        return b"" if self._directory.suspension else self.history()

    def admit(self, hello: Hello, *, has_majority: bool) -> Mark:
        """Records and returns the peer's position. Raises BadRequest if the peer has gone back in time.

        `has_majority` is True if this node and the peers that it has admitted are a majority of the voters.
        """
        history, seen = decode_marks(hello.history, hello.storage), self._file.marks.get(hello.storage)
        if seen is not None and not includes(history, seen):
            what = (
                f"{self._node} saw the log of {hello.source} reach batch {seen.sequence} in incarnation {seen.incarnation}, which that log "
                "no longer includes, so the data directory is an older copy or its disk has dropped synced writes"
            )
            raise self._accuse(hello, what, has_majority)
        self.observe(hello.storage, history[-1])
        return history[-1]

    def refuse_former(self, hello: Hello, *, has_majority: bool) -> BadRequest:
        """Returns the refusal for a peer whose storage id has been replaced by a rebuild."""
        return self._accuse(
            hello, f"{self._node} knows of a later rebuild of {hello.source}, so its directory is an older copy", has_majority
        )

    def _accuse(self, hello: Hello, what: str, has_majority: bool) -> BadRequest:
        history, seen = decode_marks(hello.history, hello.storage), self._file.marks.get(hello.storage)
        if seen is not None and (has_forked(history, seen) or history[-1].sequence > history[-2:][0].sequence):
            what = self.late_refusal = f"{what}. {NOTICED_LATE}"
        return BadRequest(what, witness=self._directory.storage, history=self.history().hex(), has_majority=has_majority)

    def observe(self, storage: str, mark: Mark) -> None:
        self._file.raise_to(storage, mark)
        self.changed.set()

    def refuse_clone(self, name: str, original: str, clone: str) -> BadRequest:
        """Raises the alarm about two live processes with one identity, and returns the refusal for the second."""
        text = f"Two processes have the identity of {name}. The one at {original} stays, and the one at {clone} was refused."
        self.raise_clone_alarm(name, f"{text} Delete the data directory of the copy.")
        return BadRequest(f"{self._node} found another process with the identity of {name} at {original}", cloned=True)

    def verdict_in(self, peer: str, refusal: BadRequest) -> StorageError | None:
        """Returns the reason why this node must stop using its data directory, if a peer's refusal gives one."""
        match refusal.details:
            case {"cloned": True}:
                return ClonedDirectory(refusal.message)
            case {"witness": str(storage), "history": str(history)}:
                *runs, end = decode_marks(bytes.fromhex(history), storage)
                seen = self._file.marks.get(storage)
                is_credible = seen is None or seen.run == end.run or includes([*runs, end], seen)
                # One disk from a copy of the cluster accuses all the sound nodes, so a minority cannot overrule a working majority.
                if is_credible and (refusal.details.get("has_majority") or not self.is_in_quorum()):
                    return OutdatedDirectory(refusal.message)
                self.raise_clone_alarm(
                    peer,
                    f"{self._node} and {peer} have different histories. Either the disk of {peer} has run in a copy of the cluster, or "
                    f"the disk of {self._node} has, or is an older copy.",
                )
        return None

    def raise_clone_alarm(self, name: str, text: str) -> None:
        self._alarms.set(AlarmKind.NODE_CLONED, text, subject=name)
        if name in self._alarm_timers:
            self._alarm_timers[name].cancel()
        self._alarm_timers[name] = asyncio.get_running_loop().call_later(
            CLONE_ALARM_S, lambda: self._alarms.clear(AlarmKind.NODE_CLONED, subject=name)
        )

    async def run(self, in_background: Callable[[Callable[[], None]], None], exchange: Callable[[bytes], None]) -> None:
        """Saves the marks whenever they have changed. `exchange` announces this node's mark, and collects those of the peers."""
        counters, storage = self._journal.counters, self._directory.storage
        while True:
            self._file.raise_to(storage, mark := self._own_mark())
            exchange(encode_marks([mark], storage))
            if not self._saving.locked():
                self.changed.clear()
                with suppress(RuntimeError):  # The interpreter is exiting, and starts no more threads.
                    in_background(partial(self._save, dict(self._file.marks)))
            sync_s = counters.sync_ns_sum / max(1, counters.sync_count) / NS_PER_S
            await asyncio.sleep(min(SAVE_INTERVAL_S_MAX, max(SAVE_INTERVAL_S, SYNCS_PER_SAVE * sync_s)))
            await self.changed.wait()

    def close(self) -> None:
        """Saves the marks for the last time. This blocks."""
        self._file.raise_to(self._directory.storage, self._own_mark())
        self._save(dict(self._file.marks), is_last=True)

    def _save(self, marks: dict[str, Mark], *, is_last: bool = False) -> None:
        if not self._directory.is_open:
            return  # This is a forked child, which can have inherited the lock in its locked state.
        with self._saving:
            try:
                if not self._is_closed:
                    self._is_closed = is_last
                    self._file.save(marks)
                self._has_warned = False
            except OSError as problem:
                if not self._has_warned:
                    self._log.warning("the high-water marks could not be saved", reason=str(problem))
                self._has_warned = True
