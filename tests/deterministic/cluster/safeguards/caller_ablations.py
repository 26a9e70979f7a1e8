"""The rules of passwords, limits, `observe` and the HTTP port, each removed by replacing one function or constant."""

import hashlib
import hmac

from quorate.cluster.http import guard
from quorate.cluster.http.guard import HttpGuard
from quorate.cluster.http.server import AdminServer
from quorate.cluster.kv import permissions, watches
from quorate.cluster.node.rpc import log_permissions
from quorate.cluster.node.security import NodeSecurity
from quorate.cluster.security.access import secrets
from quorate.cluster.security.access.audit import Audit
from quorate.cluster.security.access.control import AccessControl, ConnectedCaller, Login, Principal
from quorate.cluster.security.access.secrets import PasswordChecker
from tests.deterministic.cluster.safeguards.http_campaign import HttpCampaign
from tests.deterministic.cluster.safeguards.limits_campaign import LimitsCampaign
from tests.deterministic.cluster.safeguards.observe_campaign import ObserveCampaign
from tests.deterministic.cluster.safeguards.password_campaign import PasswordCampaign
from tests.support.cluster.safeguards.campaign import Ablation

_matches, _log_in, _refuse = PasswordChecker.matches, AccessControl.log_in, AccessControl._refuse
_has_secret, _look_up, _secure = AccessControl._has_secret, AccessControl._look_up, NodeSecurity.__init__
_count_request, _check, _check_change = Principal.count_request, HttpGuard.check, HttpGuard._check_change


async def proven_for_anybody(checker, password, digest):
    keyed = hmac.digest(checker._key, password.encode(), "sha256")
    return any(each.endswith(keyed) for each in checker._verified) or await _matches(checker, password, digest)


async def without_a_second_look(access, user, secret):
    login = Login(user, access._caught_up().users[user].password)
    return login if await access._passwords.matches(secret, login.secret) else Login()


def any_former_password(access, login):
    return len(login.secret) > hashlib.sha256().digest_size or _has_secret(access, login)


def previous_user(access, request, known, user, secret):
    return _log_in(access, request, Login(), user, secret)


def readable(password, salt):
    return salt + password.encode().ljust(secrets.DIGEST_BYTES)


def without_limit_of_connections(access, name):
    found = _look_up(access, name)
    return found and (found[0]._replace(connections_max=0), found[1])


def with_all_connections(node_security, node, config, connections_max):
    _secure(node_security, node, config, 2 * connections_max)


def one_rate_for_all(principal, now_ms, method=""):
    _count_request(principal, now_ms)


def always_enforced(access, request, reason, *, need=None, is_enforced=False):
    _refuse(access, request, reason, need=need, is_enforced=True)


def never_enforced(access, request, reason, *, need=None, is_enforced=False):
    _refuse(access, request, reason, need=need)


def as_if_encrypted(http_guard, request, path):
    return _check(http_guard, request.clone(scheme="https"), path)


def as_if_json(http_guard, request):
    _check_change(http_guard, request.clone(headers={**request.headers, "Content-Type": "application/json"}))


def ready_with_its_reason(server):
    ready, detail = server._ready()
    return ready, {"ready": ready, "detail": detail}


async def anybody(*_):
    return Login()


ABLATIONS = {
    PasswordCampaign.run: {
        "ProvenForAnybody": Ablation(
            "Verified passwords are cached per user",
            [PasswordChecker],
            "matches",
            proven_for_anybody,
            1,
            "served without the password: login",
        ),
        "ChangedWhileChecked": Ablation(
            "A password that changes during verification is refused",
            [AccessControl],
            "_login_by_secret",
            without_a_second_look,
            1,
            "served without the password",
        ),
        "FormerPasswordStays": Ablation(
            "Changing a password closes the connections that used it",
            [AccessControl],
            "_has_secret",
            any_former_password,
            1,
            "served without the password",
        ),
        "TwoUsersAtOnce": Ablation(
            "The certificate and the token or password must identify the same user",
            [AccessControl],
            "log_in",
            previous_user,
            1,
            "two users on one connection",
        ),
        "PasswordInTheLog": Ablation("Only password digests are stored", [secrets], "_salted", readable, 1, "secret stored"),
        "AnyNumberOfChecks": Ablation("At most 32 passwords await verification", [secrets], "CHECKS_MAX", 1_000, 1, "unbounded queue"),
    },
    LimitsCampaign.run: {
        "ConnectionsUnlimited": Ablation(
            "Each user's connections are limited",
            [AccessControl],
            "_look_up",
            without_limit_of_connections,
            0,
            "too many connections: shop",
        ),
        "RateUnlimited": Ablation(
            "Each user's request rate is limited", [Principal], "count_request", lambda *_: None, 0, "too many requests"
        ),
        "RenewalsCounted": Ablation(
            "Lease renewals are rate-limited separately from other requests",
            [Principal],
            "count_request",
            one_rate_for_all,
            0,
            "renewal starved",
        ),
        "TakesAllConnections": Ablation(
            "By default, a user may hold at most half of the connections",
            [NodeSecurity],
            "__init__",
            with_all_connections,
            0,
            "too many connections: mail",
        ),
        "TakesAllSessions": Ablation(
            "By default, a user may hold at most half of the sessions",
            [log_permissions],
            "SESSIONS_PER_USER_MAX",
            log_permissions.SESSIONS_MAX,
            0,
            "pool exhausted: sessions",
        ),
        "TakesAllLeases": Ablation(
            "By default, a user may hold at most half of the leases",
            [permissions],
            "LEASES_PER_USER_MAX",
            permissions.LEASES_MAX,
            0,
            "pool exhausted: leases",
        ),
        "TakesAllWatches": Ablation(
            "By default, a user may hold at most half of the watches",
            [watches],
            "WATCHES_PER_USER_MAX",
            watches.WATCHERS_MAX,
            0,
            "pool exhausted: watches",
        ),
        "StrangerStays": Ablation(
            "Unauthenticated connections are closed", [ConnectedCaller], "_end_without_user", lambda _: None, 0, "anonymous connection kept"
        ),
    },
    ObserveCampaign.run: {
        "ObserveRefuses": Ablation(
            "`observe` lets requests through", [AccessControl], "_refuse", always_enforced, 0, "refused while observing"
        ),
        "ObserveListsNothing": Ablation(
            "`observe` lists what `required` would refuse", [Audit], "refused", lambda *_, **__: None, 0, "refusal not listed"
        ),
        "ObserveOpensUsers": Ablation(
            "`observe` still protects users and roles", [AccessControl], "_refuse", never_enforced, 0, "served without permission"
        ),
    },
    HttpCampaign.run: {
        "HttpForAnybody": Ablation(
            "Only the health probes and `/metrics` are served without authorization",
            [HttpGuard],
            "_check_user",
            anybody,
            0,
            "served without permission",
        ),
        "HttpWithoutTls": Ablation(
            "Only the health probes are served without TLS", [HttpGuard], "check", as_if_encrypted, 0, "served without TLS"
        ),
        "AnyHost": Ablation("An unknown `Host` is refused", [HttpGuard], "_check_host", lambda *_: None, 0, "served under another name"),
        "AnyOrigin": Ablation(
            "Cross-origin requests cannot make changes", [guard], "_is_allowed_origin", lambda *_: True, 0, "served to another site"
        ),
        "FormsChange": Ablation("HTML forms cannot make changes", [HttpGuard], "_check_change", as_if_json, 0, "served to a form"),
        "ProbesTellWhy": Ablation(
            "Health probes do not reveal the reason for their result",
            [AdminServer],
            "_is_ready",
            ready_with_its_reason,
            0,
            "probe reveals the reason",
        ),
    },
}
