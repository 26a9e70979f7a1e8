"""The HTTP port serves other machines only with users or `insecure`, and shows keys only to callers that can reach the client port."""

from types import SimpleNamespace

import pytest

from quorate.cluster.http.guard import HttpGuard, NotAllowed
from quorate.cluster.security.access.audit import Audit
from quorate.cluster.security.access.control import AccessControl
from quorate.cluster.wire.permissions import OPERATOR, Permission, Verb
from quorate.errors import Forbidden

LOCAL = {"remote": "127.0.0.1", "here": "127.0.0.1"}
REMOTE = {"remote": "192.0.2.9", "here": "192.0.2.1"}


async def caller_of(*, remote, here, client="0.0.0.0", mode="open", show_keys="auto", insecure=True, path="/dashboard/keys", **headers):
    settings = {"administrators": ["ada"], "audits_writes": False, "is_node": None, "now_ms": lambda: 0, "connections_max": 1}
    access = AccessControl(is_required=mode == "required", audit=Audit("n1", lambda: 0), **settings)
    access.login_by_certificate = lambda shown: SimpleNamespace(user="ada", secret=b"")
    access = None if mode == "open" else access
    guard = HttpGuard({"proxy.example"}, access=access, show_keys=show_keys, client_hosts=lambda: [client], insecure=insecure)
    transport = SimpleNamespace(get_extra_info={"sockname": (here, 7201)}.get)
    headers = {"Host": f"[{here}]:7201" if ":" in here else f"{here}:7201"} | {
        name.replace("_", "-"): text for name, text in headers.items()
    }
    return await guard.check(SimpleNamespace(method="GET", remote=remote, transport=transport, headers=headers), path)


@pytest.mark.parametrize("mode", ["open", "observe"])
@pytest.mark.parametrize("request_", [REMOTE, REMOTE | {"Host": "localhost"}, REMOTE | {"remote": "127.0.0.6"}], ids=str)
async def test_without_users_other_machines_get_only_the_probes_and_metrics(request_, mode):
    for path in ("/health", "/ready", "/metrics"):
        await caller_of(**request_, mode=mode, insecure=False, path=path)
    with pytest.raises(NotAllowed, match="insecure = true"):
        await caller_of(**request_, mode=mode, insecure=False, show_keys="always")
    assert await caller_of(**request_, mode="required", insecure=False)
    assert await caller_of(**LOCAL, mode=mode, insecure=False)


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
