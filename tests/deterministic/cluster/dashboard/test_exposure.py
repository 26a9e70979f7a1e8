"""The HTTP port shows keys to no caller that might be unable to reach the client port."""

from types import SimpleNamespace

import pytest

from quorate.cluster.http.guard import HttpGuard
from quorate.cluster.security.access.audit import Audit
from quorate.cluster.security.access.control import AccessControl
from quorate.cluster.wire.permissions import OPERATOR, Permission, Verb
from quorate.errors import Forbidden

LOCAL = {"remote": "127.0.0.1", "here": "127.0.0.1"}
REMOTE = {"remote": "192.0.2.9", "here": "192.0.2.1"}


async def caller_of(*, remote, here, client="0.0.0.0", mode="open", show_keys="auto", **headers):
    settings = {"administrators": ["ada"], "audits_writes": False, "is_node": None, "now_ms": lambda: 0, "connections_max": 1}
    access = AccessControl(is_required=mode == "required", audit=Audit("n1", lambda: 0), **settings)
    access.login_by_certificate = lambda shown: SimpleNamespace(user="ada", secret=b"")
    guard = HttpGuard({"proxy.example"}, access=None if mode == "open" else access, show_keys=show_keys, client_hosts=lambda: [client])
    transport = SimpleNamespace(get_extra_info={"sockname": (here, 7201)}.get)
    headers = {"Host": f"[{here}]:7201" if ":" in here else f"{here}:7201"} | {
        name.replace("_", "-"): text for name, text in headers.items()
    }
    return await guard.check(SimpleNamespace(method="GET", remote=remote, transport=transport, headers=headers), "/dashboard/keys")


@pytest.mark.parametrize(
    "request_",
    [
        LOCAL | {"client": "127.0.0.1"},
        LOCAL | {"Host": "localhost:9000"},
        {"remote": "::1", "here": "::1"},
        {"remote": "192.0.2.1", "here": "192.0.2.1"},
        REMOTE | {"mode": "required"},
        REMOTE | {"mode": "required", "client": "192.0.2.1"},
        REMOTE | {"show_keys": "always"},
    ],
    ids=str,
)
async def test_keys_are_shown(request_):
    caller = await caller_of(**request_)
    caller.check([Permission(Verb.READ, "default")])

    assert [(b"", b"")] == caller.readable("default")


@pytest.mark.parametrize(
    "request_",
    [
        REMOTE,
        REMOTE | {"client": "127.0.0.1"},
        REMOTE | {"Host": "localhost"},
        REMOTE | {"mode": "observe"},
        REMOTE | {"mode": "required", "client": "127.0.0.1"},
        REMOTE | {"mode": "required", "client": "198.51.100.1"},
        LOCAL | {"Host": "proxy.example"},
        LOCAL | {"X_Forwarded_For": "192.0.2.9"},
        LOCAL | {"mode": "required", "client": "127.0.0.1", "Forwarded": "for=192.0.2.9"},
        LOCAL | {"show_keys": "never"},
    ],
    ids=str,
)
async def test_keys_are_hidden_even_from_an_administrator_and_the_overview_is_not(request_):
    caller = await caller_of(**request_)
    caller.check(OPERATOR)

    with pytest.raises(Forbidden, match=r"http\.show_keys"):
        caller.check([Permission(Verb.READ, "default")])
    assert [] == caller.readable("default")
