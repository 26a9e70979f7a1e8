"""Injects link faults through the fault proxy's control API. See docs/reference/fault-proxy-api.md.

Each fault is sent as one proxy transaction, which is a set of link faults that start and end together. The proxy counts the effects of each
transaction separately, so a fault is never credited with the work of an earlier, later or overlapping one.
"""

import json
from collections import Counter
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass
from types import TracebackType

import aiohttp

from quorate.cluster.targets import Capability, Target
from quorate.errors import BadRequest, Overloaded, Unavailable
from quorate.testkit.chaos.faults.injection import PROXY_COUNTERS, Injection, Injector, finish
from quorate.testkit.chaos.faults.kinds import LinkFault
from quorate.testkit.chaos.faults.vocabulary import CLIENT
from quorate.waits import waiting_for

REQUEST_S = 30.0
"""The timeout for requests to the proxy. Healing probes each link for up to two seconds, and a calibration takes even longer."""
ERRORS = {400: BadRequest, 404: BadRequest, 429: Overloaded}
"""The error class for each HTTP status. Any other error status maps to Unavailable."""
Document = Mapping[str, object]
"""A JSON object returned by the proxy."""


@dataclass(frozen=True, slots=True)
class LinkView:
    """The state of one directed link."""

    name: str
    state: str
    """The link's state, which is "open", "faulty" or "toxic"."""
    mode: str
    """How the proxy forwards the link's traffic, which is "message" (frame by frame) or "stream" (as raw bytes)."""
    by: str
    """The ID of the proxy transaction (a set of link faults) that currently acts on the link."""
    fault: Document
    counts: Mapping[str, int]
    """All counters of the link since the proxy started."""


def control_address(target: Target) -> str:
    """Returns the control address of the target's fault proxy. Raises BadRequest, with the remedy, if there is no proxy."""
    target.require(Capability.PROXY, "this command")
    return target.proxy_address


class ProxyClient:
    """A client for the fault proxy's control API. Use it as an async context manager."""

    def __init__(self, address: str) -> None:
        self.address = address
        self._session: aiohttp.ClientSession | None = None

    async def __aenter__(self) -> ProxyClient:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if self._session is not None:
            await self._session.close()
            self._session = None

    async def put(self, id: str, fault: Mapping[str, object], *, ttl_s: float, seed: int) -> Document:
        """Sends one fault to the proxy, which applies it to all of its links atomically. The response lists the affected links, including
        those on which the new fault replaced an older fault.
        """
        return await self._document("PUT", "/faults", {"id": id, "ttl_s": ttl_s, "seed": seed, "faults": [fault]})

    async def faults(self) -> list[Document]:
        """Returns the proxy's active transactions. A transaction is a set of link faults that is applied atomically."""
        return _documents(await self._request("GET", "/faults"))

    async def heal(self, id: str | None = None, *, verify: bool = True) -> Document:
        """Ends the set of link faults that has the given ID, or all link faults if `id` is None. Raises BadRequest if the ID is unknown."""
        return await self._document("POST", "/heal", {"verify": verify} | ({} if id is None else {"id": id}))

    async def probe(self) -> Document:
        """Tests every link that has no fault, without ending any fault."""
        return await self._document("POST", "/probe")

    async def links(self) -> dict[str, LinkView]:
        response = await self._document("GET", "/links")
        return {view.name: view for view in map(_link_view, _documents(response.get("links")))}

    async def calibrate(self, rounds: int) -> Document:
        """Measures the overhead of an idle link."""
        return await self._document("POST", "/calibrate", {"rounds": rounds})

    async def keep_frames(self, count: int) -> None:
        """Makes the proxy capture the frames between nodes and record whether each frame was delivered. Only the most recent frames are
        kept, up to the given count.
        """
        await self._request("PUT", "/frames", {"keep": count, "links": ["*"]})

    async def frames(self, from_ns: int, until_ns: int) -> list[object]:
        """Returns the captured frames sent in the interval, each as [link, type, term, number, sent_ns, arrived_ns, fate]."""
        rows = (await self._document("GET", f"/frames?from_ns={from_ns}&until_ns={until_ns}")).get("frames")
        return rows if isinstance(rows, list) else []

    async def events(self, since: int | None = None) -> AsyncIterator[Document]:
        """Yields the proxy's events until the proxy exits. If an event number is given (`since`), the stream starts after that event."""
        timeout = aiohttp.ClientTimeout(total=None, sock_connect=REQUEST_S)
        query = {} if since is None else {"since": str(since)}
        try:
            async with self._http.get("/events", params=query, timeout=timeout) as response:
                async for line in response.content:
                    if line.startswith(b"data: "):
                        yield json.loads(line[len(b"data: ") :])
        except aiohttp.ClientConnectionError:
            raise self._no_response_error from None
        except aiohttp.ClientPayloadError:
            return  # The proxy exited in the middle of an event.

    @property
    def _http(self) -> aiohttp.ClientSession:
        if self._session is None:
            self._session = aiohttp.ClientSession(f"http://{self.address}")
        return self._session

    @property
    def _no_response_error(self) -> Unavailable:
        return Unavailable(f"the fault proxy at {self.address} is not responding; restart it, for example with `quorate start`")

    @property
    def _not_a_proxy(self) -> Unavailable:
        return Unavailable(f"the server at {self.address} is not a fault proxy; check which process is listening on that address")

    async def _document(self, method: str, path: str, body: object = None) -> Document:
        response = await self._request(method, path, body)
        if not isinstance(response, dict):
            raise self._not_a_proxy
        return response

    async def _request(self, method: str, path: str, body: object = None) -> object:
        timeout = aiohttp.ClientTimeout(total=REQUEST_S)
        try:
            with waiting_for("a response from the fault proxy"):
                async with self._http.request(method, path, json=body, timeout=timeout) as response:
                    status, document = response.status, await response.json()
        except aiohttp.ClientConnectionError, TimeoutError:
            raise self._no_response_error from None
        except aiohttp.ContentTypeError, ValueError:
            raise self._not_a_proxy from None
        if status < 400:
            return document
        match document:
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
        self._sent: set[str] = set()
        """The IDs of the faults that may have reached the proxy."""

    async def begin(self, injection: Injection) -> None:
        fault = injection.fault
        assert isinstance(fault, LinkFault), fault
        await self._proxy.links()  # If the proxy is unreachable, this fails while there is nothing to heal.
        self._sent.add(injection.id)
        # The request must not be cancelled. The proxy might still be looking up the leader, and would then start the fault after it had
        # received the request to end the fault.
        begun = await finish(self._proxy.put(injection.id, fault.payload(), ttl_s=injection.ttl_s, seed=injection.seed))
        links, taken = begun.get("links"), begun.get("took_over")
        injection.links = tuple(links) if isinstance(links, dict) else ()
        link_counts = Counter(end for link in injection.links for end in link.split(">") if end != CLIENT)
        # The nodes with the most affected links are the subject of the fault, such as the isolated node or the smaller side of a partition.
        injection.nodes = tuple(sorted(name for name, count in link_counts.items() if count == max(link_counts.values())))
        injection.took_over = {str(id): tuple(names) for id, names in taken.items()} if isinstance(taken, dict) else {}

    async def end(self, injection: Injection) -> None:
        fault = injection.fault
        assert isinstance(fault, LinkFault), fault
        if injection.id not in self._sent:
            return
        self._sent.remove(injection.id)
        try:
            by_id = (await self._proxy.heal(injection.id, verify=False)).get("effects")
        except BadRequest:
            injection.notes.append(
                "the effects were not counted, because the fault proxy does not know the fault; it may have been restarted"
            )
            return
        effects = by_id[injection.id] if isinstance(by_id, dict) else {}
        injection._add_effects(effects, {name: PROXY_COUNTERS[name] for name in fault.counters})
