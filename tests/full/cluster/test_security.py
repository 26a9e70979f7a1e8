"""TLS and users on real nodes, with `openssl` and `curl` as peers."""

import asyncio
import socket
import ssl
import subprocess
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import replace
from datetime import timedelta
from itertools import count
from pathlib import Path

import aiohttp
import pytest

from quorate import Credentials, connect
from quorate.cluster.local import LocalCluster
from quorate.cluster.security.tls import authority
from quorate.cluster.wire.stream import TLS_RECORD
from quorate.cluster.wire.tcp import split_address
from quorate.primitives.backends.interface import PREFIX
from tests.support.cluster.processes import running_cluster
from tests.support.cluster.secured_cluster import PASSWORD, add_shop, cluster, done, strangers, terminal, tool
from tests.support.terminal import Terminal
from tests.support.waiting import PATIENCE_S, wait_until

__all__ = ["cluster", "strangers", "terminal"]


def with_descendants(pid):
    children = subprocess.run([tool("ps"), "-o", "pid=", "--ppid", str(pid)], capture_output=True, timeout=60).stdout.split()
    return [pid, *(each for child in children for each in with_descendants(int(child)))]


@asynccontextmanager
async def load(cluster, credentials):
    """Writes and reads on a lease; the first that fails ends the test. Gives a function that waits for more of them."""
    progress, is_ending = asyncio.Event(), False

    async def work(key):
        for number in count(1):
            await client.put(key, str(number), lease=lease)
            assert number == (await client.get(key)).version
            progress.set()
            if is_ending:
                return

    async def more():
        progress.clear()
        await progress.wait()

    async with (
        connect(cluster.endpoints, credentials=credentials, timeout=PATIENCE_S, spread_reads=True) as client,
        client.lease(ttl=60) as lease,
        asyncio.TaskGroup() as tasks,
    ):
        for number in range(2):
            tasks.create_task(work(f"app/{lease.id}/{number}"))
        yield more
        await more()
        is_ending = True


@pytest.mark.failover
def test_curl_trusts_the_nodes_and_the_page_shows_all_of_them(cluster):
    def curl(path, *words):
        fixed = [tool("curl"), "--silent", "--noproxy", "*", "--write-out", "%{http_code}", "--cacert", cluster.credentials.authority]
        return subprocess.run([*fixed, *words, f"https://{cluster.http_address('n2')}{path}"], capture_output=True, text=True).stdout

    admin = ["--cert", cluster.credentials.certificate, "--key", cluster.record.certificates / "admin.key"]
    answers = [curl("/metrics"), curl("/"), curl("/", *admin, "-H", "Host: evil"), curl("/transactions", *admin, "-d", "a=b")]

    assert ["200", "401", "403", "415"] == [answer[-3:] for answer in answers]
    assert "follower" in curl("/", *admin)


@pytest.mark.failover
def test_commands_say_what_is_wrong_with_a_certificate(terminal, strangers):
    for command in (["status"], ["get", "x", "--timeout", "2"]):
        ended = terminal("--certificate", f"{strangers['ended']}.pem", *command)
        assert (3, True) == (ended.code, "certificate may have expired" in ended.out + ended.err), ended
    assert "is not trusted" in terminal("--authority", str(strangers["foreign"].with_name("authority.pem")), "status").out
    assert [0, 1] == [terminal("certificates", "show", *files).code for files in ([], [str(strangers["ended"].parent)])]


@pytest.mark.failover
def test_an_empty_or_misplaced_credential_is_an_error_and_does_not_fall_back_to_the_administrator(terminal):
    empty, misplaced = terminal("--token-file", "", "get", "x"), terminal("get", "x", "--token-file=shop.token")

    assert (2, True) == (empty.code, "--token-file is empty" in empty.err)
    assert (2, True) == (misplaced.code, "before the subcommand" in misplaced.err)


@pytest.mark.failover
def test_no_secret_is_in_the_process_list_while_commands_that_logged_in_with_one_run(terminal, cluster, tmp_path):
    """`quorate lock` starts further processes after it has read the secret, so it could pass that on to them."""
    done(terminal, f"role allow locking read,write --prefix {PREFIX}lock/")
    done(terminal, "user add script --role locking")
    done(terminal, "user password script", PASSWORD.encode() + b"\n")
    (token := tmp_path / "token").write_text(done(terminal, "user token script"))
    (password := tmp_path / "password").write_text(PASSWORD)
    logins = {"by-token": ["--token-file", str(token)], "by-password": ["--user", "script", "--password-file", str(password)]}
    pids = [cluster.pid(name) for name in cluster.names]
    with ExitStack() as stack:
        for name, login in logins.items():
            command = stack.enter_context(terminal.begin(*login, "lock", name, "--ttl", "300", "--", "sh", "-c", "echo $$; exec sleep 300"))
            stack.callback(command.terminate)
            child = command.stdout.readline()
            assert child, command.stderr.read()
            pids += with_descendants(command.pid)
            assert int(child) in pids
        shown = {file: file.read_bytes() for pid in pids for file in (Path(f"/proc/{pid}/cmdline"), Path(f"/proc/{pid}/environ"))}

    def files_with(text):
        return [file for file, content in shown.items() if text.encode() in content]

    assert files_with(str(token)) and files_with(str(password))
    assert ([], []) == (files_with(token.read_text().strip()), files_with(PASSWORD))


@pytest.mark.failover
def test_permissions_hold_without_a_quorum_and_a_node_that_missed_a_removal_is_named_and_refuses_logins(terminal, cluster):
    stays, goes = add_shop(terminal, "stays"), add_shop(terminal, "goes")
    done(terminal, "put app/x 1")
    done(terminal, "--group _access snapshot n3")

    def reads(token, node):
        who = f"--authority {cluster.credentials.authority} --token-file {token}"
        return terminal(*f"{who} get app/x -c local -t 3 -e {cluster.client_address(node)}".split()).code

    cluster.stop("n3")
    removed = terminal("user", "remove", "goes")
    cluster.kill("n2")
    assert (4, True) == (removed.code, "not confirmed by n3\n" in removed.err), removed
    assert [0, 5] == [reads(stays, "n1"), reads(goes, "n1")]
    cluster.kill("n1")
    cluster.start("n3")
    wait_until(lambda: (status := cluster.statuses()["n3"]) and "_access" in status.groups, "n3 hosts its groups")
    assert 3 == reads(goes, "n3")


def begin_handshakes(address, count):
    """Starts all handshakes at once, at almost no cost to this process. Returns the first bytes of the answers."""
    outgoing = ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="localhost").do_handshake()
    hello, callers = outgoing.read(), []
    with ExitStack() as stack:
        for _ in range(count):
            callers.append(stack.enter_context(socket.create_connection(split_address(address), timeout=60)))
            callers[-1].sendall(hello)
        return {caller.recv(1) for caller in callers}


@pytest.mark.failover
async def test_certificate_renewals_and_a_connection_burst_cause_no_failure_or_election(cluster, tmp_path):
    directory, credentials, endpoints = cluster.record.certificates, cluster.credentials, cluster.endpoints
    async with load(cluster, credentials) as more, AsyncExitStack() as crowd:
        await more()
        term = cluster.status(cluster.wait_leader(), timeout_s=PATIENCE_S).groups["default"].term
        for days in range(400, 405):
            for file in authority.create(
                tmp_path, nodes={name: ["127.0.0.1"] for name in cluster.names}, life=timedelta(days), signed_by=directory
            ):
                file.replace(directory / file.name)
                async with connect(endpoints, credentials=credentials, timeout=PATIENCE_S) as client:
                    await client.get("x")
        leader = cluster.client_address(cluster.wait_leader())
        assert {TLS_RECORD[:1]} == await asyncio.to_thread(begin_handshakes, leader, 400)
        for _ in range(20):  # on a busy machine this process could not serve 400 handshakes of its own in time
            await asyncio.gather(*(crowd.enter_async_context(connect(leader, credentials=credentials, timeout=60)) for _ in range(20)))

        [(_, ends)] = authority.read(directory / "n1.pem")
        assert ends.timestamp() == cluster.call("n1", "security", timeout_s=10)["ends_unix_s"]["certificate"]
        assert term == cluster.status(cluster.wait_leader(), timeout_s=10).groups["default"].term


async def test_security_is_turned_on_under_load_and_no_request_fails(tmp_path):
    async def restart_each(tls, access, more):
        cluster.configure_all({"tls": {"mode": tls}, "access": {"mode": access}})
        for name in cluster.names:
            await asyncio.to_thread(cluster.restart, name)
            await asyncio.to_thread(cluster.wait_ready, name)
            await more()

    terminal = Terminal(tmp_path / "cluster")
    with running_cluster(terminal.directory) as cluster:
        cluster.secure()
        async with load(cluster, Credentials()) as more:
            await restart_each("both", "observe", more)
            token = await asyncio.to_thread(add_shop, terminal)
        assert {""} == {each["user"] for each in terminal.json("access", "refused")}
        async with load(cluster, replace(cluster.credentials, certificate=None, token_file=token, accepts_plain=False)) as more:
            await restart_each("required", "required", more)

        assert [] == terminal.json("access", "refused")
        assert 5 == terminal("get", "app/x", "--endpoints", cluster.endpoints).code


async def test_the_fault_proxy_sees_the_frames_of_tls_peers_and_cuts_off_their_leader(tmp_path):
    with LocalCluster.create(tmp_path / "cluster", proxied=True) as cluster:
        cluster.secure()
        cluster.start()
        leader, proxy = cluster.wait_leader(), cluster.record.proxy
        cluster.wait_ready()
        done(Terminal(cluster.directory.path), "chaos isolate leader")
        successor = cluster.wait_leader(other_than=leader)
        done(Terminal(cluster.directory.path), "chaos heal")

        async with connect(
            [address for link, address in proxy.ports.items() if "client" in link],
            credentials=cluster.credentials,
            only_given=True,
            timeout=30,
        ) as client:
            assert 1 == (await client.put("x", successor)).revision
        async with aiohttp.request("GET", f"http://{proxy.control}/links") as answer:
            links = await answer.text()
        assert "Append" in links and "encrypted" in links


def test_a_permission_for_an_unknown_group_is_granted_with_a_warning(terminal, cluster):
    mistyped, right = (terminal("role", "allow", "early", "read", "--prefix", "", "--group", group) for group in ("defualt", "default"))
    done(terminal, "role remove early")

    assert (0, 0) == (mistyped.code, right.code)
    assert (True, False) == ("no group 'defualt'" in mistyped.err, "no group" in right.err)
