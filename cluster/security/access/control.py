"""Access control at one node: who is at the other end of each connection, and whether it may do what it asks.

The rules:
- A request is judged when it arrives, by the users and roles that this node has applied. Without a quorum those hold on.
- After its start a node knows no user until it has caught up once: its snapshot may have one that was removed since. The administrators
  of its configuration, and other nodes, do not depend on that.
- A connection ends when its user loses a right, or the secret that it came with. So do its watches; the client connects again, and
  each is judged anew.
- A refusal names only keys that the request itself has named. The audit log has the others too.
- `observe` lets through what `required` would refuse, except changes of users and roles: those would outlast it.
"""

import asyncio
import weakref
from collections.abc import Callable, Collection, Iterable
from typing import NamedTuple

from quorate.cluster.security.access.accounts import Accounts, User
from quorate.cluster.security.access.audit import Audit, Request, without_names
from quorate.cluster.security.access.owners import tag_of
from quorate.cluster.security.access.rights import Grant, Rights
from quorate.cluster.security.access.secrets import SECRET_LENGTH_MAX, PasswordChecker, token_digest
from quorate.cluster.security.tls.names import USER_URI, Certificate, certificate_of
from quorate.cluster.wire.needs import ANY_USER, NeedOfLease, Permission, Verb
from quorate.cluster.wire.rpc import Method, ServerConnection
from quorate.errors import Forbidden, Overloaded, QuorateError, Unavailable

NODE = "node:"
"""With it begins the name of a node that comes as a client. No user's name has a colon."""
LOGIN_S_MAX = 10.0
"""A connection without a user is closed after this. A password may wait for all others that are being checked."""
COUNTED_APART = {"keep_alive": "renewals of leases", "locks_announce": "announcements"}
"""Methods with a separate rate limit. Other requests must not crowd out a lease renewal, and an announcement must not crowd out the
release that follows it."""
NO_USER = (
    f"this cluster serves only its users: give --certificate FILE (one with the URI {USER_URI}NAME), --token-file FILE, "
    "or --user NAME with --password-file FILE"
)
USERS_UNKNOWN = (
    "this node has not learned who the users are since it started; until then it takes only the certificates of access.administrators"
)
WRONG_SECRET = "the token, or the user and its password, are not known here"


class Login(NamedTuple):
    """Who a caller has proven to be; empty for nobody."""

    user: str = ""
    secret: bytes = b""
    """The digest of its token or password; empty for a certificate."""


class Principal:
    """A user at this node: its rights, and what it uses of its limits."""

    def __init__(self, name: str, user: User, grants: list[Grant]) -> None:
        self.name = name
        self.owner = tag_of(name)
        self.user = user
        self.grants = grants
        self.rights = Rights(grants, self.owner)
        self.connection_count = 0
        self._due_ms = dict.fromkeys(("requests", *COUNTED_APART.values()), 0.0)

    def update(self, user: User, grants: list[Grant]) -> bool:
        """False if it has lost a right, or has more connections than it may now."""
        before, self.user = self.rights, user
        if grants != self.grants:
            self.grants, self.rights = grants, Rights(grants, self.owner)
        return not 0 < user.connections_max < self.connection_count and (self.rights is before or self.rights.include(before))

    def count_request(self, now_ms: int, method: str = "") -> None:
        """Overloaded beyond its rate; those of one second may come at once (GCRA)."""
        rate = self.user.rate_max
        kind = COUNTED_APART.get(method, "requests")
        due_ms = max(self._due_ms[kind], now_ms)
        if (early_ms := due_ms - now_ms - 1000) >= 0:
            raise Overloaded(f"user {self.name} is over its limit of {rate} {kind} a second", retry_after=(early_ms + 1) / 1000)
        self._due_ms[kind] = due_ms + 1000 / rate


class AccessControl:
    """`connections_max`: of a user without a limit of its own."""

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
        self._callers: dict[ConnectedCaller, None] = {}
        """Ordered, so that a simulation closes them in the same order in each run."""
        self._passwords = PasswordChecker()

    @property
    def knows_users(self) -> bool:
        return self._accounts is not None

    def follow(self, accounts: Accounts) -> None:
        """These have caught up."""
        self._accounts = accounts
        accounts.on_changed = self._on_changed
        self._on_changed()

    def guard(self, connection: ServerConnection) -> None:
        """Judge all requests of this new connection."""
        caller = connection.caller = ConnectedCaller(self, connection)
        self._callers[caller] = None
        connection.at_end.append(lambda: self._callers.pop(caller, None))

    # Who it is

    def login_by_certificate(self, shown: Certificate | None) -> Login:
        if shown is None:
            return Login()
        if self._is_node(shown):
            return Login(NODE + (shown.nodes or shown.hosts)[0])
        # One that names several users proves none of them.
        return Login(shown.users[0]) if len(shown.users) == 1 and ":" not in shown.users[0] else Login()

    async def log_in(self, request: Request, known: Login, user: str, secret: str) -> Login:
        """Who a caller is that gives a secret, and may be `known` already. Where access is only observed, this raises nothing."""
        try:
            proven = await self._login_by_secret(user, secret)
        except QuorateError:
            if self.is_required:
                raise
            return known
        if not proven.user:
            self._refuse(request, WRONG_SECRET)
        elif known.user not in ("", proven.user):
            self._refuse(request, f"this connection is that of {known.user}, and cannot be that of {proven.user} too: give one of them")
        return known if known.user else proven

    async def _login_by_secret(self, user: str, secret: str) -> Login:
        """By a password, or without `user` by a token; nobody if it is wrong. Unavailable, Overloaded."""
        accounts = self._caught_up()
        if len(secret) > SECRET_LENGTH_MAX:
            return Login()
        if not user:
            digest = token_digest(secret)
            login = Login(accounts.users_by_token.get(digest, ""), digest)
        else:
            login = Login(user, accounts.users[user].password if user in accounts.users else b"")
            if not await self._passwords.matches(secret, login.secret):
                return Login()
        return login if self._has_secret(login) else Login()  # a password may have been changed while it was checked

    def principal(self, name: str) -> Principal | None:
        """None if there is no such user. Unavailable while that is not known."""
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

    # What it may do

    def judge(self, request: Request, needs: Iterable[Permission]) -> Principal | None:
        """Its user, if the request may go on. Forbidden, Unavailable."""
        needs = list(needs)
        is_enforced = self.is_required or any(need.verb is Verb.ADMINISTER and not need.owner for need in needs)
        try:
            principal = self.principal(request.user) if needs else None
        except Unavailable:
            if is_enforced:
                raise
            return None
        if missing := [need for need in needs if principal is None or not principal.rights.allow(need)]:
            self._refuse(request, _reason(request.user, principal, missing[0]), need=missing[0], is_enforced=is_enforced)
        if done := [need.action or str(need) for need in needs if need.action or (self.audits_writes and need.verb is Verb.WRITE)]:
            self.audit.allowed(request, "; ".join(done))
        return principal

    def _refuse(self, request: Request, reason: str, *, need: Permission | None = None, is_enforced: bool = False) -> None:
        """Forbidden, unless access is only observed."""
        is_enforced = is_enforced or self.is_required
        self.audit.refused(request, reason, need=need, is_enforced=is_enforced)
        if is_enforced:
            raise Forbidden(without_names(reason, need) if isinstance(need, NeedOfLease) else reason)

    def _on_changed(self) -> None:
        for name, principal in list(self._principals.items()):
            found = self._look_up(name)
            if found is None or not principal.update(*found):
                del self._principals[name]
        for caller in list(self._callers):
            if caller.principal is not None and caller.principal is not self._principals.get(caller.principal.name):
                caller.end(f"user {caller.principal.name} was removed, or its rights or limits were reduced")
            elif caller.has_unknown_secret or (caller.login.secret and not self._has_secret(caller.login)):
                caller.end("tokens or passwords have changed: log in again")


class ConnectedCaller:
    """The Caller of one connection to the client port."""

    def __init__(self, control: AccessControl, connection: ServerConnection) -> None:
        self._control = control
        self._connection: ServerConnection = weakref.proxy(connection)
        """It refers to this, and a node hardly ever collects cycles."""
        self._address = connection.peer_name
        self.login = control.login_by_certificate(certificate_of(connection.transport))
        self.principal: Principal | None = None
        """Its user, once the connection counts among those of that one."""
        self.owner = b""
        self.has_unknown_secret = False
        """Access is only observed, and it goes on as nobody."""
        self._is_logging_in = False
        self._timer = asyncio.get_running_loop().call_later(LOGIN_S_MAX, self._end_without_user)
        connection.at_end.append(self._on_closed)

    def admit(self, name: str, method: Method, params: list[object]) -> list[object]:
        """Runs for every request."""
        asked = method.needs
        assert asked is not None, name
        if not asked:
            return params
        control = self._control
        principal = self.principal or self._enter(name)
        written = method.written_key(self.owner, *params) if method.written_key and not control.audits_writes else None
        if not (written and principal and principal.rights.allow_writing(*written)):
            params = self._judged(name, method, asked if isinstance(asked, tuple) else tuple(asked(*params)), params)
        if principal and principal.user.rate_max and asked is not ANY_USER:  # else a client at its limit would not find the leader
            principal.count_request(control.now_ms(), name)
        return params

    def _judged(self, name: str, method: Method, needs: tuple[Permission, ...], params: list[object]) -> list[object]:
        control, principal = self._control, self.principal
        for need in needs:
            if principal is None or not principal.rights.allow(need) or need.action or control.audits_writes:
                control.judge(self._request(name), needs)
                break
        return params if principal is None or method.claim is None else method.claim(self.owner, *params)

    def may_read(self, group: str, start: bytes, end: bytes | None = None) -> bool:
        need = Permission(Verb.READ, group, start, start + b"\0" if end is None else end)
        return not self._control.is_required or (self.principal is not None and self.principal.rights.allow(need))

    async def log_in(self, user: str, secret: str) -> str:
        """By its certificate alone if there is no secret. Gives the user's name."""
        if self._is_logging_in:
            raise Overloaded("this connection is logging in already")
        if secret:
            self._is_logging_in = True
            try:
                self.login = await self._control.log_in(self._request("login"), self.login, user, secret)
            finally:
                self._is_logging_in = False
            self.has_unknown_secret = not self.login.user
        if self.principal is None:
            self._enter("login")
        return self.login.user

    def end(self, because: str) -> None:
        """Requests that have arrived already find no user."""
        self._leave()
        self._connection.close(because)

    def _enter(self, method: str) -> Principal | None:
        """Before anything else is looked at: who is no user learns nothing, not even which groups there are."""
        if not self._connection.is_open:
            raise Unavailable(self._connection.closed_because)
        control = self._control
        if control.is_required:
            principal = control.judge(self._request(method), ANY_USER)
        else:
            principal = control.principal(self.login.user) if control.knows_users else None
        if principal is not None:
            limit = principal.user.connections_max or control.connections_max
            if principal.connection_count >= limit:
                raise Overloaded(f"user {principal.name} is at its limit of {limit} connections to this node")
            principal.connection_count += 1
            self.principal, self.owner = principal, principal.owner
        return principal

    def _leave(self) -> None:
        if self.principal is not None:
            self.principal.connection_count -= 1
        self.principal, self.login = None, Login()

    def _request(self, method: str) -> Request:
        return Request(self.login.user, self._address, method)

    def _end_without_user(self) -> None:
        if self.principal is None and self._control.is_required:
            self._connection.close(f"no user has logged in within {LOGIN_S_MAX:g} s")

    def _on_closed(self) -> None:
        self._timer.cancel()
        self._leave()


def _reason(user: str, principal: Principal | None, need: Permission) -> str:
    if principal is not None:
        return f"user {user} may not {need}"
    return f"there is no user {user}; an administrator adds it with `quorate user add {user}`" if user else NO_USER
