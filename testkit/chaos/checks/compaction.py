"""Compacts the history of the service during a run, as its operators do, and checks the guarantees of a compaction.

The rules:
- It compacts up to the revision of one round ago: later revisions stay for watches that resume and for reads of the past.
- A compaction changes no key, so it is no operation of the recorded history. Its guarantees are checked here by single reads: a revision
  that can be read always gives the same result, and below an acknowledged compaction nothing can be read.
- A compaction without an answer is uncertain: nothing is concluded from it, and the next one tells where the history begins.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from quorate.cluster.client import Client
from quorate.cluster.kv_api.results import FutureRevision, KeyValue
from quorate.errors import Compacted, QuorateError
from quorate.testkit.checkers.verdict import Answer, Finding, Verdict

MODEL = "compaction"
PERIOD_S = 5.0
"""A short run has several of them, and at the usual rate the history stays below 5,000 changes."""


@dataclass(frozen=True, slots=True)
class Mark:
    """The value of one key at that revision."""

    revision: int
    key: str
    item: KeyValue | None


class Compactor:
    """`key` returns the name of a key that is written all the time."""

    def __init__(self, client: Client, key: Callable[[], str]) -> None:
        self._client = client
        self._key = key
        self._mark: Mark | None = None
        self._findings: list[Finding] = []
        self._counts: Counter[str] = Counter()

    async def work(self, stopping: asyncio.Event) -> None:
        while not stopping.is_set():
            await self.once()
            with suppress(TimeoutError):
                async with asyncio.timeout(PERIOD_S):
                    await stopping.wait()

    async def once(self) -> None:
        """Compact up to the last mark, check the result, and mark the present revision."""
        mark, self._mark = self._mark, None
        if mark is not None:
            await self._compact(mark)
        key = self._key()
        with suppress(QuorateError):
            now = await self._client.range(key, f"{key}\0")
            if now.revision:  # revision 0 would mean the present state
                self._mark = Mark(now.revision, key, now.items[0] if now.items else None)

    async def _compact(self, mark: Mark) -> None:
        try:
            compacted = (await self._client.compact(mark.revision)).compacted
        except FutureRevision as error:
            self._find("went back", f"The store had stood at revision {mark.revision}, and then: {error.message}.", mark.key)
            return
        except QuorateError as error:
            self._counts["refused" if error.definite else "of unknown outcome"] += 1
            return
        self._counts["acknowledged"] += 1
        if compacted < mark.revision:
            self._find("not compacted", f"Compacted up to {mark.revision}, it says that it keeps what is after {compacted}.", mark.key)
        await self._read(mark, compacted)
        if mark.revision > 1:
            await self._read(Mark(mark.revision - 1, mark.key, None), compacted)

    async def _read(self, mark: Mark, compacted: int) -> None:
        """One read of the past, whose result is known."""
        try:
            item = await self._client.get(mark.key, revision=mark.revision)
        except Compacted as error:
            if mark.revision >= error.revision:
                self._find("gone", f"Revision {mark.revision} cannot be read, though all from {error.revision} on is kept.", mark.key)
            return
        except FutureRevision as error:
            self._find("went back", f"The store had stood at revision {mark.revision}, and then: {error.message}.", mark.key)
            return
        except QuorateError:
            return  # a fault prevented it: a read without an answer proves nothing
        if mark.revision < compacted:
            why = f"It was read at revision {mark.revision}, though a compaction up to {compacted} had been acknowledged."
            self._find("read below a compaction", why, mark.key)
        elif item != mark.item:
            self._find("another past", f"At revision {mark.revision} it was {mark.item}, and later it had been {item}.", mark.key)

    def _find(self, name: str, why: str, key: str) -> None:
        self._findings.append(Finding(name, why, key))

    @property
    def verdict(self) -> Verdict | None:
        """None if nothing was compacted."""
        facts: dict[str, int | float | str] = dict(self._counts)
        if self._findings:
            names = ", ".join(dict.fromkeys(finding.name for finding in self._findings))
            return Verdict(
                MODEL, Answer.INVALID, f"The compacted history was not what it should be: {names}.", tuple(self._findings), facts
            )
        if not self._counts["acknowledged"]:
            return None
        return Verdict(MODEL, Answer.VALID, "The past was as it had been, and what was compacted could not be read.", (), facts)
