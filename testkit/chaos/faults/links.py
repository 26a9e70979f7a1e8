"""The links of a live cluster: a client of the fault proxy's control API (docs/testing/fault-proxy.md), and the injector of faults of
links.

Each fault is one transaction of the proxy. What it touched is what the proxy counted on its links from its beginning to its end; where two
faults overlap, both count what happened on the links that they share, though only the newer one acted there.
"""

import json
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from types import TracebackType

import aiohttp

from quorate.cluster.local.directory import ClusterRecord
from quorate.errors import BadRequest, Overloaded, Unavailable
from quorate.testkit.chaos.faults.injection import PROXY_COUNTERS, Injection, Injector, finish
from quorate.testkit.chaos.faults.kinds import LinkFault
from quorate.testkit.chaos.faults.vocabulary import CLIENT

REQUEST_S = 30.0
"""A heal probes every link, each for up to two seconds; a calibration takes longer."""
ERRORS = {400: BadRequest, 404: BadRequest, 429: Overloaded}
"""By HTTP status; any other is Unavailable."""
Document = Mapping[str, object]
"""A JSON object as the proxy answers it."""


@dataclass(frozen=True, slots=True)
class LinkView:
    """One directed link."""

    name: str
    state: str
    """open, faulty or toxic."""
    mode: str
    """message or stream."""
    by: str
    """The transaction whose fault acts on it."""
    fault: Document
    counts: Mapping[str, int]
    """All counters of the link, since the proxy started."""


class NoProxy(BadRequest):
    """The cluster has no fault proxy, so its links cannot fail."""


def control_address(record: ClusterRecord) -> str:
    """Of the cluster's fault proxy. NoProxy says how to start a cluster that has one."""
    if record.proxy is None:
        raise NoProxy(
            "this cluster has no fault proxy between its nodes, so its links cannot fail; "
            "start one with `quorate up --proxy` (in another directory: --data)"
        )
    return record.proxy.control


class ProxyClient:
    """Use it as `async with`."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._session: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> "ProxyClient":
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def put(self, id: str, fault: Mapping[str, object], *, ttl_s: float, seed: int) -> Document:
        """Begin a transaction of one fault. The answer has its links, and those that it took over from others."""
        return await self._document("PUT", "/faults", {"id": id, "ttl_s": ttl_s, "seed": seed, "faults": [fault]})

    async def faults(self) -> list[Document]:
        """The active transactions."""
        return _documents(await self._request("GET", "/faults"))

    async def heal(self, id: str | None = None, *, verify: bool = True) -> Document:
        """End one transaction, or all. BadRequest if there never was one with this id."""
        return await self._document("POST", "/heal", {"verify": verify} | ({} if id is None else {"id": id}))

    async def links(self) -> dict[str, LinkView]:
        answer = await self._document("GET", "/links")
        return {view.name: view for view in map(_link_view, _documents(answer.get("links")))}

    async def calibrate(self, rounds: int) -> Document:
        """What an idle link costs."""
        return await self._document("POST", "/calibrate", {"rounds": rounds})

    async def keep_frames(self, count: int) -> None:
        """From now on the proxy remembers what became of the last frames between nodes, up to this many."""
        await self._request("PUT", "/frames", {"keep": count, "links": ["*"]})

    async def frames(self, from_ns: int, until_ns: int) -> list[object]:
        """The remembered frames that were sent in this time: [link, type, term, number, sent_ns, arrived_ns, fate]."""
        rows = (await self._document("GET", f"/frames?from_ns={from_ns}&until_ns={until_ns}")).get("frames")
        return rows if isinstance(rows, list) else []

    async def events(self, since: int | None = None) -> AsyncIterator[Document]:
        """All events from now on, or those after this number first; ends with the proxy."""
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=REQUEST_S)
        query = {} if since is None else {"since": str(since)}
        try:
            async with self._http.get("/events", params=query, timeout=timeout) as response:
                async for line in response.content:
                    if line.startswith(b"data: "):
                        yield json.loads(line[len(b"data: ") :])
        except aiohttp.ClientConnectionError:
            raise self._no_answer from None
        except aiohttp.ClientPayloadError:
            return  # the proxy ended in the middle of an event

    @property
    def _http(self) -> aiohttp.ClientSession:
        if self._session is None:
            self._session = aiohttp.ClientSession(f"http://{self.address}")
        return self._session

    @property
    def _no_answer(self) -> Unavailable:
        return Unavailable(f"the fault proxy does not answer at {self.address}; `quorate up` or `quorate start` starts it again")

    @property
    def _not_a_proxy(self) -> Unavailable:
        return Unavailable(f"what answers at {self.address} is not a fault proxy; which process listens there?")

    async def _document(self, method: str, path: str, body: object = None) -> Document:
        answer = await self._request(method, path, body)
        if not isinstance(answer, dict):
            raise self._not_a_proxy
        return answer

    async def _request(self, method: str, path: str, body: object = None) -> object:
        timeout = aiohttp.ClientTimeout(total=REQUEST_S)
        try:
            async with self._http.request(method, path, json=body, timeout=timeout) as response:
                status, answer = response.status, await response.json()
        except (aiohttp.ClientConnectionError, TimeoutError):
            raise self._no_answer from None
        except (aiohttp.ContentTypeError, ValueError):
            raise self._not_a_proxy from None
        if status < 400:
            return answer
        match answer:
            case {"error": {"message": str(message)}}:
                raise ERRORS.get(status, Unavailable)(message)
        raise self._not_a_proxy


def _documents(value: object) -> list[Document]:
    return [each for each in value if isinstance(each, dict)] if isinstance(value, list) else []


def _link_view(link: Document) -> LinkView:
    fault = link.get("fault")
    return LinkView(
        name=str(link.get("link")),
        state=str(link.get("state")),
        mode=str(link.get("mode")),
        by=str(link.get("by")),
        fault=fault if isinstance(fault, dict) else {},
        counts={name: value for name, value in link.items() if isinstance(value, int)},
    )


class LinkInjector(Injector):
    def __init__(self, proxy: ProxyClient) -> None:
        self._proxy = proxy
        self._before: dict[str, Mapping[str, LinkView]] = {}
        """By the id of a fault: all links when it began."""

    async def begin(self, injection: Injection) -> None:
        fault = injection.fault
        assert isinstance(fault, LinkFault), fault
        self._before[injection.id] = await self._proxy.links()
        # Not cancelled half-way: the proxy may still be asking who leads, and would begin the fault after it was told to end it.
        begun = await finish(self._proxy.put(injection.id, fault.payload(), ttl_s=injection.ttl_s, seed=injection.seed))
        links, taken = begun.get("links"), begun.get("took_over")
        injection.links = tuple(links) if isinstance(links, dict) else ()
        ends = [{end for end in link.split(">") if end != CLIENT} for link in injection.links]
        # The nodes at an end of every link: the isolated one, the leader of leader>*. If there is none, all.
        injection.nodes = tuple(sorted(set.intersection(*ends) or set.union(*ends)))
        injection.took_over = {str(id): tuple(names) for id, names in taken.items()} if isinstance(taken, dict) else {}

    async def end(self, injection: Injection) -> None:
        fault = injection.fault
        assert isinstance(fault, LinkFault), fault
        before = self._before.pop(injection.id, None)
        if before is None:
            return  # the proxy was never told to begin
        await self._proxy.heal(injection.id, verify=False)
        after = await self._proxy.links()
        for counter in fault.counters:
            grown = [after[link].counts.get(counter, 0) - before[link].counts.get(counter, 0) for link in injection.links]
            # A proxy that was restarted counts from 0.
            injection.add(PROXY_COUNTERS[counter], sum(max(0, count) for count in grown))
