"""`quorate up --set` refuses a setting that could not work before it stores the setting, so that the next `up` still starts."""

from pathlib import Path

import pytest

from quorate.cluster.local import LocalCluster
from tests.support.cli.command import Command

REFUSALS = {
    "data=/elsewhere": "use --data",
    "engine=zab": "use --engine",
    "join=true": "start --new",
    "cluster=other": "cannot be changed",
    **{f"{port}.listen=127.0.0.1:7801": "quorate node" for port in ("peer", "client", "http")},
    "services.etcd.listen=0.0.0.0:7801": "insecure",
}


@pytest.mark.parametrize(("setting", "advice"), REFUSALS.items())
def test_a_refused_setting_is_not_stored(quorate: Command, tmp_path: Path, setting: str, advice: str) -> None:
    cluster = LocalCluster.create(tmp_path / "cluster", nodes=1)
    ran = quorate("up", "--detach", "--data", str(tmp_path / "cluster"), "--set", setting)
    assert (True, True, {}) == (ran.code != 0, advice in ran.err, cluster.record.settings), ran
