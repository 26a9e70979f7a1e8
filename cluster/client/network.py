"""The nodes that a client knows, with at most one connection to each node. Connections are opened on demand and reopened with backoff.

Requests use connections that are already open. New connections are opened while the client searches for the leader.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from random import Random

from quorate import isolation
from quorate.clock import Cancellable, Timing, sleep
from quorate.cluster.client.affiliation import OTHER_CLUSTER, Affiliation
from quorate.cluster.client.attempts import ConnectionLost
from quorate.cluster.client.connection import Connection, ExtraConnection
from quorate.cluster.client.scheduling import backoff_ms
from quorate.cluster.client.status import NodeIdentity, decode
from quorate.cluster.security.tls.connecting import CLOSED_AFTER_HANDSHAKE
from quorate.cluster.security.tls.credentials import Credentials, connector_to
from quorate.cluster.security.tls.names import is_encrypted
from quorate.cluster.wire.tcp import (
    FINISHING_ITERATIONS,
    NEXT_ADDRESS_S,
    Address,
    Connect,
    NotResolved,
    Resolve,
    connect,
    join_address,
    resolve,
)
from quorate.errors import BadRequest, Forbidden, Overloaded, QuorateError, Unavailable
from quorate.inputs.addresses import endpoints as read_endpoints
from quorate.tasks import BackgroundTasks

ENDPOINTS_MAX = 64
"""The maximum number of endpoints. It far exceeds any reasonable cluster size, so a longer list is a mistake."""
SWEEP_MS = 50
"""The interval between sweeps, which are the periodic checks for timed-out requests and silent nodes. All requests of a client share one
timer, which is stopped while no request is waiting.
"""
LATE_SWEEP_MS = 4 * SWEEP_MS
"""If the periodic timeout check runs this late, the process was probably paused. Responses might be waiting in the socket, so the client
reads them before it fails any request.
"""
CONNECT_MS_MAX = 1000
"""The timeout of a connection attempt. A host that neither accepts nor refuses the connection is retried later."""
LOGIN_MS_MAX = 5000
"""The time added to the connection timeout for the TLS handshake and the login. A busy node queues handshakes and logins, and timing out
early would only add to its load.
"""
AVOID_MS = 1000
"""How long the client avoids a node that appears to be partitioned. This applies only to reads that any node can serve."""
SUSPECT_MS = 10_000
"""How long the client remembers that a connection to a node has gone silent. It covers the retry of a large request."""
REOPEN_SWEEPS = 40
"""The number of periodic timeout checks (about two seconds' worth) after which lost connections are reopened. They are reopened only while
requests are pending, because the client might then soon need another node.
"""


@dataclass(slots=True, eq=False)
class Endpoint:
    """The address and connection state of one node. `given` is true if the caller specified the node, and false if it was discovered
    through other nodes.
    """

    host: str
    port: int
    given: bool
    name: str = ""
    """The node's name. Until the node itself responds, this is the name that other nodes report for it."""
    connection: Connection | None = None
    is_responsive: bool = False
    """True once the node has shown on this connection that it belongs to the client's cluster. An open connection is not enough, because
    the other end could be a paused process, a different program or a node of another cluster.
    """
    has_answered: bool = False
    """True once the node has answered a status request on this connection, even if it belongs to no cluster or has refused the request."""
    offered_id: str = ""
    """The ID of the cluster with a leader that the node has reported on this connection, while the client was choosing its cluster."""
    awaits_comparison: bool = False
    """True while only the answers of the other endpoints, or the time limit for them, delay the node's admission (admission.py)."""
    is_foreign: bool = False
    """True if the node was last found to belong to another cluster."""
    connecting: bool = False
    is_handshaking: bool = False
    """True while a connection attempt waits for the TCP or TLS handshake, and therefore has no sign that a node is at the other end."""
    failures: int = 0
    """The number of consecutive failed connection attempts."""
    retry_at_ms: int = 0
    avoided_until_ms: int = 0
    """The time until which the client prefers other nodes for requests that any node can serve."""
    suspected_until_ms: int = 0
    problem: str = "no response yet"
    """A human-readable explanation of why the node is not connected or not responding."""
    refusal: QuorateError | None = None
    """The error with which the node last rejected this client."""
    spare: Endpoint | None = None
    """Holds a second connection to the node, on which lease renewals pass a backlog. It is closed with the first one."""
    is_spare: bool = False
    is_extra: bool = False
    """True for a further connection to another endpoint's address (relays.py). It belongs to the network only while it is open."""
    relayed_to: str = ""
    """The member to which the node at this address is asked to relay the connection."""

    @property
    def address(self) -> str:
        return join_address(self.host, self.port)

    def __str__(self) -> str:
        if self.relayed_to:
            return f"{self.relayed_to} through {self.address}"
        return f"{self.name} {self.address}" if self.name else self.address


class Network:
    """The endpoints of one client, together with the clock, random number generator and background tasks that its components share."""

    def __init__(
        self,
        endpoints: list[tuple[str, int]],
        *,
        timing: Timing,
        rng: Random,
        tasks: BackgroundTasks | None = None,
        resolve: Resolve = resolve,
        connect: Connect[Connection] = connect,
        discovery_enabled: bool = True,
        credentials: Credentials | None = None,
    ) -> None:
        self.endpoints = [Endpoint(host, port, given=True) for host, port in endpoints]
        self.timing = timing
        self.rng = rng
        self.tasks = tasks or BackgroundTasks()
        self.discovery_enabled = discovery_enabled
        """True if the client may contact nodes other than the given endpoints."""
        self.is_known_down: Callable[[], bool] = lambda: False
        """Returns True if the transport knows that no retry can succeed. TCP never knows that."""
        self.affiliation = Affiliation()
        self.is_shared = False
        """True if several groups share these connections. In that case, a node that is not a member of one group may still be needed for
        another group.
        """
        self.watch_ids = count(1)
        """The source of watch IDs for all groups, because a node identifies events only by connection and watch ID."""

        self.on_open: list[Callable[[Endpoint], None]] = []
        self.on_lost: list[Callable[[Endpoint, Connection], None]] = []
        self.on_avoid: list[Callable[[], None]] = []
        self.on_notification: list[Callable[[Connection, str, list[object]], None]] = []
        self.on_silent: list[Callable[[Connection], None]] = []
        """Callbacks that run during each periodic timeout check, once for each connection with an outstanding ping."""
        self.on_sweep: list[Callable[[int], bool]] = []
        """Callbacks that run during each periodic timeout check. Each callback receives the current time, and returns True if any of the
        requests that it tracks is still waiting. They stop once none does, so `begin_sweeping` must be called for each new waiter.
        """
        self._may_have_waiters = False
        self.request_status: Callable[[Endpoint], None] = lambda endpoint: None
        """Queries a connected node again, which may have joined the cluster since its last answer."""

        self.tunnel_to: Callable[[str], Callable[[Connection], Awaitable[None]] | None] = lambda name: None
        """In a node's own client, returns a function that connects to the named member without using its client address."""
        self._resolve = resolve
        self.credentials = credentials or Credentials()
        # Report an unusable credentials file now, so that it is not mistaken for an unreachable node later.
        connector_to("", self.credentials)
        self.credentials.login()
        self._connect_socket = connect
        self._sweep_timer: Cancellable | None = None
        self._sweep_due_ms = 0
        self._sweep_count = 0
        self._last_used: int | None = None
        """The index of the endpoint that `any_connection` last returned, or None before its first call."""
        self.is_sweeping = False
        self.is_closing = False
        """True once the client has begun to end its sessions, for which it still needs its connections."""
        self.is_closed = False
        self.closed_because = "this client is closed; reopen it with `await client.start()` or `async with client`"
        self.loop: asyncio.AbstractEventLoop | None = None
        """The event loop that the connections belong to, or None before the first connection attempt."""

    @property
    def is_responsive(self) -> bool:
        """True if any node is responsive."""
        return any(endpoint.is_responsive for endpoint in self.endpoints)

    @property
    def refusal(self) -> QuorateError | None:
        """The error with which the nodes reject this client. It is None unless every reachable node has rejected the client."""
        if any(endpoint.refusal is None and (endpoint.connection is not None or not endpoint.failures) for endpoint in self.endpoints):
            return None
        return next((endpoint.refusal for endpoint in self.endpoints if endpoint.refusal is not None), None)

    def open_connections(self) -> list[Connection]:
        return [endpoint.connection for endpoint in self.endpoints if endpoint.connection is not None]

    def _all_connections(self) -> list[Connection]:
        return [each.connection for first in self.endpoints for each in (first, first.spare) if each and each.connection is not None]

    def _is_transferring(self) -> bool:
        return any(connection.is_transferring for connection in self._all_connections())

    async def spare_for(self, connection: Connection, deadline_ms: int) -> Connection | None:
        """Returns a second connection to the same address, or None if it cannot be opened in time."""
        for first in self.endpoints:
            if first.connection is connection:
                spare = first.spare = first.spare or Endpoint(
                    first.host, first.port, given=False, name=first.name, is_spare=True, relayed_to=first.relayed_to
                )
                self.open(spare)
                pause_ms = 1
                while spare.connecting and connection.is_open and self.timing.now_ms() < deadline_ms:
                    await sleep(self.timing, pause_ms := min(2 * pause_ms, SWEEP_MS))
                return spare.connection if connection.is_open else None
        return None

    def any_connection(self) -> Connection | None:
        """Returns a connection to a responsive node, in round-robin order. A node that was passed to `avoid` is chosen only if no other
        node is available. The same holds for a relayed connection, which is never chosen if the caller has restricted the nodes.
        """
        if self.is_closed:
            return None
        count = len(self.endpoints)
        if self._last_used is None:
            # Clients list the endpoints in the same order, so a fixed start would put the first watch of every client on one node.
            self._last_used = self.rng.randrange(count)
        now_ms = self.timing.now_ms()
        avoided: Connection | None = None
        relayed: Connection | None = None
        for step in range(1, count + 1):
            endpoint = self.endpoints[(self._last_used + step) % count]
            if endpoint.connection is None or not endpoint.is_responsive:
                continue
            if endpoint.relayed_to:
                relayed = endpoint.connection if self.discovery_enabled and endpoint.avoided_until_ms <= now_ms else relayed
                continue
            if endpoint.avoided_until_ms <= now_ms:
                self._last_used = (self._last_used + step) % count
                return endpoint.connection
            avoided = avoided or endpoint.connection
        return relayed or avoided

    def avoid(self, connection: Connection) -> None:
        """Makes the client prefer other nodes to the given one for a while. It is called when the given node has failed to serve a request
        that any node should be able to serve.
        """
        for endpoint in self.endpoints:
            if endpoint.connection is connection:
                endpoint.avoided_until_ms = self.timing.now_ms() + AVOID_MS
        for call in self.on_avoid:
            call()

    # Discovery

    def find(self, name: str | None, address: str | None) -> Endpoint | None:
        """Returns the endpoint with this name or, if there is none, the endpoint with this address. If discovery is enabled, an unknown
        address is added as a new endpoint.

        The name takes precedence, because an address that the caller specified is known to work from this host. An advertised address might
        work only elsewhere, for example inside a container network. The advertised address is used if the named node is unreachable,
        because the node might have moved.
        """
        named = [endpoint for endpoint in self.endpoints if name and endpoint.name == name]
        known = min(named, key=lambda endpoint: (not endpoint.is_responsive, bool(endpoint.relayed_to), endpoint.failures), default=None)
        if not address or (known is not None and not known.failures and not known.relayed_to):
            return known
        at_address = self._find_at(address, name)
        return known if known is not None and known.is_responsive else at_address or known

    def _find_at(self, address: str, name: str | None) -> Endpoint | None:
        try:
            [(host, port)] = parse([address])
        except BadRequest, ValueError:
            return None
        for endpoint in self.endpoints:
            if (endpoint.host, endpoint.port) == (host, port) and not endpoint.is_extra:
                endpoint.name = endpoint.name or name or ""
                return endpoint
        if not self.discovery_enabled or len(self.endpoints) >= ENDPOINTS_MAX:
            return None
        endpoint = Endpoint(host, port, given=False, name=name or "")
        self.endpoints.append(endpoint)
        return endpoint

    def identify(self, endpoint: Endpoint, name: str) -> None:
        """Records the name of the node at this endpoint, and removes other discovered addresses of the same node."""
        endpoint.name, endpoint.is_responsive, endpoint.refusal = name, endpoint.connection is not None, None
        endpoint.is_foreign = False
        for other in [other for other in self.endpoints if other.name == name and other is not endpoint and not other.given]:
            if other.connection is None and not other.connecting and not endpoint.relayed_to:
                self.endpoints.remove(other)

    def keep_only(self, names: set[str]) -> None:
        """Removes discovered nodes that are no longer members. Endpoints that the caller specified are kept."""
        if self.is_shared:
            return
        gone = [endpoint for endpoint in self.endpoints if not endpoint.given and endpoint.name and endpoint.name not in names]
        for endpoint in gone:
            self.endpoints.remove(endpoint)
            if endpoint.connection is not None:
                endpoint.connection.close("no longer a member")

    def reject(self, endpoint: Endpoint, problem: str) -> None:
        """Closes the connection to a node of another cluster, and backs off before reconnecting."""
        if endpoint.connection is not None:
            endpoint.connection.close(problem)
        endpoint.is_responsive = endpoint.has_answered = False  # The connection reports its end only later.
        self._on_unreachable(endpoint, problem)
        endpoint.is_foreign = True

    def describe(self, advice: str = "start the others or check the endpoints") -> str:
        """Describes the state of the endpoints for an error message. `advice` applies if only some of them respond."""
        reached = {endpoint.name for endpoint in self.endpoints if endpoint.is_responsive}
        best = [each for each in self.endpoints if (self.find(each.name, None) is each if each.name in reached else not each.is_extra)]
        responsive = [str(endpoint) for endpoint in best if endpoint.is_responsive]
        silent = [f"{endpoint}: {endpoint.problem}" for endpoint in best if not endpoint.is_responsive]
        count = len({each.name or each.address for each in best})  # A load balancer's address has the name of the node that it last chose.
        text = f"{len(responsive)} of {count} nodes {'is' if len(responsive) == 1 else 'are'} responding"
        if responsive:
            text += f" ({', '.join(responsive)})"
        if any(connection.is_transferring and not connection.is_silent for connection in self.open_connections()):
            text += "; a large transfer is unfinished, so if a link is slow, raise the timeout"
        elif silent:
            text += f"; {'; '.join(silent)}"
            if any(not (each.is_responsive or each.is_foreign) for each in best):  # A foreign node is already running.
                text += f"; {advice if responsive else 'start them or check the endpoints'}"
        return text

    # Connecting

    def open(self, endpoint: Endpoint) -> None:
        """Starts connecting, unless the endpoint is already connected, connecting, or backing off after a failure."""
        if endpoint.connection is None and not endpoint.connecting and not self.is_closed and self.timing.now_ms() >= endpoint.retry_at_ms:
            endpoint.connecting = True
            self.loop = asyncio.get_running_loop()
            self.tasks.start(self._connect(endpoint))

    def open_all(self) -> None:
        for endpoint in self.endpoints:
            self.open(endpoint)

    async def _connect(self, endpoint: Endpoint) -> None:
        """Makes one connection attempt. Name resolution needs no timeout here, because a slow lookup blocks only this background task."""
        problem, endpoint.problem = endpoint.problem, "the host name has not been resolved yet; check that the DNS server is responding"
        try:
            try:
                needs_address = not (isolation.redirect or self.tunnel_to(endpoint.name))
                addresses = await self._resolve(endpoint.host, endpoint.port) if needs_address else ()
            except NotResolved as error:
                self._on_unreachable(endpoint, f"cannot resolve the host name ({error})")
                return
            except ValueError:
                self._on_unreachable(endpoint, "invalid host name")
                return
            endpoint.problem = problem
            await self._connect_to(endpoint, addresses)
        finally:
            endpoint.connecting = endpoint.is_handshaking = False

    async def _connect_to(self, endpoint: Endpoint, addresses: Sequence[Address]) -> None:
        """Connects to the resolved addresses, with a timeout."""
        limit_ms = CONNECT_MS_MAX + round(NEXT_ADDRESS_S * 1000) * (len(addresses) - 1)
        limit_ms += LOGIN_MS_MAX if self.credentials.authority or endpoint.relayed_to or self.tunnel_to(endpoint.name) else 0
        connection = (ExtraConnection if endpoint.is_extra else Connection)(
            on_notification=self._on_notification, on_closed=lambda closed, reason: self._on_closed(endpoint, closed, reason)
        )
        connection.is_link_busy = self._is_transferring
        attempt = asyncio.ensure_future(self._establish(endpoint, connection, addresses))
        timer = self.timing.call_later(limit_ms, partial(_cancel_unless_finishing, attempt, FINISHING_ITERATIONS))
        try:
            await attempt
        except OSError as error:
            self._on_unreachable(endpoint, _describe(error))
            error.__traceback__ = error.__cause__ = error.__context__ = None  # Frames of aiohappyeyeballs hold the error.
        except ConnectionLost as error:
            self._on_unreachable(endpoint, error.message if connection.closing_error else CLOSED_AFTER_HANDSHAKE)
        except QuorateError as error:
            self._on_unreachable(endpoint, error.message, error if isinstance(error, Forbidden | Overloaded) else None)
        except asyncio.CancelledError:
            if self.is_closed or not attempt.cancelled():
                raise
            self._on_unreachable(endpoint, f"connection timed out after {limit_ms} ms")
        else:
            self._on_connected(endpoint, connection)
        finally:
            timer.cancel()
            del attempt, timer  # The task holds the error, whose traceback holds this frame.
            if endpoint.connection is not connection:
                connection.abort("the connection is no longer needed")

    async def _establish(self, endpoint: Endpoint, connection: Connection, addresses: Sequence[Address]) -> None:
        """Connects, and logs in if the connection uses TLS."""
        if (tunnel := self.tunnel_to(endpoint.name)) is not None:
            await tunnel(connection)
            return
        if isolation.redirect is not None:
            await isolation.redirect(self, connection)
            return
        connector = connector_to(endpoint.host, self.credentials)
        endpoint.is_handshaking = True
        await (self._connect_socket if connector is None else connector.connect)(lambda: connection, addresses)
        endpoint.is_handshaking = False
        if connector is not None and not connection.is_open:
            raise ConnectionLost
        login = self.credentials.login() if connector is not None and is_encrypted(connection.transport) else None
        if endpoint.relayed_to:
            await self._relay(connection, endpoint.relayed_to, login or ("", ""))
        if login is not None:
            await connection.call("login", login, self.timing.now_ms() + LOGIN_MS_MAX)
        if endpoint.is_spare and self.affiliation.id:  # No status is requested on a spare, and a load balancer chooses its node anew.
            id = decode(NodeIdentity, await connection.call("identity", (), self.timing.now_ms() + LOGIN_MS_MAX)).cluster_id
            if id != self.affiliation.id:
                raise Unavailable(OTHER_CLUSTER.format(id, self.affiliation.id))

    async def _relay(self, connection: Connection, member: str, login: tuple[str, str]) -> None:
        try:
            await connection.call("relay", (member, *login), self.timing.now_ms() + LOGIN_MS_MAX)
        except ConnectionLost as error:
            raise Unavailable(error.message) from None

    def _on_connected(self, endpoint: Endpoint, connection: Connection) -> None:
        if self.is_closed or not connection.is_open:
            endpoint.problem = str(connection.closing_error or "the node closed the connection")
            return
        connection.reset_silence_timer(self.timing.now_ms())
        endpoint.connection = connection
        endpoint.problem = "accepts connections but has not responded yet"
        endpoint.failures = endpoint.retry_at_ms = 0
        for call in () if endpoint.is_spare else self.on_open:
            call(endpoint)

    def _on_unreachable(self, endpoint: Endpoint, problem: str, refusal: QuorateError | None = None) -> None:
        endpoint.problem, endpoint.refusal, endpoint.is_foreign = problem, refusal, False
        endpoint.retry_at_ms = self.timing.now_ms() + backoff_ms(endpoint.failures, self.rng)
        endpoint.failures += 1

    def _on_closed(self, endpoint: Endpoint, connection: Connection, reason: str) -> None:
        if endpoint.connection is connection:
            endpoint.problem = reason
            if isinstance(connection.closing_error, Forbidden):
                self._on_unreachable(endpoint, reason, connection.closing_error)
            elif endpoint.is_responsive and connection.is_silent:
                self._on_gone_silent(endpoint)
            endpoint.connection, endpoint.offered_id = None, ""
            endpoint.is_responsive = endpoint.has_answered = endpoint.awaits_comparison = False
            if endpoint.spare is not None and endpoint.spare.connection is not None:
                endpoint.spare.connection.abort(reason)
            for call in () if endpoint.is_spare else self.on_lost:
                call(endpoint, connection)

    def _on_gone_silent(self, endpoint: Endpoint) -> None:
        """Lets a relay go first if new connections answer and then go silent again, as they do when the path drops large packets."""
        now_ms = self.timing.now_ms()
        if now_ms < endpoint.suspected_until_ms and sum(each.is_responsive for each in self.endpoints) > 1:
            endpoint.retry_at_ms = now_ms + AVOID_MS
        endpoint.suspected_until_ms = now_ms + SUSPECT_MS

    def _on_notification(self, connection: Connection, method: str, params: list[object]) -> None:
        for call in self.on_notification:
            call(connection, method, params)

    # Deadline and liveness checks for all connections

    def begin_sweeping(self) -> None:
        """Starts the timer for the periodic timeout check. Performance-critical callers first check the `is_sweeping` attribute, which is
        cheaper than calling this method.
        """
        self._may_have_waiters = True
        if not self.is_sweeping and not self.is_closed:
            self.is_sweeping = True
            now_ms = self.timing.now_ms()
            for connection in self._all_connections():
                connection.reset_silence_timer(now_ms)
            self._sweep_after(now_ms, SWEEP_MS)

    def _sweep_after(self, now_ms: int, delay_ms: int) -> None:
        self._sweep_due_ms = now_ms + delay_ms
        self._sweep_timer = self.timing.call_later(delay_ms, self._sweep)

    def _sweep(self) -> None:
        now_ms = self.timing.now_ms()
        if now_ms - self._sweep_due_ms > LATE_SWEEP_MS:
            for connection in self._all_connections():
                connection.reset_silence_timer(now_ms)
            self._sweep_after(now_ms, 1)
            return
        busy = False
        for connection in self._all_connections():
            connection.sweep(now_ms)
            if connection.is_reply_due:
                busy = True
                for call in self.on_silent if connection.is_silent else ():
                    call(connection)
        if self._may_have_waiters:
            self._may_have_waiters = True in [waits(now_ms) for waits in self.on_sweep]
        self.is_sweeping = busy or self._may_have_waiters
        if self.is_sweeping:
            self._sweep_count += 1
            if self._sweep_count % REOPEN_SWEEPS == 0:
                self.open_all()
                for endpoint in [each for each in self.endpoints if each.has_answered and not each.is_responsive]:
                    self.request_status(endpoint)
            self._sweep_after(now_ms, SWEEP_MS)

    # Shutdown

    def closed(self) -> QuorateError:
        """Returns the error for a request on a closed client."""
        return BadRequest(self.closed_because)

    def leave_to_parent(self) -> None:
        """Detaches the client from its connections in a forked child process. The child never uses the connections, and they stay open for
        the parent.
        """
        self.is_closed = True
        self.closed_because = (
            "this client was connected before fork(), and its connections belong to the parent process; reconnect in the child"
        )
        for connection in self._all_connections():
            connection.leave_to_parent(self.closed_because)

    def close(self) -> None:
        self.is_closed = True
        if self._sweep_timer is not None:
            self._sweep_timer.cancel()
        for connection in self._all_connections():
            connection.close("the client is closed")


def _cancel_unless_finishing(attempt: asyncio.Future[None], iteration_count: int) -> None:
    if iteration_count and not attempt.done():
        attempt.get_loop().call_soon(_cancel_unless_finishing, attempt, iteration_count - 1)
    else:
        attempt.cancel()


def _describe(error: OSError) -> str:
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    return error.strerror or str(error) or type(error).__name__


def parse(endpoints: str | Iterable[str], credentials: Credentials | None = None) -> list[tuple[str, int]]:
    """Returns the host and port of each endpoint. Raises BadRequest if an endpoint is invalid, or if an endpoint requires TLS but the
    credentials allow plaintext connections.
    """
    try:
        given = read_endpoints(endpoints or ())
    except ValueError as error:
        raise BadRequest(str(error)) from None
    secure = next((each for each in given if each.needs_tls), None)
    if secure and (credentials is None or not credentials.authority or credentials.accepts_plain):
        remedy = (
            "do not set accepts_plain"
            if credentials and credentials.authority
            else "specify the cluster's CA certificate (--authority FILE, QUORATE_AUTHORITY or Credentials)"
        )
        raise BadRequest(
            f'endpoint https://{join_address(secure.host, secure.port)} requires TLS: {remedy}, or remove "https://" from the '
            "endpoint to allow plaintext"
        )
    found = list(dict.fromkeys((each.host, each.port) for each in given))
    if not found:
        raise BadRequest('no endpoints: specify at least one node as "host:port", for example "127.0.0.1:7001"')
    if len(found) > ENDPOINTS_MAX:
        raise BadRequest(f"at most {ENDPOINTS_MAX} endpoints are allowed, got {len(found)}")
    return found
