"""`quorate import` between an etcd with TLS and users, and real nodes with groups, users and a quota."""

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from quorate.cli.exits import Exit
from quorate.cluster.etcd.client import EtcdClient, tls_context
from quorate.cluster.etcd.importing.planning import Existing, make_plan, substitute_id
from quorate.cluster.etcd.importing.source import Source
from quorate.cluster.etcd.importing.writing import Writer
from quorate.cluster.etcd.messages import pb
from quorate.cluster.security.tls.contexts import TlsFiles
from quorate.cluster.wire.tcp import split_address
from tests.support.cli.command import Command, quorate, served, typed
from tests.support.cluster.processes import running_cluster
from tests.support.company_certificates import issue, save
from tests.support.etcd.servers import Etcdctl, running_etcd
from tests.support.etcd.sources import QUICK, Filler, etcd, shared_etcd, tls_flags
from tests.support.secured import may, secured
from tests.support.waiting import PATIENCE_S, until

__all__ = ["etcd", "quorate", "served", "shared_etcd", "typed"]


@pytest.fixture
def files(tmp_path: Path) -> TlsFiles:
    return TlsFiles.in_directory(tmp_path / "certificates", "importer")


@pytest.fixture
def secured_etcd(tmp_path: Path, files: TlsFiles) -> Iterator[tuple[str, Etcdctl]]:
    """An etcd without a JSON gateway that requires a client certificate. Ada may read `app/`. The etcdctl logs in as root."""
    with running_etcd(tmp_path / "etcd", QUICK | tls_flags(files.authority.parent) | {"enable-grpc-gateway": "false"}) as address:
        flags = f"--cacert={files.authority}", f"--cert={files.certificate}", f"--key={files.key}"
        for command in (
            "put app/a 1",
            "put other 2",
            "user add root:root-secret",
            "user add ada:ada-secret",
            "role add reader",
            "role grant-permission reader read app/ --prefix",
            "user grant-role ada reader",
            "auth enable",
        ):
            Etcdctl(f"https://{address}", *flags)(*command.split())
        yield address, Etcdctl(f"https://{address}", *flags, "--user=root:root-secret")


def test_each_missing_or_wrong_credential_is_explained_and_the_right_ones_work(
    tmp_path: Path, secured_etcd: tuple[str, Etcdctl], files: TlsFiles, typed: Command
) -> None:
    address = secured_etcd[0]
    stranger = save(tmp_path / "other", "stranger", [issue("stranger", authority := issue("other CA"), ["a.example"])], [authority])
    (tmp_path / "right").write_text("ada-secret\n")
    (tmp_path / "wrong").write_text("guess\n")
    trust = "--etcd-authority", str(files.authority)
    tls = *trust, "--etcd-certificate", str(files.certificate), "--etcd-key", str(files.key)
    login = "--etcd-user", "ada", "--etcd-password-file"
    attempts = [
        ((address,), Exit.UNAVAILABLE, "may require TLS"),
        ((f"https://{address}",), Exit.UNAVAILABLE, "signed by a different CA"),
        ((address, "--etcd-authority", str(stranger.authority)), Exit.UNAVAILABLE, "signed by a different CA"),
        ((address.replace("127.0.0.1", "localhost"), *tls), Exit.UNAVAILABLE, "not valid for 'localhost'"),
        ((address, *trust), Exit.UNAVAILABLE, "--etcd-certificate"),
        ((address, *tls), Exit.REFUSED, "permission denied"),
        ((address, *tls, *login, str(tmp_path / "wrong")), Exit.REFUSED, "check --etcd-user and --etcd-password-file"),
        ((address, *tls, *login, str(tmp_path / "right")), Exit.REFUSED, "select the permitted keys with --prefix"),
        ((address, *tls, *login, str(tmp_path / "right"), "--prefix", "app/"), Exit.OK, ""),
    ]
    for words, code, message in attempts:
        ran = typed("import", "--from-etcd", *words)
        assert (code, True) == (ran.code, message in ran.err), (words, ran)

    assert ("1\n", Exit.NO) == (typed("get", "app/a").out, typed("get", "other").code)


async def test_the_client_logs_in_again_when_its_token_is_no_longer_valid(secured_etcd: tuple[str, Etcdctl], files: TlsFiles) -> None:
    address, etcdctl = secured_etcd
    with closing(EtcdClient(*split_address(address), tls=tls_context(files), user="ada", password="ada-secret")) as client:
        await client.call("Range", pb.RangeRequest(key=b"app/a"), timeout_s=PATIENCE_S)
        etcdctl("user", "passwd", "ada", "--interactive=false", stdin="ada-secret\n")  # This revokes the user's tokens.

        assert 1 == (await client.call("Range", pb.RangeRequest(key=b"app/a"), timeout_s=PATIENCE_S)).count


def test_the_keys_go_to_the_chosen_group_and_more_than_the_quota_is_refused(tmp_path: Path, etcd: Filler, quorate: Command) -> None:
    etcd.put({b"small": b"1"} | {b"large/%d" % number: bytes(1 << 20) for number in range(9)})
    settings = {"store": {"quota_mib": 8}, "groups": {"imported": {}}}
    with running_cluster(tmp_path / "cluster", nodes=1, settings=settings) as cluster:
        root = "--data", str(cluster.directory.path)
        refused = quorate(*root, "import", "--from-etcd", etcd.address)
        imported = quorate(*root, "--group", "imported", "import", "--from-etcd", etcd.address, "--prefix", "s", "--json")

        assert (Exit.REFUSED, True) == (refused.code, "quota is free" in refused.err), refused
        assert "imported" == json.loads(imported.out)["group"]
        assert ("", "1\n") == (quorate(*root, "range", "--keys-only").out, quorate(*root, "--group", "imported", "get", "small").out)


async def test_only_an_administrator_keeps_a_small_lease_id_and_a_lease_gets_only_its_remaining_ttl(tmp_path: Path, etcd: Filler) -> None:
    etcd.put({b"ada/a": b"1"}, lease=etcd.grant(600, 1_000_001))
    etcd.put({b"bob/a": b"1"}, lease=etcd.grant(600, 1_000_002))
    async with secured(tmp_path) as node:
        bob = await node.user("bob", may("read,write", "bob/"))
        await until(lambda: etcd.remaining_s(1_000_001) < 599, "a part of the TTL is used up")
        for prefix, target in ((b"ada/", node.admin), (b"bob/", bob)):
            with (
                closing(Source([etcd.client()], prefix, timeout_s=PATIENCE_S)) as source,
                closing(await make_plan(source, target, Existing.FAIL, print)) as plan,
            ):
                await Writer(plan, target, timeout_s=PATIENCE_S).run(print)

        assert [1_000_001, substitute_id(1_000_002)] == [item.lease for item in (await node.admin.range()).items]
        assert (await node.admin.lease_info(1_000_001)).ttl_ms < 600_000
