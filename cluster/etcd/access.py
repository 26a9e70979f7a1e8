"""Applies Quorate's users, roles, limits and audit log to the calls on the etcd port.

The rules are those of the client port (security/access/control.py). The difference is that an etcd client sends its token with every call,
so one connection can carry the calls of several users, for example if it comes from a proxy. The connection counts towards the limit of
each of these users. It is closed when one of them loses a permission or the secret that was used, which also ends its streams.

A token is verified when a connection first presents it. It then stays valid on that connection until the user's secret is revoked. Clients
that never log in again rely on this, because etcd extends a token whenever it is used.
"""

import asyncio
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from msgpack import packb

from quorate.cluster.client.access import call_all_nodes
from quorate.cluster.client.client import Client
from quorate.cluster.etcd import status
from quorate.cluster.etcd.calls import EtcdCall, Peer
from quorate.cluster.etcd.status import RpcError
from quorate.cluster.node.services import HostingNode
from quorate.cluster.replicated_log import ACCESS_GROUP
from quorate.cluster.security.access import signed_tokens
from quorate.cluster.security.access.accounts import describe
from quorate.cluster.security.access.audit import Request
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.control import AccessControl, BoundCaller, Login
from quorate.cluster.security.tls.names import certificate_of
from quorate.cluster.wire.draining import wait_while
from quorate.cluster.wire.permissions import ANY_USER, Permission
from quorate.cluster.wire.tcp import peer_name
from quorate.errors import Forbidden, QuorateError, Unavailable
from quorate.logs import logger

LOGIN_S_MAX = 60.0
"""How long a connection can remain without a user before it is closed. It is longer than on the client port, because a gRPC client presents
its token only with its first call, and reconnects immediately after a close.
"""
TOKENS_MAX = 16
"""The number of verified tokens that a connection remembers. Go's client fetches a new token for every stream."""
NEW_KEY_S = 3.0
"""The timeout for storing a new signing key."""
CONFIRM_S = 1.0
"""How long a change of users or roles waits for each node. A node that is down must not make the call miss its deadline."""
ANONYMOUS_TOKEN = "anonymous"
"""The token that `observe` mode issues after a failed login. It is invalid, so the client logs in again once access control is required."""
KEEP_ALIVE = "LeaseKeepAlive"


class Guard:
    """Authenticates the calls on the etcd port of a node that has access control. It implements `PeerObserver`.

    `client` returns the node's own client of the cluster.
    """

    def __init__(self, node: HostingNode, client: Callable[[], Client], uses_common_names: bool) -> None:
        assert node.access is not None
        self._node = node
        self._client = client
        self._control = node.access
        self._uses_common_names = uses_common_names
        self._changing = asyncio.Lock()
        """Held during a change, because each opens and closes the session of the same client."""
        self._connections: dict[Peer, _Connection] = {}
        self._adding_key: asyncio.Task[None] | None = None

    def on_connected(self, peer: Peer) -> None:
        """Starts the time within which a new connection must present a user."""
        self._connection(peer)

    def on_refused(self, peer: Peer, reason: str) -> None:
        """Records a JSON request that was refused because of its Host or Origin header."""
        self._control.audit.refused(Request("", peer_name(peer.transport), _audited("HTTP")), reason)

    def identify(self, call: EtcdCall) -> None:
        """Sets `call.caller`. Raises an RpcError or a QuorateError if the call has no valid user, or the user has too many connections."""
        headers, method = call.headers, call.method.name
        token = headers.get(b"token") or headers.get(b"authorization", b"")
        connection = self._connection(call.peer)
        user = connection.by_token.get(token) or connection.log_in(token, method, self._now_s())
        if user.principal is None:
            user.bind(method)
        call.caller = _Caller(user, method)

    async def authenticate(self, call: EtcdCall, name: str, password: str) -> str:
        """Returns a token that every node accepts. `password` can also be one of the user's own tokens, because many etcd clients have no
        other way to send one.
        """
        control, connection = self._control, self._connection(call.peer)
        request = Request(connection.certified.user, connection.address, _audited(call.method.name))
        try:
            login = control.login_by_token(password)
            if login.user and name in ("", login.user):
                control.accept(request, connection.certified, login)
                return password
            login = await control.login_by_password(name, password)
            control.accept(request, connection.certified, login)
            return await self._issue(login) if login.user else ANONYMOUS_TOKEN
        except QuorateError as error:
            if not control.is_required:
                return ANONYMOUS_TOKEN
            if isinstance(error, Forbidden):
                raise RpcError(*status.AUTH_FAILED) from None
            raise

    async def _issue(self, login: Login) -> str:
        control = self._control
        if signed_tokens.needs_new_key(control.signing_keys, self._now_s()):
            if self._adding_key is None or self._adding_key.done():
                self._adding_key = self._node.start(self._add_key())
            if signed_tokens.key_for_signing(control.signing_keys, self._now_s()) is None:
                await asyncio.wait([self._adding_key])
        key = signed_tokens.key_for_signing(control.signing_keys, now_s := self._now_s())
        if key is None:
            raise Unavailable(f"{self._node.name} cannot issue a token, because group {ACCESS_GROUP} could not store a signing key; retry")
        return signed_tokens.issue(key, login.user, login.secret, now_s)

    async def _add_key(self) -> None:
        """Replaces the newest signing key, unless another node does so first, and waits until the reachable nodes know the new key."""
        keys = self._control.signing_keys
        secret, ends_unix_s = secrets.token_bytes(signed_tokens.KEY_BYTES), self._now_s() + signed_tokens.KEY_LIFE_S
        command = packb((Change.ADD_SIGNING_KEY, "", secret, ends_unix_s, keys[-1].ends_unix_s if keys else 0))
        try:
            await self.change(command, NEW_KEY_S)
        except QuorateError as error:
            logger().warning("could not store a new key for signing etcd tokens", reason=error.message)

    async def change(self, command: bytes, timeout_s: float) -> str:
        """Changes the users or roles, and waits until the reachable nodes know it. Returns the stored message if the change is refused."""
        async with self._changing, self._client().group(ACCESS_GROUP) as client:
            nodes = [member.name for member in await client.members(timeout=timeout_s)]
            refusal = await client.propose(command, timeout=timeout_s)
        if not refusal and (errors := (await call_all_nodes(client, "access_catch_up", nodes, timeout=CONFIRM_S)).errors):
            logger().warning("some nodes have not confirmed a change of users or roles", nodes=list(errors), change=describe(command))
        return refusal.decode()

    @contextmanager
    def keeping_open(self, peer: Peer) -> Iterator[None]:
        """Lets an administrator who changes their own account get the response. Further requests are refused at once nevertheless."""
        connection = self._connection(peer)
        connection.change_count += 1
        try:
            yield
        finally:
            connection.change_count -= 1
            if connection.closed_because and not connection.change_count:
                self._node.start(_close_when_idle(peer, connection.closed_because))

    def _connection(self, peer: Peer) -> _Connection:
        connection = self._connections.get(peer)
        if connection is None:
            connection = _Connection(self._control, peer, self._uses_common_names)
            if not peer.transport.is_closing():
                self._connections[peer] = connection
                peer.at_end.append(lambda: self._connections.pop(peer).release())
            else:  # The callbacks in `at_end` may have run already.
                connection.release()
        return connection

    def _now_s(self) -> int:
        return self._node.unix_ms() // 1000


async def _close_when_idle(peer: Peer, because: str) -> None:
    await wait_while(lambda: peer.is_busy, CONFIRM_S)
    peer.close(because)


class _Connection:
    """The users of one connection."""

    def __init__(self, control: AccessControl, peer: Peer, uses_common_name: bool) -> None:
        self.control = control
        self.address = peer_name(peer.transport)
        certificate = certificate_of(peer.transport)
        self.certified = self._without_token = control.login_by_certificate(certificate)
        if uses_common_name and certificate is not None and not (self.certified.user or certificate.users):
            # As in etcd, a token takes precedence over the common name, so that several users can share such a certificate.
            self._without_token = control.login_by_certificate(certificate._replace(users=certificate.common_names))
        self.change_count = 0
        """The number of calls that are changing users or roles."""
        self.by_token: dict[bytes, _User] = {}
        """The user of each accepted token. The empty token stands for calls that have only the certificate."""
        self.closed_because = ""
        self._peer = peer
        self._users: dict[Login, _User] = {}
        self._timer = asyncio.get_running_loop().call_later(LOGIN_S_MAX, self._close_without_user)

    def log_in(self, token: bytes, method: str, now_s: int) -> _User:
        """Verifies a token that this connection has not presented recently, and returns its user."""
        if self.closed_because:
            raise Unavailable(self.closed_because)
        login = self._login_by_token(token, method, now_s) if token else self._without_token
        user = self._users.get(login)
        if user is None:
            user = self._users[login] = _User(self, login)
            self.control.track(user)
        if token and not login.user:
            user.has_unknown_secret = True
        if len(self.by_token) >= TOKENS_MAX:
            del self.by_token[next(iter(self.by_token))]
        self.by_token[token] = user
        return user

    def _login_by_token(self, header: bytes, method: str, now_s: int) -> Login:
        control, token = self.control, header.decode("latin-1")
        if token[:7].lower() == "bearer ":
            token = token[7:].strip()
        try:
            login = control.login_by_token(token, now_s=now_s)
            return control.accept(Request(self.certified.user, self.address, _audited(method)), self.certified, login)
        except Forbidden:
            raise RpcError(*status.INVALID_TOKEN) from None
        except Unavailable:
            if control.is_required:
                raise
            return self.certified

    def close(self, because: str) -> None:
        if not self.closed_because:
            self.release(because)
            if not self.change_count:
                self._peer.close(because)

    def release(self, because: str = "the connection has closed") -> None:
        """Logs all users out. Requests that have already arrived are refused from now on."""
        self.closed_because = self.closed_because or because
        self._timer.cancel()
        for user in self._users.values():
            self.control.forget(user)
        self._users.clear()
        self.by_token.clear()

    def _close_without_user(self) -> None:
        if not self.control.is_required:
            return
        if self._without_token.user:  # A client with a certificate has logged in, even if it has made no call yet.
            with suppress(QuorateError):
                self.log_in(b"", "", 0).bind("connection")
        if not any(user.principal for user in self._users.values()):
            self.close(f"the client did not log in within {LOGIN_S_MAX:g} s")


class _User(BoundCaller):
    """One login on one connection."""

    def __init__(self, connection: _Connection, login: Login) -> None:
        super().__init__(connection.control, connection.address, login)
        self._connection = connection

    def bind(self, method: str) -> None:
        """Counts the connection towards the user's limit, unless it is counted already."""
        if self._connection.closed_because:
            raise Unavailable(self._connection.closed_because)
        try:
            if self.principal is None:
                self._bind_user(_audited(method))
        except Forbidden:
            if self.login.user:
                raise
            raise RpcError(*status.USER_EMPTY) from None

    def require(self, method: str, needs: list[Permission]) -> None:
        if self.principal is None:
            self.bind(method)
        self._authorize(_audited(method), needs)
        principal = self.principal
        # As on the client port, a throttled client can still ask for the members and their status.
        if principal is not None and principal.user.rate_max and tuple(needs) != ANY_USER:
            principal.count_request(self._control.now_ms(), "keep_alive" if method == KEEP_ALIVE else "")

    def end(self, because: str) -> None:
        self._connection.close(because)


class _Caller:
    """The user of one call. It implements the `Caller` protocol of calls.py."""

    __slots__ = ("_method", "_user", "owner")

    def __init__(self, user: _User, method: str) -> None:
        self._user = user
        self._method = method
        self.owner = user.owner

    def require(self, needs: list[Permission]) -> None:
        self._user.require(self._method, needs)

    def may_read(self, group: str, start: bytes, end: bytes | None = None) -> bool:
        return self._user.may_read(group, start, end)


def user_of(call: EtcdCall) -> str:
    return call.caller._user.login.user if isinstance(call.caller, _Caller) else ""


def _audited(method: str) -> str:
    """Returns the name of a method in the audit log."""
    return f"etcd {method}"
