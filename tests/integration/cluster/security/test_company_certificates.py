"""Intermediates, wildcards, expiry of whole chains, and files as other tools save them."""

import asyncio
import base64
import re
import shutil
import socket
import ssl
import subprocess
import textwrap
import time
from contextlib import asynccontextmanager, closing, nullcontext, suppress
from datetime import timedelta
from functools import partial

import aiohttp
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, pkcs7, pkcs12

from quorate import BadRequest, QuorateError
from quorate.cli.main import main
from quorate.cluster.config.settings import ConfigError
from quorate.cluster.node.security import check_start
from quorate.cluster.security.tls import authority
from quorate.cluster.security.tls.contexts import TlsFiles, handshake_in_memory
from quorate.cluster.security.tls.listening import Port
from quorate.cluster.security.tls.names import Certificate, covers
from quorate.cluster.security.tls.node import IN_USE_S, NodeTls
from quorate.cluster.wire.tcp import resolve
from tests.support.cluster.node.single_node import alone
from tests.support.company_certificates import issue, save
from tests.support.secured import secured
from tests.support.waiting import until

NODE, ADA, DAY_S = ["quorate:node:n1", "127.0.0.1"], ["quorate:user:ada"], 86_400
ROOT = issue("root", days=3_000)
OURS, THEIRS = issue("this cluster", ROOT, days=2_000), issue("web team", ROOT, days=2_000)
N1 = issue("n1", OURS, NODE)


def node_tls(files, name="n1", **options):
    return NodeTls(name, files, is_required=True, **options)


class Echo(asyncio.Protocol):
    def connection_made(self, transport):
        self.data_received = transport.write


@asynccontextmanager
async def serving(tls):
    """Yields a function that connects with some files, and returns whether the connection works and how to close it."""
    writers = []

    async def connect(files):
        reader, writer = await asyncio.open_connection(*listener.sockets[0].getsockname(), ssl=files.context(is_server=False))
        writers.append(writer)

        async def works():
            with suppress(OSError):
                writer.write(b"?")
                return b"?" == await reader.read(1)
            return False

        assert await works()
        return works, writer.transport.abort

    with closing(tls.listen(Port(Echo, lambda _: ""), [socket.create_server(("127.0.0.1", 0))])) as listener:
        yield connect
    for writer in writers:
        writer.transport.abort()


@pytest.mark.full
async def test_an_intermediate_as_authority_serves_clients_and_http_and_refuses_other_branches_with_their_whole_chain(tmp_path):
    directory = tmp_path / "certificates"
    save(directory, "n1", [issue("n1", OURS, [*NODE, "*.nodes.example"]), OURS, ROOT], [OURS])
    save(directory, "ada", [issue("ada", OURS, ADA)])
    save(directory, "forged", [issue("ada", THEIRS, ADA), THEIRS, ROOT])
    async with secured(tmp_path) as n1:
        ada, forged = n1.credentials("ada"), n1.credentials("forged")
        hosts = ("n7.nodes.example", "a.n7.nodes.example", "nodes.example")

        assert [200, 403, 403] == [(await n1.http(ada, "/metrics", headers={"Host": host}))[0] for host in hosts]
        with pytest.raises((QuorateError, OSError)):
            await (await n1.line(forged))("status")
        with pytest.raises(aiohttp.ClientError):
            await n1.http(forged, "/metrics")


def test_a_client_refuses_a_node_of_another_branch(tmp_path):
    files = save(tmp_path, "n1", [issue("n1", THEIRS, NODE), THEIRS, ROOT], [OURS])

    with pytest.raises(ssl.SSLCertVerificationError):
        handshake_in_memory(TlsFiles(files.authority).context(is_server=False), files.context(is_server=True, verify=ssl.CERT_NONE))
    with pytest.raises(BadRequest, match="signed by a different CA"):
        node_tls(files)


@pytest.mark.parametrize(
    ("name", "host", "expected"),
    [
        ("*.nodes.example", "N1.Nodes.Example.", True),
        ("*.nodes.example", "a.n1.nodes.example", False),
        ("*.nodes.example", "nodes.example", False),
        ("*.nodes.example", ".nodes.example", False),
        ("*.nodes.example", "*.nodes.example", False),
        ("n*.nodes.example", "n1.nodes.example", False),
        ("n1.*.example", "n1.nodes.example", False),
        ("*.example", "n1.example", False),
        ("*", "n1", False),
        ("*.0.0.1", "127.0.0.1", False),
    ],
)
def test_a_wildcard_stands_for_the_whole_first_label_of_a_host_name(name, host, expected):
    assert expected == covers([name], host)


@pytest.mark.parametrize(("nodes", "users"), [(["n2"], []), ([], ["ada"])])
def test_a_wildcard_beside_a_uri_gives_no_further_identity(nodes, users):
    assert not Certificate(nodes, users, ["*.nodes.example"], "", "", 0).names_node("n1", ["n1.nodes.example"])


async def test_nodes_with_one_wildcard_certificate_accept_each_other_and_no_node_at_another_host(tmp_path):
    files = save(tmp_path, "all", [issue("all", OURS, ["*.nodes.example"])], [OURS])
    hosts = {"n1": ["n1.nodes.example"], "n2": ["n2.nodes.example"], "n3": ["n3.far.nodes.example"]}
    n1, n2 = (node_tls(files, name, hosts_of=hosts.get, trusts_hosts=lambda: True) for name in ("n1", "n2"))
    with closing(n1.listen(Port(Echo, lambda _: "", needs_certificate=True), [socket.create_server(("127.0.0.1", 0))])) as listener:
        transport, _ = await n2.connect("n1", Echo, await resolve(*listener.sockets[0].getsockname()))
        await until(lambda: not listener.pending_count)
        n2.check_peer("n1", transport)
        with pytest.raises(BadRequest, match="the peer claiming to be n3"):
            n2.check_peer("n3", transport)
        transport.abort()
    with pytest.raises(BadRequest, match="a wildcard matches only the first label"):
        node_tls(files, "n3", hosts_of=hosts.get, trusts_hosts=lambda: True)


def test_the_start_accepts_a_certificate_for_the_host_in_members_only_with_identify_by_host(tmp_path):
    files = save(tmp_path, "n1", [issue("n1", OURS, ["*.nodes.example"])], [OURS])
    members = {"n1": {"number": 1, "peer": "n1.nodes.example:7101", "client": "n1.nodes.example:7001"}}

    tls = {"mode": "required", **files._asdict()}

    with pytest.raises(ConfigError, match=r"URI quorate:node:n1 .* tls\.identify_by_host = true on all nodes"):
        check_start(alone(tmp_path, tls=tls, members=members))
    check_start(alone(tmp_path, tls=tls | {"identify_by_host": True}, members=members))


@pytest.mark.parametrize("trusts_hosts", [False, True])
async def test_a_host_certificate_identifies_a_node_in_either_direction_only_while_hosts_are_trusted(tmp_path, trusts_hosts):
    hosts_of = {"n1": ["127.0.0.1"], "n2": ["n2"], None: ["127.0.0.1", "n2"]}.get
    n1 = node_tls(save(tmp_path, "n1", [N1], [OURS]), hosts_of=hosts_of, trusts_hosts=lambda: trusts_hosts)
    web = node_tls(save(tmp_path, "web", [issue("web", OURS, ["n2"])], [OURS]), "n2", hosts_of=hosts_of, trusts_hosts=lambda: True)
    outcome = nullcontext if trusts_hosts else partial(pytest.raises, BadRequest, match="URI quorate:node:n2")

    assert trusts_hosts == n1.is_node(web.contexts().own)
    with closing(web.listen(Port(Echo, lambda _: "", needs_certificate=True), [socket.create_server(("127.0.0.1", 0))])) as listener:
        addresses = await resolve(*listener.sockets[0].getsockname())
        with outcome():
            (await n1.connect("n2", Echo, addresses))[0].abort()
        transport, _ = await web.connect("n2", Echo, addresses)
        with closing(transport), outcome():
            n1.check_peer("n2", transport)
        await until(lambda: not listener.pending_count)


def test_each_part_of_the_chain_reports_its_expiry_whichever_of_them_is_trusted(tmp_path):
    root = issue("root", days=5)
    middle = issue("middle", root, days=9)
    own = issue("n1", middle, NODE)
    all_three = {"certificate": own.ends_unix_s, "intermediate": middle.ends_unix_s, "authority": root.ends_unix_s}
    two = {"certificate": own.ends_unix_s, "authority": root.ends_unix_s}

    assert all_three == node_tls(save(tmp_path, "n1", [own, middle], [root])).ends_unix_s()
    assert two == node_tls(save(tmp_path, "n1", [own], [root, middle])).ends_unix_s()
    assert two == node_tls(save(tmp_path, "n1", [own, middle, root], [middle])).ends_unix_s()


def test_an_authority_that_was_renewed_with_its_key_counts_by_its_renewal_but_not_by_a_namesake(tmp_path):
    old = issue("root", days=5)
    renewed, own = issue("root", days=500, key=old.key), issue("n1", old, NODE)
    identifier = x509.SubjectKeyIdentifier(b"first")
    first, namesake = issue("root", days=5, extensions=[identifier]), issue("root", extensions=[x509.SubjectKeyIdentifier(b"second")])
    of_first = issue("n1", first, NODE, extensions=[x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(identifier)])

    for trusted in ([old, renewed], [renewed, old]):
        assert renewed.ends_unix_s == node_tls(save(tmp_path, "n1", [own], trusted)).ends_unix_s()["authority"]
    assert first.ends_unix_s == node_tls(save(tmp_path, "n1", [of_first], [namesake, first])).ends_unix_s()["authority"]


async def test_the_metric_and_the_status_report_an_intermediate_that_expires_first(tmp_path):
    directory, middle = tmp_path / "certificates", issue("middle", ROOT, days=5)
    save(directory, "n1", [issue("n1", middle, NODE), middle], [ROOT])
    save(directory, "ada", [issue("ada", ROOT, ADA)])
    async with secured(tmp_path) as n1:
        assert middle.ends_unix_s == min(sample.value for sample in n1.node.samples() if "certificate_expiry" in sample.name)
        assert middle.ends_unix_s == (await n1.admin.call("security"))["ends_unix_s"]["intermediate"]


async def test_an_old_authority_in_the_file_counts_only_while_users_depend_on_it(tmp_path):
    old, now_s = issue("old", days=5), time.time()
    tls = node_tls(save(tmp_path, "n1", [N1], [old, OURS]), unix_s=lambda: now_s)
    assert OURS.ends_unix_s == tls.ends_unix_s()["authority"]
    async with serving(tls) as connect:
        _, close = await connect(save(tmp_path, "ada", [issue("ada", old, ADA)]))
        now_s += 2 * IN_USE_S
        tls.check()
        assert old.ends_unix_s == tls.ends_unix_s()["authority"]
        close()
        await until(lambda: tls.check() or not tls._connections)
        assert old.ends_unix_s == tls.ends_unix_s()["authority"]
        now_s += IN_USE_S

        assert OURS.ends_unix_s == tls.ends_unix_s()["authority"]


async def test_a_connection_ends_with_an_intermediate_and_outlives_the_removal_of_an_unrelated_authority(tmp_path):
    brief, now_s = issue("brief", ROOT, days=1), time.time()
    tls = node_tls(save(tmp_path, "n1", [N1, OURS], [ROOT, issue("old")]), unix_s=lambda: now_s)
    async with serving(tls) as connect:
        works, _ = await connect(save(tmp_path, "ada", [issue("ada", brief, ADA), brief]))
        (tmp_path / "authority.pem").write_bytes(ROOT.pem)
        tls.check()
        assert await works()
        now_s += 2 * DAY_S
        tls.check()

        assert not await works()


SAVED = {
    "CRLF": lambda blocks: b"".join(blocks).replace(b"\n", b"\r\n"),
    "byte order marks": lambda blocks: b"".join(b"\xef\xbb\xbf" + block for block in blocks),
    "UTF-16": lambda blocks: b"".join(blocks).decode().encode("utf-16"),
    "no last line end": lambda blocks: b"".join(block.strip() for block in blocks),
    "indented": lambda blocks: textwrap.indent(b"".join(blocks).decode(), "    ").encode(),
    "bag attributes": lambda blocks: b"".join(b"Bag Attributes\n    friendlyName: M\xfcller\nsubject=CN = x\n" + each for each in blocks),
    "root first": lambda blocks: b"".join(reversed(blocks)),
}


@pytest.mark.parametrize("form", SAVED)
def test_files_are_read_as_tools_and_editors_save_them(tmp_path, form):
    files = save(tmp_path, "n1", [N1])
    files.authority.write_bytes(SAVED[form]([issue("other").pem, ROOT.pem]))
    files.certificate.write_bytes(SAVED[form]([N1.pem, OURS.pem, ROOT.pem]))
    files.key.write_bytes(SAVED[form]([N1.key_bytes(PrivateFormat.TraditionalOpenSSL)]))
    assert ("n1",) == node_tls(files).contexts().own.nodes
    assert 3 == len(list(authority.read(files.certificate)))

    files.key.write_bytes(SAVED[form]([N1.key_bytes(), N1.pem, OURS.pem]))
    assert ("n1",) == node_tls(TlsFiles(files.authority, files.key)).contexts().own.nodes


CONVERTIBLE = {
    "DER-encoded": ("certificate", N1.certificate.public_bytes(Encoding.DER)),
    "a DER-encoded key": ("key", N1.key_bytes(encoding=Encoding.DER)),
    "PKCS#12": ("certificate", pkcs12.serialize_key_and_certificates(None, N1.key, N1.certificate, None, NoEncryption())),
    "PKCS#7 in DER": ("authority", pkcs7.serialize_certificates([OURS.certificate], Encoding.DER)),
    "PKCS#7": ("authority", pkcs7.serialize_certificates([OURS.certificate], Encoding.PEM).replace(b"PKCS7", b"CERTIFICATE")),
    "still Base64-encoded": ("authority", base64.b64encode(OURS.pem)),
}


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs the package openssl")
@pytest.mark.parametrize("form", CONVERTIBLE)
def test_another_format_is_refused_with_a_command_that_converts_it(tmp_path, form):
    files, (field, content) = save(tmp_path / "with space", "n1", [N1], [OURS]), CONVERTIBLE[form]
    path = getattr(files, field)
    path.write_bytes(content)
    with pytest.raises(BadRequest, match=f"is {form}; convert it") as refusal:
        node_tls(files)
    command, empty_password = re.search("`(.*)`", refusal.value.message)[1], b"\n"
    subprocess.run(command, shell=True, check=True, umask=0o077, input=empty_password, start_new_session=True)

    node_tls(files._replace(**{field: path.with_name(f"{path.stem}-converted.pem")}))


@pytest.mark.parametrize(
    ("content", "why"),
    [
        (b"", "the file is empty"),
        (N1.pem + OURS.pem[:200], "a BEGIN line without a matching END line"),
        (N1.pem.replace(b"\n", rb"\n"), "as in JSON"),
        (N1.pem.replace(b"CERTIFICATE", b"CERTIFICATE REQUEST"), "contains a certificate request, but no certificate"),
        (b"x" * (5 << 20), "larger than 4 MiB"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_file_without_whole_certificates_is_refused_with_the_cause(tmp_path, content, why):
    files = save(tmp_path, "n1", [N1], [OURS])
    files.certificate.write_bytes(content)

    with pytest.raises(BadRequest, match=why):
        node_tls(files)


def create_under(tmp_path, chain, hosts=("n1.nodes.example",), users=("ada.lovelace",), **options):
    """Creates certificates signed by the first of the chain, and uses them as one who trusts only the last."""
    save(tmp_path / "issuer", "authority", chain)
    authority.create(made := tmp_path / "made", nodes={"n1": hosts}, users=users, signed_by=tmp_path / "issuer", **options)
    (made / "authority.pem").write_bytes(chain[-1].pem)
    tls = node_tls(TlsFiles.in_directory(made, "n1"), hosts_of=lambda _: hosts, trusts_hosts=lambda: True)
    for user in users:
        handshake_in_memory(TlsFiles.in_directory(made, user).context(is_server=False), tls.contexts().for_peers)
    return tls


@pytest.mark.full(keep=1)
@pytest.mark.parametrize("make_key", [lambda: None, ed25519.Ed25519PrivateKey.generate, lambda: rsa.generate_private_key(65_537, 2_048)])
@pytest.mark.parametrize("extensions", [[], [x509.SubjectKeyIdentifier(b"as Go computes it")]])
def test_an_intermediate_signs_with_any_key_and_key_identifier_and_its_chain_is_included(tmp_path, make_key, extensions):
    create_under(tmp_path, [issue("issuing", OURS, key=make_key(), extensions=extensions), OURS, ROOT])


def permitting(*names):
    return issue("O=Example,CN=root", extensions=[x509.NameConstraints(names, None)])


def test_new_certificates_keep_to_the_name_constraints_of_the_whole_chain(tmp_path):
    company = x509.DirectoryName(x509.Name.from_rfc4514_string("O=Example"))
    root = permitting(x509.DNSName("nodes.example"), company)
    chain = [issue("CN=issuing,O=Example", root), root]
    with pytest.raises(BadRequest, match=r"permitted subtree violation; the permitted names are nodes\.example"):
        create_under(tmp_path, chain, hosts=["n1.elsewhere.example"])
    assert [] == list((tmp_path / "made").iterdir())

    create_under(tmp_path, chain)


def test_under_constraints_on_uris_a_node_is_known_by_its_host_and_a_user_is_refused(tmp_path):
    chain = [permitting(x509.UniformResourceIdentifier(".example"))]
    with pytest.raises(BadRequest, match=r"name constraints on URIs.* a token or a password"):
        create_under(tmp_path, chain)

    assert () == create_under(tmp_path, chain, users=()).contexts().own.nodes


def test_a_new_certificate_does_not_outlive_its_issuers(tmp_path):
    root = issue("root", days=20)

    assert root.ends_unix_s == create_under(tmp_path, [issue("issuing", root), root], life=timedelta(days=90)).contexts().own.ends_unix_s


@pytest.mark.parametrize(("issuer", "why"), [(issue("old", days=-1), "CN=old expired on"), (N1, "CN=n1 is not a CA")])
def test_an_issuer_that_cannot_sign_is_refused(tmp_path, issuer, why):
    with pytest.raises(BadRequest, match=why):
        create_under(tmp_path, [issuer])


def test_the_commands_take_the_files_of_cfssl_and_a_wildcard_and_advise_the_right_authority(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    save(tmp_path / "cfssl", "ca", [issue("brief", days=10)]).key.rename("cfssl/ca-key.pem")
    create = ["certificates", "create", "renewed", "--signed-by", "cfssl", "--node", "n1=*.nodes.example"]

    assert (0, True) == (main(create), "together with their authority" in capsys.readouterr().err)
    assert (2, True) == (main(create), "--signed-by cfssl" in capsys.readouterr().err)
    assert (1, True) == (main(["certificates", "show", "cfssl", "renewed"]), "*.nodes.example expires on" in capsys.readouterr().out)
    assert (2, True) == (main([*create[:-1], "n1=n*.example"]), "the entire first label" in capsys.readouterr().err)
