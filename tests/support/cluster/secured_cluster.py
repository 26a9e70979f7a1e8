"""A local cluster with TLS and access control, and a terminal in front of it."""

import shutil
from datetime import timedelta

import pytest

from quorate.cluster.local import LocalCluster
from quorate.cluster.security.tls import authority
from tests.support.cluster.processes import wait_complete
from tests.support.terminal import Terminal, succeeded

PASSWORD = "a password of some length"


def done(terminal, line, typed=b""):
    return succeeded(terminal(*line.split(), typed=typed)).out


def add_shop(terminal, name="shop"):
    """Adds the user of the shop and returns its token file."""
    done(terminal, "role allow app read,write --prefix app/")
    done(terminal, f"user add {name} --role app")
    (file := terminal.directory.with_name(f"{name}.token")).write_text(done(terminal, f"user token {name}"))
    return file


@pytest.fixture
def terminal(tmp_path, engine):
    made = Terminal(tmp_path / "cluster", engine)
    try:
        succeeded(made.up("--tls", "--set", "timing.election_timeout_ms=5000"))
        wait_complete(LocalCluster.open(made.directory, attached=False))
        yield made
    finally:
        made.clean_up()


@pytest.fixture
def cluster(terminal):
    return LocalCluster.open(terminal.directory, attached=False)


@pytest.fixture
def strangers(cluster, tmp_path):
    """Creates untrusted certificates and returns their paths without the extension."""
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
