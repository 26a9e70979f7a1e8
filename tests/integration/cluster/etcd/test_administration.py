"""Users, roles, snapshots, hashes, metrics and the TLS options of the etcd port."""

import asyncio
import hashlib
import socket
import ssl
from datetime import UTC, datetime, timedelta
from io import BytesIO

import httpx
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from prometheus_client.parser import text_string_to_metric_families

from quorate.cluster.backup.verification import verify
from quorate.cluster.etcd import maintenance, status
from quorate.cluster.etcd.messages import pb
from quorate.cluster.etcd.status import Code
from quorate.cluster.etcd.users import Users
from quorate.cluster.security.access.changes import Change
from quorate.cluster.security.access.grants import Grant
from quorate.cluster.security.tls.credentials import files_of
from quorate.cluster.storage.errors import DamagedBackup
from quorate.cluster.wire.permissions import Verb
from quorate.cluster.wire.tcp import split_address
from quorate.errors import Forbidden
from tests.support.etcd.secured import secured_etcd
from tests.support.secured import may
from tests.support.waiting import PATIENCE_S, until

APP, NO_PASSWORD = {"key": b"app/", "range_end": b"app0"}, {"no_password": True}


@pytest.fixture
async def cluster(tmp_path):
    async with secured_etcd(tmp_path) as made:
        made.ada = made.caller(certificate="ada")
        yield made


def context_of(cluster, user=None):
    return files_of(cluster.credentials(user)).load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))


async def test_users_and_roles_are_quorates_own_and_concurrent_changes_are_all_kept(cluster):
    ada, others = cluster.ada, [Grant(Verb.COMPACT, "default"), *may("write", "app/", group="orders")]
    await ada("UserAdd", name="shop", options=NO_PASSWORD)
    await asyncio.gather(*(ada("RoleAdd", name=role) for role in "abcd"))
    await asyncio.gather(*(ada("UserGrantRole", user="shop", role=role) for role in "abcd"))
    await cluster.change(Change.ALLOW, "a", others)
    for kind in ("READWRITE", "READ"):
        await ada("RoleGrantPermission", name="a", perm=APP | {"permType": kind})
    await ada("RoleGrantPermission", name="b", perm={"key": b"\0", "range_end": b"\0"})
    await ada("RoleDelete", role="c")
    await ada("UserRevokeRole", name="shop", role="d")

    users, roles = await cluster.access.read()
    assert ("a", "b") == users["shop"].roles
    assert {"a": sorted(others + may("read", "app/")), "b": may("read"), "d": []} == roles
    assert [pb.Permission(**APP)] == list((await ada("RoleGet", role="a")).perm)


async def test_a_request_without_an_equivalent_is_refused_and_changes_nothing(cluster):
    await cluster.add("root", may("read", "app/"))
    before = await cluster.access.read()
    for reason, method, fields in [
        ("12 to 1024 characters", "UserAdd", {"name": "shop", "password": "short"}),
        ("bcrypt", "UserAdd", {"name": "shop", "hashedPassword": "x"}),
        ("ASCII letters", "UserAdd", {"name": "node:n1", "options": NO_PASSWORD}),
        ("access.administrators", "UserDelete", {"name": "ada"}),
        ("without the permission administer", "UserGrantRole", {"user": "root", "role": "root"}),
        ("contains no key", "RoleGrantPermission", {"name": "root"}),
        ("contains no key", "RoleGrantPermission", {"name": "root", "perm": {"key": b"b", "range_end": b"a"}}),
        ("permType", "RoleGrantPermission", {"name": "root", "perm": APP | {"permType": -1}}),
        ("does not have root role", "AuthEnable", {}),
    ]:
        assert reason in (await cluster.ada.error(method, **fields))[1]
    assert before == await cluster.access.read()


async def test_an_administrator_who_gives_up_the_role_gets_the_response_and_is_then_disconnected(cluster):
    await cluster.ada("UserAdd", name="eve", options=NO_PASSWORD)
    await cluster.ada("UserGrantRole", user="eve", role="root")

    await cluster.caller(certificate="eve")("UserRevokeRole", name="eve", role="root")

    await until(lambda: [1] == [each.value for each in cluster.node.samples() if each.name == "quorate_etcd_connections"])
    assert status.PERMISSION_DENIED == await cluster.caller(certificate="eve").error("UserList")


async def test_observe_mode_neither_reports_success_in_enabling_nor_lets_anonymous_callers_administer(tmp_path):
    async with secured_etcd(tmp_path, "observe") as cluster:
        assert "access.mode" in (await cluster.caller(certificate="ada").error("AuthEnable"))[1]
        for method in ("RoleAdd", "UserGet", "Snapshot"):
            assert status.PERMISSION_DENIED == await cluster.caller().error(method)


async def test_a_snapshot_is_a_backup_with_users_and_has_the_trailer_of_etcd(cluster):
    await cluster.add("shop", [])
    revision = (await cluster.ada("Put", key=b"k", value=bytes(300_000))).header.revision
    async with cluster.ada.stream("Snapshot", timeout_s=PATIENCE_S) as stream:
        await stream.send(pb.SnapshotRequest(), is_last=True)
        responses = [await stream.receive()]
        while responses[-1].remaining_bytes:
            responses.append(await stream.receive())
    data = b"".join(response.blob for response in responses)

    assert (32, hashlib.sha256(data[:-32]).digest()) == (len(data) % 512, data[-32:])
    contents = verify(BytesIO(data).read, "snapshot").contents
    assert (1, revision, []) == (contents.user_count, contents.revisions["default"], contents.missing_groups)
    for damaged in (data[:-1], data + b"\0", data[:-32] + bytes(32)):
        with pytest.raises(DamagedBackup):
            verify(BytesIO(damaged).read, "snapshot")
    await until(lambda: cluster.node.opened.directory.last_backup_unix_ms)


async def test_snapshots_that_are_not_read_are_bounded_and_release_the_state(cluster, monkeypatch):
    for number in range(4):
        await cluster.ada("Put", key=b"%d" % number, value=bytes(400_000))
    waiting, store = [], cluster.node.replica("default").machine.store
    monkeypatch.setattr(maintenance, "room", lambda call: waiting.append(call) or asyncio.Event().wait())
    callers = [cluster.caller(certificate="ada") for _ in range(maintenance.READERS_MAX)]
    calls = [asyncio.create_task(each.call("Snapshot", pb.SnapshotRequest(), timeout_s=PATIENCE_S)) for each in callers]
    await until(lambda: len(calls) == len(waiting) == len(store.views))
    assert status.TOO_MANY_REQUESTS == await cluster.ada.error("Snapshot")

    for caller in callers:
        caller.close()
    await asyncio.gather(*calls, return_exceptions=True)
    await until(lambda: not store.views)
    assert 0 == cluster.node.opened.directory.last_backup_unix_ms


async def test_the_hash_of_a_revision_stays_the_same_until_it_is_compacted(cluster):
    ada, seen = cluster.ada, {}
    for method, key in (("Put", b"a"), ("Put", b"b"), ("Put", b"a"), ("DeleteRange", b"b")):
        revision = (await ada(method, key=key)).header.revision
        seen[revision] = (await ada("HashKV")).hash

    assert len(seen) == len(set(seen.values()))
    assert seen == {each: (await ada("HashKV", revision=each)).hash for each in seen}
    await ada("Compact", revision=revision)
    _, hashed = await cluster.json("/v3/maintenance/hashkv", {}, Authorization=(await cluster.add("ops", [Grant(Verb.OPERATE)])).token)
    assert (seen[revision], str(revision)) == (hashed["hash"], hashed["compact_revision"])
    assert [status.COMPACTED, status.FUTURE_REVISION] == [await ada.error("HashKV", revision=revision + step) for step in (-1, 1)]
    assert [] == cluster.node.replica("default").machine.store.views


async def test_the_metrics_have_the_names_and_labels_of_etcds_alerts(cluster):
    await cluster.ada("Put", key=b"k")
    assert Code.NOT_FOUND == (await cluster.ada.error("Put", key=b"k", lease=9))[0]
    await cluster.json("/v3/kv/put", {})
    async with httpx.AsyncClient(verify=context_of(cluster), trust_env=False) as http:
        text = (await http.get(f"https://{cluster.endpoint()}/metrics", headers={"Host": "etcd.example"})).text

    values = {each.name: each.value for family in text_string_to_metric_families(text) for each in family.samples}
    assert [1, 1, 0] == [values[f"etcd_server_{name}"] for name in ("has_leader", "leader_changes_seen_total", "proposals_failed_total")]
    assert 0 < values["etcd_mvcc_db_total_size_in_bytes"] < values["etcd_server_quota_backend_bytes"]
    assert values["etcd_disk_wal_fsync_duration_seconds_bucket"] > 0
    for code in ("OK", "NotFound", "InvalidArgument"):
        assert f'handled_total{{grpc_code="{code}",grpc_method="Put",grpc_service="etcdserverpb.KV",grpc_type="unary"}} 1\n' in text


def reissue_for_eve(directory, *common_names, uri=None):
    """Replaces eve's certificate with one like kubeadm's, which has only a subject."""
    signer, key = (serialization.load_pem_private_key((directory / f"{name}.key").read_bytes(), None) for name in ("authority", "eve"))
    issuer, now = x509.load_pem_x509_certificate((directory / "authority.pem").read_bytes()).subject, datetime.now(UTC)
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name) for name in common_names])
    builder = x509.CertificateBuilder(issuer, subject, key.public_key(), 1, now - timedelta(1), now + timedelta(1))
    if uri:
        builder = builder.add_extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(uri)]), critical=False)
    (directory / "eve.pem").write_bytes(builder.sign(signer, hashes.SHA256()).public_bytes(serialization.Encoding.PEM))


def connect_with_tls_1_2(address, context, session=None):
    """Returns the session of a connection that was served."""
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    plain = socket.create_connection(split_address(address), PATIENCE_S)
    with plain, context.wrap_socket(plain, server_hostname="127.0.0.1", session=session) as connection:
        assert bool(session) == connection.session_reused
        connection.sendall(b"GET /version HTTP/1.0\r\nHost: localhost\r\n\r\n")
        if not b"".join(iter(lambda: connection.recv(4_096), b"")):
            raise ConnectionResetError
        session = connection.session
        connection.unwrap()
        return session


async def test_the_common_name_and_tls_1_2_are_off_by_default(cluster):
    reissue_for_eve(cluster.directory, "ada")

    assert status.USER_EMPTY == await cluster.caller(certificate="eve").error("Status")
    with pytest.raises(OSError):
        await asyncio.to_thread(connect_with_tls_1_2, cluster.endpoint(), context_of(cluster))


async def test_the_common_name_names_a_user_only_on_the_etcd_port_and_only_if_nothing_else_does(tmp_path):
    async with secured_etcd(tmp_path, etcd={"user_from_common_name": True}) as cluster:
        token = (await cluster.add("shop", [])).token
        for expected, names, uri in [
            (status.USER_EMPTY, ["node:n1"], None),
            (status.USER_EMPTY, ["ada", "shop"], None),
            (status.PERMISSION_DENIED, ["ada"], "quorate:user:shop"),
            (None, ["ada"], None),
        ]:
            reissue_for_eve(cluster.directory, *names, uri=uri)
            assert expected == await cluster.caller(certificate="eve").error("Put", key=b"k")

        assert status.PERMISSION_DENIED == await cluster.caller(token, certificate="eve").error("Put", key=b"k")
        with pytest.raises(Forbidden):
            await cluster.client(cluster.credentials("eve"))


async def test_tls_1_2_is_allowed_only_on_the_etcd_port_and_a_session_does_not_outlive_its_certificate(tmp_path, monkeypatch):
    async with secured_etcd(tmp_path, etcd={"allow_tls_1_2": True}) as cluster:
        reissue_for_eve(cluster.directory, "eve")
        context = context_of(cluster, "eve")
        session = await asyncio.to_thread(connect_with_tls_1_2, cluster.endpoint(), context)
        await asyncio.to_thread(connect_with_tls_1_2, cluster.endpoint(), context, session)
        contexts = cluster.node.security.tls.contexts()
        assert ssl.TLSVersion.TLSv1_3 == contexts.for_clients.minimum_version == contexts.for_peers.minimum_version

        monkeypatch.setattr(cluster.node.security.tls, "_unix_s", (datetime.now(UTC) + timedelta(2)).timestamp)
        with pytest.raises(OSError):
            await asyncio.to_thread(connect_with_tls_1_2, cluster.endpoint(), context, session)


async def test_a_change_that_is_cancelled_behind_another_is_not_applied(cluster, monkeypatch):
    calls, is_released, apply = [], asyncio.Event(), Users._apply

    async def apply_later(users, call, command):
        calls.append(call)
        await is_released.wait()
        await apply(users, call, command)

    monkeypatch.setattr(Users, "_apply", apply_later)
    impatient = cluster.caller(certificate="ada")
    adding = asyncio.gather(impatient("RoleAdd", name="cancelled"), return_exceptions=True)
    await until(lambda: calls)
    calls[0].abort(status.RpcError(Code.DEADLINE_EXCEEDED, "context deadline exceeded"))
    await adding
    is_released.set()
    await cluster.ada("RoleAdd", name="wanted")

    assert ["wanted"] == (await cluster.ada("RoleList")).roles
