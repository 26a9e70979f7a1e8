"""An upgrade stops treating certificates for the nodes' hosts as nodes, without locking out a member that still has one."""

import shutil
from dataclasses import replace

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from quorate import Forbidden, connect
from quorate.cluster.local import LocalCluster
from tests.support.company_certificates import Issued, issue, save
from tests.support.older_release import install_older_release
from tests.support.waiting import PATIENCE_S, until


async def test_a_member_without_the_node_uri_is_served_until_its_own_upgrade_and_other_host_certificates_until_the_finish(tmp_path):
    async def write(credentials):
        async with connect(cluster.endpoints, credentials=credentials, timeout=PATIENCE_S) as client:
            await client.put("greeting", "hello")

    with LocalCluster.create(tmp_path / "cluster") as cluster:
        cluster.secure()
        folder = cluster.directory.certificates_path
        certificate, key = ((folder / f"authority.{suffix}").read_bytes() for suffix in ("pem", "key"))
        authority = Issued(x509.load_pem_x509_certificate(certificate), load_pem_private_key(key, None))
        with_uris = shutil.copytree(folder, tmp_path / "with-uris")
        save(folder, "n3", [issue("n3", authority, ["127.0.0.1"])])
        web = save(tmp_path, "web", [issue("web", authority, ["127.0.0.1"])])
        web_server = replace(cluster.credentials, certificate=web.certificate, key=web.key)
        cluster.start(environment=install_older_release(tmp_path / "older"))
        cluster.wait_ready()
        await write(web_server)

        cluster.restart("n1")
        cluster.wait_ready()
        cluster.stop("n2")
        await write(cluster.credentials)  # The quorum consists of the new n1 and the old n3.
        cluster.start("n2")
        cluster.wait_ready()

        cluster.restart("n3")
        await until(lambda: cluster.exit_code("n3") == 2, "n3 refuses its certificate")
        assert "needs a certificate with the URI quorate:node:n3" in cluster.log_path("n3").read_text()
        shutil.copytree(with_uris, folder, dirs_exist_ok=True)
        cluster.start("n3")
        cluster.wait_ready()
        async with connect(cluster.endpoints, credentials=cluster.credentials, timeout=PATIENCE_S) as client:
            await client.call("finish_upgrade", repeatable=True)
        await until(lambda: all(cluster.call(name, "identity")["upgrade_finished"] for name in cluster.names), blocking=True)

        await write(cluster.credentials)
        with pytest.raises(Forbidden):
            await write(web_server)
