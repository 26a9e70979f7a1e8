"""The nodes that a client knows, and at most one connection to each: opened when wanted, opened again after a pause.

The rule: a request never opens a connection. It takes one that is open; whoever looks for a leader opens the rest.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from itertools import count
from random import Random

from quorate.clock import Cancellable, Timing
from quorate.cluster.client.connection import Connection, ConnectionLost
from quorate.cluster.client.scheduling import BackgroundTasks, backoff_ms
from quorate.cluster.security.tls.connecting import CLOSED_AT_ONCE
from quorate.cluster.security.tls.credentials import Credentials, connector_to
from quorate.cluster.security.tls.names import is_encrypted
from quorate.cluster.wire.tcp import NEXT_ADDRESS_S, Address, Connect, NotResolved, Resolve, connect, join_address, resolve
from quorate.errors import BadRequest, Forbidden, Overloaded, QuorateError
from quorate.inputs.addresses import endpoints as read_endpoints

ENDPOINTS_MAX = 64
"""Far above any sensible cluster: a longer list is a mistake."""
SWEEP_MS = 50
"""How late a deadline may be noticed. One timer for all requests of a client, and none while nothing waits."""
LATE_MS = 4 * SWEEP_MS
"""A sweep so late shows that this process was stopped: replies may lie in the socket, so they are read first."""
CONNECT_MS_MAX = 1000
"""A host that answers neither yes nor no to a connection is given up after this, and tried again later."""
LOGIN_MS_MAX = 5000
"""More for the TLS handshake and the login: in a crowd they wait their turn, and who gave up early would only add to it."""
OTHER_CLUSTER = "belongs to another cluster of this name: its id is {}, not {}"
AVOID_MS = 1000
"""A node that is cut off from the others is tried again so often with reads that any node can answer."""
REOPEN_SWEEPS = 40
"""After so many sweeps in use, about two seconds, lost connections are tried again: another node may be needed soon."""


@dataclass(slots=True, eq=False)
class Endpoint:
    """One node. `given` by the caller, or discovered through other nodes."""

    host: str
    port: int
    given: bool
    name: str = ""
    """The node's name; as other nodes tell it, until the node itself has answered."""
    connection: Connection | None = None
    answers: bool = False
    """The node has told who it is over this connection: what only accepts connections may be a stopped process, or no node."""
    connecting: bool = False
    failures: int = 0
    """Attempts to connect that failed since the last one that worked."""
    retry_at_ms: int = 0
    avoided_until_ms: int = 0
    """Until then it is not asked what any node could answer."""
    problem: str = "no answer yet"
    """Why there is no connection or no answer, for people."""
    refusal: QuorateError | None = None
    """Why the node did not let this client in, the last time."""

    @property
    def address(self) -> str:
        return join_address(self.host, self.port)

    def __str__(self) -> str:
        return f"{self.name} {self.address}" if self.name else self.address


class Network:
    """The endpoints of one client, with the clock, the random numbers and the background tasks that all its parts use."""

    def __init__(
        self,
        endpoints: list[tuple[str, int]],
        *,
        timing: Timing,
        rng: Random,
        tasks: BackgroundTasks | None = None,
        resolve: Resolve = resolve,
        connect: Connect[Connection] = connect,
        discovers: bool = True,
        credentials: Credentials | None = None,
    ) -> None:
        self.endpoints = [Endpoint(host, port, given=True) for host, port in endpoints]
        self.timing = timing
        self.rng = rng
        self.tasks = tasks or BackgroundTasks()
        self.discovers = discovers
        """Whether it may ask other nodes than the given ones."""
        self.cluster_id = ""
        """Of the nodes that answer."""
        self._has_known_leader = False
        """Whether a node of the cluster with that id has reported a leader."""
        self.keeps_all = False
        """Several groups share these connections: what one of them has no member at, another may."""
        self.watch_ids = count(1)
        """A node identifies events by connection and watch id alone, whatever their group."""

        self.on_open: list[Callable[[Endpoint], None]] = []
        self.on_lost: list[Callable[[Endpoint, Connection], None]] = []
        self.on_notification: list[Callable[[Connection, str, list[object]], None]] = []
        self.on_silent: list[Callable[[Connection], None]] = []
        """Called with every sweep for each connection that owes an answer to a ping."""
        self.on_sweep: list[Callable[[int], bool]] = []
        """Called with the time; True while something there waits."""

        self._resolve = resolve
        self.credentials = credentials or Credentials()
        # A file that cannot be used is told now, not as a node that cannot be reached.
        connector_to("", self.credentials)
        self.credentials.login()
        self._connect_socket = connect
        self._sweep_timer: Cancellable | None = None
        self._sweep_due_ms = 0
        self._sweep_count = 0
        self._last_used = 0
        """The position of the endpoint that `any_connection` gave last."""
        self.is_sweeping = False
        self.is_closed = False
        self.closed_because = "this client is closed; reopen it with `await client` or `async with client`"
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop of the connections, once the first was wanted."""

    @property
    def answers(self) -> bool:
        """Whether any node does."""
        return any(endpoint.answers for endpoint in self.endpoints)

    @property
    def refusal(self) -> QuorateError | None:
        """Why this client is not let in, once every node that can be reached has refused it."""
        if any(endpoint.refusal is None and (endpoint.connection is not None or not endpoint.failures) for endpoint in self.endpoints):
            return None
        return next((endpoint.refusal for endpoint in self.endpoints if endpoint.refusal is not None), None)

    def open_connections(self) -> list[Connection]:
        return [endpoint.connection for endpoint in self.endpoints if endpoint.connection is not None]

    def any_connection(self) -> Connection | None:
        """An open connection to a node that has told who it is, in turn; one to be avoided only if all are."""
        if self.is_closed:
            return None
        count = len(self.endpoints)
        now_ms = self.timing.now_ms()
        avoided: Connection | None = None
        for step in range(1, count + 1):
            endpoint = self.endpoints[(self._last_used + step) % count]
            if endpoint.connection is None or not endpoint.answers:
                continue
            if endpoint.avoided_until_ms <= now_ms:
                self._last_used = (self._last_used + step) % count
                return endpoint.connection
            avoided = avoided or endpoint.connection
        return avoided

    def avoid(self, connection: Connection) -> None:
        """This node could not do what any node can: ask others for a while."""
        for endpoint in self.endpoints:
            if endpoint.connection is connection:
                endpoint.avoided_until_ms = self.timing.now_ms() + AVOID_MS

    # Which nodes there are

    def find(self, name: str | None, address: str | None) -> Endpoint | None:
        """The node of that name, else the one at that address, added if it is new and others may be discovered.

        The name first: a given address is known to work from here, an advertised one may be for others (containers). But a node
        that cannot be reached where it was may have moved.
        """
        named = [endpoint for endpoint in self.endpoints if name and endpoint.name == name]
        known = min(named, key=lambda endpoint: (not endpoint.answers, endpoint.failures), default=None)
        if not address or (known is not None and not known.failures):
            return known
        return self._find_at(address, name) or known

    def _find_at(self, address: str, name: str | None) -> Endpoint | None:
        try:
            [(host, port)] = parse([address])
        except (BadRequest, ValueError):
            return None
        for endpoint in self.endpoints:
            if (endpoint.host, endpoint.port) == (host, port):
                endpoint.name = endpoint.name or name or ""
                return endpoint
        if not self.discovers or len(self.endpoints) >= ENDPOINTS_MAX:
            return None
        endpoint = Endpoint(host, port, given=False, name=name or "")
        self.endpoints.append(endpoint)
        return endpoint

    def identify(self, endpoint: Endpoint, name: str) -> None:
        """This endpoint is the node of that name. Discovered addresses of the same node are no longer needed."""
        endpoint.name, endpoint.answers, endpoint.refusal = name, endpoint.connection is not None, None
        for other in [other for other in self.endpoints if other.name == name and other is not endpoint and not other.given]:
            if other.connection is None and not other.connecting:
                self.endpoints.remove(other)

    def keep_only(self, names: set[str]) -> None:
        """Forget discovered nodes that are no longer members. Given ones stay: the caller asked for them."""
        if self.keeps_all:
            return
        gone = [endpoint for endpoint in self.endpoints if not endpoint.given and endpoint.name and endpoint.name not in names]
        for endpoint in gone:
            self.endpoints.remove(endpoint)
            if endpoint.connection is not None:
                endpoint.connection.close("no longer a member")

    def admits(self, endpoint: Endpoint, cluster_id: str, *, knows_leader: bool) -> bool:
        """Whether the client may use this node. A restored cluster may share its name with the original, and the client uses only one.

        It switches when no node of its current cluster answers any more, or when the first leader that it hears of is in the other
        cluster, because a leftover node may have answered first."""
        if cluster_id and self.cluster_id not in ("", cluster_id):
            others = [each for each in self.endpoints if each.answers and each is not endpoint]
            if others and (self._has_known_leader or not knows_leader):
                self.reject(endpoint, OTHER_CLUSTER.format(cluster_id, self.cluster_id))
                return False
            for other in others:
                self.reject(other, OTHER_CLUSTER.format(self.cluster_id, cluster_id))
            self._has_known_leader = False
        self.cluster_id = cluster_id or self.cluster_id
        self._has_known_leader |= knows_leader
        return True

    def reject(self, endpoint: Endpoint, problem: str) -> None:
        """This node belongs to another cluster: close the connection, and pause before the next."""
        if endpoint.connection is not None:
            endpoint.connection.close(problem)
        self._on_unreachable(endpoint, problem)

    def describe(self) -> str:
        """The state of the endpoints, for an error that a person reads."""
        answering = [str(endpoint) for endpoint in self.endpoints if endpoint.answers]
        silent = [f"{endpoint}: {endpoint.problem}" for endpoint in self.endpoints if not endpoint.answers]
        count = len(self.endpoints)
        text = f"{len(answering)} of {count} nodes {'answers' if len(answering) == 1 else 'answer'}"
        if answering:
            text += f" ({', '.join(answering)})"
        if silent:
            text += f"; {'; '.join(silent)}; {'start the others' if answering else 'start them'} or check the endpoints"
        return text

    # Connecting

    def open(self, endpoint: Endpoint) -> None:
        """Start to connect, unless it is connected, being connected, or pausing after a failure."""
        if endpoint.connection is None and not endpoint.connecting and not self.is_closed and self.timing.now_ms() >= endpoint.retry_at_ms:
            endpoint.connecting = True
            self.loop = asyncio.get_running_loop()
            self.tasks.start(self._connect(endpoint))

    def open_all(self) -> None:
        for endpoint in self.endpoints:
            self.open(endpoint)

    async def _connect(self, endpoint: Endpoint) -> None:
        """One attempt. The look-up of a name may take its time: this task alone waits for it."""
        problem, endpoint.problem = endpoint.problem, "its name has not been resolved yet; does the name server answer?"
        try:
            try:
                addresses = await self._resolve(endpoint.host, endpoint.port)
            except NotResolved as error:
                self._on_unreachable(endpoint, f"its name cannot be resolved ({error})")
                return
            except ValueError:
                self._on_unreachable(endpoint, "this is not the name of a host")
                return
            endpoint.problem = problem
            await self._connect_to(endpoint, addresses)
        finally:
            endpoint.connecting = False

    async def _connect_to(self, endpoint: Endpoint, addresses: Sequence[Address]) -> None:
        """With a limit on the time."""
        limit_ms = CONNECT_MS_MAX + round(NEXT_ADDRESS_S * 1000) * (len(addresses) - 1)
        limit_ms += LOGIN_MS_MAX if self.credentials.authority else 0
        connection = Connection(on_notification=self._on_notification, on_closed=lambda closed, why: self._on_closed(endpoint, closed, why))
        attempt = asyncio.ensure_future(self._establish(endpoint, connection, addresses))
        timer = self.timing.call_later(limit_ms, attempt.cancel)
        try:
            await attempt
        except OSError as error:
            self._on_unreachable(endpoint, _describe(error))
        except ConnectionLost as error:
            self._on_unreachable(endpoint, error.message if connection.closing_error else CLOSED_AT_ONCE)
        except QuorateError as error:
            self._on_unreachable(endpoint, error.message, error if isinstance(error, Forbidden | Overloaded) else None)
        except asyncio.CancelledError:
            if self.is_closed or not attempt.cancelled():
                raise
            self._on_unreachable(endpoint, f"no connection within {limit_ms} ms")
        else:
            self._on_connected(endpoint, connection)
        finally:
            timer.cancel()
            if endpoint.connection is not connection:
                connection.abort("not wanted any more")

    async def _establish(self, endpoint: Endpoint, connection: Connection, addresses: Sequence[Address]) -> None:
        """Connect, and over TLS log in."""
        connector = connector_to(endpoint.host, self.credentials)
        if connector is None:
            await self._connect_socket(lambda: connection, addresses)
            return
        await connector.connect(lambda: connection, addresses)
        if not connection.is_open:
            raise ConnectionLost
        if is_encrypted(connection.transport):
            await connection.call("login", self.credentials.login(), self.timing.now_ms() + LOGIN_MS_MAX)

    def _on_connected(self, endpoint: Endpoint, connection: Connection) -> None:
        if self.is_closed or not connection.is_open:
            endpoint.problem = str(connection.closing_error or "the node closed the connection")
            return
        connection.begin_watching_silence(self.timing.now_ms())
        endpoint.connection = connection
        endpoint.problem = "accepts connections, but has not answered yet"
        endpoint.failures = endpoint.retry_at_ms = 0
        for call in self.on_open:
            call(endpoint)

    def _on_unreachable(self, endpoint: Endpoint, problem: str, refusal: QuorateError | None = None) -> None:
        endpoint.problem, endpoint.refusal = problem, refusal
        endpoint.retry_at_ms = self.timing.now_ms() + backoff_ms(endpoint.failures, self.rng)
        endpoint.failures += 1

    def _on_closed(self, endpoint: Endpoint, connection: Connection, why: str) -> None:
        if endpoint.connection is connection:
            endpoint.problem = why
            if isinstance(connection.closing_error, Forbidden):
                self._on_unreachable(endpoint, why, connection.closing_error)
            endpoint.connection, endpoint.answers = None, False
            for call in self.on_lost:
                call(endpoint, connection)

    def _on_notification(self, connection: Connection, method: str, params: list[object]) -> None:
        for call in self.on_notification:
            call(connection, method, params)

    # Deadlines and silence, looked after for all connections together

    def begin_sweeping(self) -> None:
        """Something waits from now on. Requests look at `is_sweeping` first, which is cheaper than this call."""
        if not self.is_sweeping and not self.is_closed:
            self.is_sweeping = True
            now_ms = self.timing.now_ms()
            for connection in self.open_connections():
                connection.begin_watching_silence(now_ms)
            self._sweep_after(now_ms, SWEEP_MS)

    def _sweep_after(self, now_ms: int, delay_ms: int) -> None:
        self._sweep_due_ms = now_ms + delay_ms
        self._sweep_timer = self.timing.call_later(delay_ms, self._sweep)

    def _sweep(self) -> None:
        now_ms = self.timing.now_ms()
        if now_ms - self._sweep_due_ms > LATE_MS:
            for connection in self.open_connections():
                connection.begin_watching_silence(now_ms)
            self._sweep_after(now_ms, 1)
            return
        busy = False
        for connection in self.open_connections():
            connection.sweep(now_ms)
            busy = busy or connection.in_flight > 0
            if connection.is_silent:
                for call in self.on_silent:
                    call(connection)
        for waits in self.on_sweep:
            busy = waits(now_ms) or busy
        self.is_sweeping = busy
        if busy:
            self._sweep_count += 1
            if self._sweep_count % REOPEN_SWEEPS == 0:
                self.open_all()
            self._sweep_after(now_ms, SWEEP_MS)

    # The end

    def closed(self) -> QuorateError:
        """The error for whatever is asked of a closed client."""
        return BadRequest(self.closed_because)

    def leave_to_parent(self) -> None:
        """This is a forked child: never use these connections here, and leave them open for the parent."""
        self.is_closed = True
        self.closed_because = (
            "this client was connected before fork(), and its connections belong to the parent process; connect anew in the child"
        )
        for connection in self.open_connections():
            connection.leave_to_parent(self.closed_because)

    def close(self) -> None:
        self.is_closed = True
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        for connection in self.open_connections():
            connection.close("the client is closed")


def _describe(error: OSError) -> str:
    if isinstance(error, ConnectionRefusedError):
        return "refuses the connection"
    return error.strerror or str(error) or type(error).__name__


def parse(endpoints: str | Iterable[str], credentials: Credentials | None = None) -> list[tuple[str, int]]:
    """Returns the host and port of each endpoint. Raises BadRequest if one is wrong, or asks for TLS that `credentials` do not enforce."""
    try:
        given = read_endpoints(endpoints)
    except ValueError as error:
        raise BadRequest(str(error)) from None
    secure = next((each for each in given if each.needs_tls), None)
    if secure and (credentials is None or not credentials.authority or credentials.accepts_plain):
        cure = "leave out accepts_plain" if credentials and credentials.authority else "name the cluster's authority"
        raise BadRequest(
            f"endpoint https://{join_address(secure.host, secure.port)} asks for TLS: {cure} (--authority FILE, QUORATE_AUTHORITY or "
            "Credentials), or leave out the scheme to allow plain text"
        )
    found = list(dict.fromkeys((each.host, each.port) for each in given))
    if not found:
        raise BadRequest('no endpoints: give at least one node as "host:port", for example "127.0.0.1:7001"')
    if len(found) > ENDPOINTS_MAX:
        raise BadRequest(f"{len(found)} endpoints: at most {ENDPOINTS_MAX}")
    return found
