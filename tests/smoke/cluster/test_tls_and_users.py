"""TLS at every port as openssl sees it, and users managed from the command line."""

import subprocess
from pathlib import Path

import pytest

from quorate.cluster.wire.dispatch import pack
from tests.support.cluster.secured_cluster import PASSWORD, add_shop, cluster, done, strangers, terminal, tool
from tests.support.waiting import wait_until

__all__ = ["cluster", "strangers", "terminal"]


@pytest.mark.full
@pytest.mark.failover
def test_each_port_accepts_or_refuses_openssl_according_to_its_certificate(cluster, strangers):
    node = cluster.record.nodes["n1"]
    hello = [5, cluster.record.cluster, "n2", "n1", 1, "disk", [], node.peer, "raft", {}]
    ports = {  # invalid input makes the node close the connection
        node.client: (pack((0, 1, "status", [])) + b"\xc1", b"Forbidden", b"uptime_ms"),
        node.http: (b"GET / HTTP/1.0\r\nHost: localhost\r\n\r\n", b"401 Unauthorized", b"200 OK"),
        node.peer: (pack((0, 0, "hello", hello)), b"", b"presented a certificate for user admin"),
    }
    for address, (request, to_nobody, to_user) in ports.items():
        for kind, name in strangers.items():
            words = [tool("openssl"), "s_client", "-connect", address, "-quiet", "-verify_return_error", "-x509_strict"]
            words += ["-CAfile", cluster.credentials.authority, *(["-cert", f"{name}.pem", "-key", f"{name}.key"] if name else [])]
            answer = subprocess.run(words, input=request, capture_output=True, timeout=60).stdout
            expected = {"no": to_nobody, "a user's": to_user}.get(kind)

            assert expected in answer if expected else not answer, (address, kind, answer)
    wait_until(lambda: "certificate has expired" in cluster.log_path("n1").read_text(), "n1 logs the expired certificate")


@pytest.mark.failover
@pytest.mark.every_engine
def test_users_are_managed_by_commands_and_no_secret_is_kept_anywhere(terminal, cluster, tmp_path):
    token = add_shop(terminal)
    (password := tmp_path / "password").write_text(PASSWORD)
    done(terminal, "user password shop", PASSWORD.encode() + b"\n")
    done(terminal, "user limit shop --connections 100 --rate 5000")
    done(terminal, f"--token-file {token} put app/x 1")
    done(terminal, f"--user shop --password-file {password} get app/x")
    done(terminal, "--group _access snapshot")
    backups = [done(terminal, f"backup {terminal.directory}/{name}") for name in ("plain --without-users", "whole")]

    assert [False, True] == ["_access" in reported for reported in backups]
    assert [5, 5] == [terminal("--token-file", str(token), *words).code for words in (["status"], ["user", "list"])]
    assert "user shop is not allowed to administer" in terminal("--token-file", str(token), "user", "list").err
    assert [0, 1] == [terminal("access", "check", "shop", "write", key).code for key in ("app/x", "x")]
    assert "user shop is not allowed to operate" in done(terminal, "access refused")
    assert "shop app yes 1 100 5000" in " ".join(done(terminal, "user list").split())
    for file in filter(Path.is_file, terminal.directory.rglob("*")):
        content = file.read_bytes()
        assert PASSWORD.encode() not in content and token.read_bytes().strip() not in content, file


@pytest.mark.full
def test_a_user_loses_a_permission_with_the_role_and_when_it_is_revoked(terminal):
    def may_write() -> list[str]:
        return [key for key in ("app/x", "logs/x") if terminal("access", "check", "shop", "write", key).code == 0]

    add_shop(terminal)
    done(terminal, "role allow logger write --prefix logs/")
    done(terminal, "user roles shop logger")
    assert ["logs/x"] == may_write()
    assert "logs/" in done(terminal, "role list") and '"logs/"' in done(terminal, "role list --json")

    done(terminal, "role revoke logger write --prefix logs/")
    assert [] == may_write()
    assert "logs/" not in done(terminal, "role list")
