"""A local cluster with TLS and access control, and a terminal in front of it."""

import shutil
from datetime import timedelta

import pytest

from quorate.cluster.local import LocalCluster
from quorate.cluster.tls import authority
from tests.support.terminal import Terminal

PASSWORD = "a password of some length"


def done(terminal, line, typed=b""):
    ran = terminal(*line.split(), typed=typed)
    assert 0 == ran.code, ran
    return ran.out


def add_shop(terminal, name="shop"):
    """The file of its token."""
    done(terminal, "role allow app read,write --prefix app/")
    done(terminal, f"user add {name} --role app")
    (file := terminal.directory.with_name(f"{name}.token")).write_text(done(terminal, f"user token {name}"))
    return file


@pytest.fixture(scope="module")
def terminal(tmp_path_factory, engine):
    made = Terminal(tmp_path_factory.mktemp("secured") / "cluster", engine)
    try:
        assert 0 == made.up("--tls", "--set", "timing.election_timeout_ms=2000").code
        yield made
    finally:
        made.clean_up()


@pytest.fixture
def cluster(terminal):
    opened = LocalCluster.open(terminal.directory, attached=False)
    opened.bring_back()
    opened.wait_ready()
    return opened


@pytest.fixture
def strangers(cluster, tmp_path):
    """Certificates, without the ending of their files."""
    authority.create(tmp_path / "foreign", nodes={}, users=["admin"])
    authority.create(tmp_path / "ended", nodes={}, users=["admin"], life=-timedelta(minutes=1), signed_by=cluster.record.certificates)
    return {
        "no": None,
        "foreign": tmp_path / "foreign/admin",
        "ended": tmp_path / "ended/admin",
        "a user's": cluster.record.certificates / "admin",
    }


def tool(name):
    return shutil.which(name) or pytest.skip(f"needs {name}")
