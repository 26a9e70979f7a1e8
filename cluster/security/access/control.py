"""Access control on one node, which authenticates each connection and authorizes each request.

- A request is authorized when it arrives, using this node's copy of the users and roles. That copy remains in effect even if the cluster
  has no quorum.
- After starting, a node recognizes no user until it has caught up with the leader, because its snapshot might contain a user who has since
  been removed. Other nodes and the administrators in the node's configuration can still connect during that time.
- A connection is closed when its user loses a permission, or when the secret that was used to log in is revoked. Closing the connection
  ends its watches. The client then reconnects, and each watch is authorized again.
- An error message mentions only keys that appear in the request. The audit log can also contain other keys, such as those attached to a
  lease.
- `observe` mode allows the requests that `required` mode would deny. Changes to users and roles are an exception, because they would remain
  in effect after the switch to `required` mode.
"""

import asyncio
import weakref
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import NamedTuple

from quorate.cluster.security.access import signed_tokens
from quorate.cluster.security.access.accounts import Accounts, User
from quorate.cluster.security.access.audit import Audit, Request, redact_key_names
from quorate.cluster.security.access.grants import Grant, PermissionSet
from quorate.cluster.security.access.owners import tag_of
from quorate.cluster.security.access.secrets import SECRET_LENGTH_MAX, PasswordChecker, token_digest
from quorate.cluster.security.tls.names import USER_URI, Certificate, certificate_of
from quorate.cluster.wire.methods import Method
from quorate.cluster.wire.permissions import ANY_USER, LeaseKeyPermission, Permission, Verb
from quorate.cluster.wire.rpc import ServerConnection
from quorate.errors import Forbidden, Overloaded, QuorateError, Unavailable

NODE = "node:"
"""The prefix of the name under which a node is authenticated when it connects as a client. It cannot collide with a user name, because user
names cannot contain a colon.
"""
LOGIN_S_MAX = 10.0
"""How long a connection can remain unauthenticated before it is closed. This is long enough for a login to succeed even if the queue of
password checks is full.
"""
SEPARATE_RATE_LIMITS = {"keep_alive": "lease renewals", "locks_announce": "announcements"}
"""The RPC methods that have their own rate limit. Lease renewals are limited separately so that other requests cannot starve them.
`locks_announce` notifications are limited separately so that they do not use up the allowance that the client then needs to release the
lock.
"""
AUTHENTICATION_REQUIRED = (
    f"this cluster requires authentication: pass --certificate FILE (a certificate with the URI {USER_URI}NAME), --token-file "
    "FILE, or --user NAME with --password-file FILE"
)
USERS_UNKNOWN = (
    "this node has not loaded the users since it started; until it does, it accepts only the certificates of access.administrators"
)
INVALID_CREDENTIALS = "invalid token, user name or password"


class Login(NamedTuple):
    """The authenticated identity of a caller. It is empty for an anonymous caller."""

    user: str = ""
    secret: bytes = b""
    """The digest of the token or password. It is empty if the caller authenticated with a certificate."""


class Principal:
    """The state of a user on this node: the user's permissions, connection count and request rate."""

    def __init__(self, name: str, user: User, grants: list[Grant]) -> None:
        self.name = name
        self.owner = tag_of(name)
        self.user = user
        self.grants = grants
        self.permissions = PermissionSet(grants, self.owner)
        self.connection_count = 0
        self._due_ms = dict.fromkeys(("requests", *SEPARATE_RATE_LIMITS.values()), 0.0)

    def update(self, user: User, grants: list[Grant]) -> bool:
        """Applies changed account data. Returns False if the user has lost a permission or now exceeds the connection limit."""
        before, self.user = self.permissions, user
        if grants != self.grants:
            self.grants, self.permissions = grants, PermissionSet(grants, self.owner)
        return not 0 < user.connections_max < self.connection_count and (self.permissions is before or self.permissions.include(before))

    def count_request(self, now_ms: int, method: str = "") -> None:
        """Counts a request against the user's rate limit, and raises Overloaded if the limit is exceeded. It uses the generic cell rate
        algorithm (GCRA), and allows a burst of one second's worth of requests.
        """
        rate = self.user.rate_max
        kind = SEPARATE_RATE_LIMITS.get(method, "requests")
        due_ms = max(self._due_ms[kind], now_ms)
        if (early_ms := due_ms - now_ms - 1000) >= 0:
            raise Overloaded(f"user {self.name} has exceeded the limit of {rate} {kind} per second", retry_after=(early_ms + 1) / 1000)
        self._due_ms[kind] = due_ms + 1000 / rate


class AccessControl:
    """Authenticates and authorizes the clients of one node. `connections_max` is the connection limit for users who have no limit of their
    own.
    """

    def __init__(
        self,
        *,
        is_required: bool,
        administrators: Collection[str],
        audit: Audit,
        audits_writes: bool,
        is_node: Callable[[Certificate], bool],
        now_ms: Callable[[], int],
        connections_max: int,
    ) -> None:
        self.is_required = is_required
        self.administrators = administrators
        self.audit = audit
        self.audits_writes = audits_writes
        self.now_ms = now_ms
        self.connections_max = connections_max
        self._is_node = is_node
        self._accounts: Accounts | None = None
        self._principals: dict[str, Principal] = {}
        self._callers: dict[BoundCaller, None] = {}
        """The connected clients, as an ordered set, so that a simulation closes connections in the same order in every run."""
        self._passwords = PasswordChecker()

    @property
    def knows_users(self) -> bool:
        return self._accounts is not None

    def follow(self, accounts: Accounts) -> None:
        """Starts using the replicated users and roles. Call this method only after the local replica of the `_access` group has caught up
        with its leader.
        """
        self._accounts = accounts
        accounts.on_changed = self._on_changed
        self._on_changed()

    def forget_users(self) -> None:
        """Stops using the replicated users and roles, because the local replica has diverged, and disconnects those users."""
        self._caught_up().on_changed = lambda: None
        self.follow(Accounts())
        self._accounts = None

    def guard(self, connection: ServerConnection) -> None:
        """Enforces access control on all requests of a new connection."""
        caller = connection.caller = ConnectedCaller(self, connection)
        self.track(caller)
        connection.at_end.append(lambda: self.forget(caller))

    def track(self, caller: BoundCaller) -> None:
        """Arranges for `caller.end` to be called when the caller's user loses a permission or the secret that was used to log in."""
        self._callers[caller] = None

    def forget(self, caller: BoundCaller) -> None:
        """Stops tracking a caller whose connection has ended, and logs the caller out."""
        self._callers.pop(caller, None)
        caller.log_out()

    @property
    def signing_keys(self) -> Sequence[signed_tokens.SigningKey]:
        """The keys that sign tokens. Raises Unavailable if the users have not been loaded yet."""
        return self._caught_up().signing_keys

    # Authentication

    def login_by_certificate(self, certificate: Certificate | None) -> Login:
        if certificate is None:
            return Login()
        if self._is_node(certificate):
            return Login(NODE + (certificate.nodes or certificate.hosts)[0])
        # A certificate that names several users authenticates none of them.
        return Login(certificate.users[0]) if len(certificate.users) == 1 and ":" not in certificate.users[0] else Login()

    async def log_in(self, request: Request, known: Login, user: str, secret: str) -> Login:
        """Authenticates a caller by a token or password. The `known` argument is the identity that the caller has already established, if
        any. In `observe` mode, this method never raises an error.
        """
        try:
            authenticated = await self._login_by_secret(user, secret)
        except QuorateError:
            if self.is_required:
                raise
            return known
        return self.accept(request, known, authenticated)

    def accept(self, request: Request, known: Login, authenticated: Login) -> Login:
        """Returns the identity of a caller whose secret has been checked. If the secret was wrong or belongs to another user than `known`,
        records a denial, and raises Forbidden unless the mode is `observe`.
        """
        if not authenticated.user:
            self._refuse(request, INVALID_CREDENTIALS)
        elif known.user not in ("", authenticated.user):
            self._refuse(
                request,
                f"this connection is already authenticated as {known.user} and cannot also log in as {authenticated.user}: use the "
                "credentials of only one user",
            )
        return known if known.user else authenticated

    async def _login_by_secret(self, user: str, secret: str) -> Login:
        """Authenticates by password, or by token if `user` is empty. Returns an empty Login if the secret is wrong. Raises Unavailable if
        the users have not been loaded yet, and Overloaded if too many password checks are queued.
        """
        return await self.login_by_password(user, secret) if user else self.login_by_token(secret)

    async def login_by_password(self, user: str, password: str) -> Login:
        """Returns the user's identity, or an empty Login if the password is wrong. Raises Unavailable if the users have not been loaded
        yet, and Overloaded if too many password checks are queued.
        """
        login = self._with_password(user)
        if len(password) > SECRET_LENGTH_MAX or not await self._passwords.matches(password, login.secret):
            return Login()
        return login if self._has_secret(login) else Login()  # The password may have changed during the check.

    def login_by_token(self, token: str, *, now_s: int | None = None) -> Login:
        """Returns the identity of a token's user, or an empty Login if the token is invalid. A signed token is accepted only if the current
        Unix time `now_s` is given. Raises Unavailable if the users have not been loaded yet.
        """
        accounts = self._caught_up()
        if len(token) > SECRET_LENGTH_MAX:
            return Login()
        if now_s is not None and (user := signed_tokens.claimed_user(token)):
            login = self._with_password(user)
            return login if signed_tokens.is_valid(token, accounts.signing_keys, login.secret, now_s) else Login()
        digest = token_digest(token)
        return Login(accounts.users_by_token[digest], digest) if digest in accounts.users_by_token else Login()

    def _with_password(self, name: str) -> Login:
        user = self._caught_up().users.get(name)
        return Login(name, b"" if user is None else user.password)

    def principal(self, name: str) -> Principal | None:
        """Returns the state of a user, or None if the user does not exist. Raises Unavailable if the users have not been loaded yet."""
        if name not in self._principals:
            if not name or (found := self._look_up(name)) is None:
                return None
            self._principals[name] = Principal(name, *found)
        return self._principals[name]

    def _look_up(self, name: str) -> tuple[User, list[Grant]] | None:
        if name in self.administrators or name.startswith(NODE):
            return User(()), [Grant(Verb.ADMINISTER)]
        accounts = self._caught_up()
        user = accounts.users.get(name)
        return None if user is None else (user, accounts.grants_of(user))

    def _has_secret(self, login: Login) -> bool:
        user = self._caught_up().users.get(login.user)
        return user is not None and login.secret in (user.password, *user.tokens)

    def _caught_up(self) -> Accounts:
        if self._accounts is None:
            raise Unavailable(USERS_UNKNOWN)
        return self._accounts

    # Authorization

    def authorize(self, request: Request, needs: Iterable[Permission]) -> Principal | None:
        """Authorizes a request and returns the user who sent it. Raises Forbidden if the request is denied, and Unavailable if the users
        have not been loaded yet.
        """
        needs = list(needs)
        is_enforced = self.is_required or any(need.verb is Verb.ADMINISTER and not need.owner for need in needs)
        try:
            principal = self.principal(request.user) if needs else None
        except Unavailable:
            if is_enforced:
                raise
            return None
        if missing := [need for need in needs if principal is None or not principal.permissions.allow(need)]:
            first = next(need for need in _itemized(missing) if principal is None or not principal.permissions.allow(need))
            self._refuse(request, _reason(request.user, principal, first), need=first, is_enforced=is_enforced)
        if done := [need for need in needs if need.action or (self.audits_writes and need.verb is Verb.WRITE)]:
            self.audit.allowed(request, "; ".join(need.action or str(need) for need in _itemized(done)))
        return principal

    def _refuse(self, request: Request, reason: str, *, need: Permission | None = None, is_enforced: bool = False) -> None:
        """Records a denial, and raises Forbidden if the denial is enforced."""
        is_enforced = is_enforced or self.is_required
        self.audit.refused(request, reason, need=need, is_enforced=is_enforced)
        if is_enforced:
            raise Forbidden(redact_key_names(reason, need) if isinstance(need, LeaseKeyPermission) else reason)

    def _on_changed(self) -> None:
        for name, principal in list(self._principals.items()):
            found = self._look_up(name)
            if found is None or not principal.update(*found):
                del self._principals[name]
        for caller in list(self._callers):
            if caller.principal is not None and caller.principal is not self._principals.get(caller.principal.name):
                caller.end(f"user {caller.principal.name} was removed, or the user's permissions or limits were reduced")
            elif caller.has_unknown_secret or (caller.login.secret and not self._has_secret(caller.login)):
                caller.end("tokens or passwords have changed: log in again")


class BoundCaller(ABC):
    """A login on a long-lived connection, which counts towards the user's connection limit. Register it with `AccessControl.track`."""

    def __init__(self, control: AccessControl, address: str, login: Login) -> None:
        self._control = control
        self._address = address
        self.login = login
        self.principal: Principal | None = None
        """The connection's user. It is set once the connection has been counted against that user's connection limit."""
        self.owner = b""
        self.has_unknown_secret = False
        """True if the caller sent an invalid secret in `observe` mode and continues anonymously."""

    @abstractmethod
    def end(self, because: str) -> None:
        """Logs the user out and closes the connection."""

    def may_read(self, group: str, start: bytes, end: bytes | None = None) -> bool:
        need = Permission(Verb.READ, group, start, start + b"\0" if end is None else end)
        return not self._control.is_required or (self.principal is not None and self.principal.permissions.allow(need))

    def _authorize(self, method: str, needs: Sequence[Permission]) -> None:
        """Authorizes and audits a request. It is faster than `AccessControl.authorize` for a request that is allowed and not audited."""
        control, principal = self._control, self.principal
        for need in needs:
            if principal is None or not principal.permissions.allow(need) or need.action or control.audits_writes:
                control.authorize(self._request(method), needs)
                return

    def _bind_user(self, method: str) -> Principal | None:
        """Associates the connection with its user. This check runs before all others, so an unauthenticated caller learns nothing, not even
        which groups exist.
        """
        control = self._control
        if control.is_required:
            principal = control.authorize(self._request(method), ANY_USER)
        else:
            principal = control.principal(self.login.user) if control.knows_users else None
        if principal is not None:
            limit = principal.user.connections_max or control.connections_max
            if principal.connection_count >= limit:
                raise Overloaded(f"user {principal.name} has reached the limit of {limit} connections to this node")
            principal.connection_count += 1
            self.principal, self.owner = principal, principal.owner
        return principal

    def log_out(self) -> None:
        """Stops counting the connection towards the limit of its user, and makes the caller anonymous."""
        if self.principal is not None:
            self.principal.connection_count -= 1
        self.principal, self.login = None, Login()

    def _request(self, method: str) -> Request:
        return Request(self.login.user, self._address, method)


class ConnectedCaller(BoundCaller):
    """The authentication state of one connection to the client port. It implements the `Caller` protocol."""

    def __init__(self, control: AccessControl, connection: ServerConnection) -> None:
        super().__init__(control, connection.peer_name, control.login_by_certificate(certificate_of(connection.transport)))
        self._connection: ServerConnection = weakref.proxy(connection)
        """A weak reference to the connection. A strong reference would create a cycle, and a node rarely runs the cyclic
        garbage collector.
        """
        self._is_logging_in = False
        self._timer = asyncio.get_running_loop().call_later(LOGIN_S_MAX, self._end_without_user)
        connection.at_end.append(self._timer.cancel)

    def admit(self, name: str, method: Method, params: list[object]) -> list[object]:
        """Authorizes and rate-limits a request. This method runs for every request."""
        required = method.needs
        assert required is not None, name
        if not required:
            return params
        control = self._control
        principal = self.principal or self._bind_user(name)
        written = method.written_key(self.owner, *params) if method.written_key and not control.audits_writes else None
        if not (written and principal and principal.permissions.allow_writing(*written)):
            self._authorize(name, required if isinstance(required, tuple) else tuple(required(*params)))
            if principal is not None and method.claim is not None:
                params = method.claim(self.owner, *params)
        # ANY_USER methods are exempt from the rate limit, so that a throttled client can still find the leader.
        if principal and principal.user.rate_max and required is not ANY_USER:
            principal.count_request(control.now_ms(), name)
        return params

    def may_write_unchecked(self, group: str, keys: Iterable[bytes | None]) -> bool:
        principal = self.principal
        if principal is None or principal.user.rate_max or self._control.audits_writes:
            return False
        if self._connection.member and principal.name.startswith(NODE):  # The other node has authorized each write that it forwards.
            return True
        allow_writing = principal.permissions.allow_writing
        return all(key is not None and allow_writing(group, key) for key in keys)

    async def log_in(self, user: str, secret: str) -> str:
        """Logs in and returns the user name. If `secret` is empty, only the certificate is used."""
        await self._check_secret(user, secret)
        if self.principal is None:
            self._bind_user("login")
        return self.login.user

    async def authenticate(self, method: str, user: str, secret: str) -> None:
        """Works like `log_in` for a connection that will be relayed, and that counts towards the user's limit at its destination."""
        await self._check_secret(user, secret)
        self._control.authorize(self._request(method), ANY_USER)

    async def _check_secret(self, user: str, secret: str) -> None:
        if self._is_logging_in:
            raise Overloaded("a login is already in progress on this connection")
        if secret:
            self._is_logging_in = True
            try:
                self.login = await self._control.log_in(self._request("login"), self.login, user, secret)
            finally:
                self._is_logging_in = False
            self.has_unknown_secret = not self.login.user

    def end(self, because: str) -> None:
        """Logs the user out and closes the connection. Requests that have already arrived are treated as anonymous."""
        self.log_out()
        self._connection.close(because)

    def _bind_user(self, method: str) -> Principal | None:
        if not self._connection.is_open:
            raise Unavailable(self._connection.closed_because)
        return super()._bind_user(method)

    def _end_without_user(self) -> None:
        if self.principal is None and self._control.is_required:
            self._connection.close(f"the client did not log in within {LOGIN_S_MAX:g} s")


def _itemized(needs: Iterable[Permission]) -> Iterable[Permission]:
    for need in needs:
        yield from need.of_each_key() if isinstance(need, LeaseKeyPermission) and need.keys else (need,)


def _reason(user: str, principal: Principal | None, need: Permission) -> str:
    if principal is not None:
        return f"user {user} is not allowed to {need}"
    return f"user {user} does not exist; an administrator can create it with `quorate user add {user}`" if user else AUTHENTICATION_REQUIRED
