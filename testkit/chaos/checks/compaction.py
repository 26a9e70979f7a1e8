"""Compacts the key-value store's history during a chaos run, as an operator would, and checks the guarantees of compaction.

- Each compaction goes up to the revision that was current just after the previous compaction. Later revisions remain available for resuming
  watches and for historical reads.
- A compaction changes no key, so it is not part of the recorded history. Its guarantees are checked here with individual reads. A readable
  revision must always give the same result, and no revision below an acknowledged compaction may be readable.
- A compaction request that gets no response has an unknown outcome. Nothing is concluded from it, and the next compaction reveals where the
  store's history begins.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from quorate.cluster.client import Client
from quorate.cluster.kv_api.results import FutureRevision, KeyValue
from quorate.errors import Compacted, QuorateError
from quorate.testkit.checkers.verdict import Finding, Validity, Verdict

MODEL = "compaction"
PERIOD_S = 5.0
"""The interval between compactions. Even a short run has several compactions, and at the default load the store retains fewer than 5,000
changes.
"""


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """The value of one key at a given revision."""

    revision: int
    key: str
    item: KeyValue | None


class Compactor:
    """Compacts the store periodically and checks the results. The `key` argument is a function that returns the name of a frequently
    written key.
    """

    def __init__(self, client: Client, key: Callable[[], str]) -> None:
        self._client = client
        self._key = key
        self._mark: Checkpoint | None = None
        self._findings: list[Finding] = []
        self._counts: Counter[str] = Counter()

    async def work(self, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            await self.once()
            with suppress(TimeoutError):
                async with asyncio.timeout(PERIOD_S):
                    await stopping.wait()

    async def once(self) -> None:
        """Compacts up to the last checkpoint, checks the result, and takes a checkpoint at the current revision."""
        mark, self._mark = self._mark, None
        if mark is not None:
            await self._compact(mark)
        key = self._key()
        with suppress(QuorateError):
            now = await self._client.range(key, f"{key}\0")
            if now.revision:  # A read at revision 0 would return the current state.
                self._mark = Checkpoint(now.revision, key, now.items[0] if now.items else None)

    async def _compact(self, mark: Checkpoint) -> None:
        try:
            compacted = (await self._client.compact(mark.revision)).compacted
        except FutureRevision as error:
            self._find("went back", f"The store had reached revision {mark.revision}, but later reported: {error.message}.", mark.key)
            return
        except QuorateError as error:
            self._counts["refused" if error.definite else "of unknown outcome"] += 1
            return
        self._counts["acknowledged"] += 1
        if compacted < mark.revision:
            self._find(
                "not compacted",
                f"After compacting up to revision {mark.revision}, the store reports that it has compacted only up to {compacted}.",
                mark.key,
            )
        await self._read(mark, compacted)
        if mark.revision > 1:
            await self._read(Checkpoint(mark.revision - 1, mark.key, None), compacted)

    async def _read(self, mark: Checkpoint, compacted: int) -> None:
        """Reads a past revision and compares the result with the expected one."""
        try:
            item = await self._client.get(mark.key, revision=mark.revision)
        except Compacted as error:
            if mark.revision >= error.revision:
                self._find(
                    "gone",
                    f"Revision {mark.revision} cannot be read, although all revisions from {error.revision} onward are retained.",
                    mark.key,
                )
            return
        except FutureRevision as error:
            self._find("went back", f"The store had reached revision {mark.revision}, but later reported: {error.message}.", mark.key)
            return
        except QuorateError:
            return  # A fault prevented the read, and a read without a response proves nothing.
        if mark.revision < compacted:
            message = f"The key was read at revision {mark.revision}, although a compaction up to {compacted} had been acknowledged."
            self._find("read below a compaction", message, mark.key)
        elif item != mark.item:
            self._find(
                "another past",
                f"At revision {mark.revision} the key held {mark.item}, but a later read of that revision returned {item}.",
                mark.key,
            )

    def _find(self, name: str, message: str, key: str) -> None:
        self._findings.append(Finding(name, message, key))

    @property
    def verdict(self) -> Verdict | None:
        """The verdict on the compactions. It is None if there is nothing to report, meaning that no compaction was acknowledged and no
        violation was found.
        """
        facts: dict[str, int | float | str] = dict(self._counts)
        if self._findings:
            names = ", ".join(dict.fromkeys(finding.name for finding in self._findings))
            return Verdict(MODEL, Validity.INVALID, f"Compaction guarantees were violated: {names}.", tuple(self._findings), facts)
        if not self._counts["acknowledged"]:
            return None
        return Verdict(MODEL, Validity.VALID, "Past revisions were unchanged, and compacted revisions could not be read.", (), facts)
