"""A distributed rate limiter does not mistake missing permissions for an outage, in which each process would continue locally."""

from pathlib import Path

import pytest

from quorate import Credentials, DistributedRateLimiter, Forbidden, connect
from quorate.cluster.local import LocalCluster
from tests.support.documentation.tours import Tour
from tests.support.waiting import PATIENCE_S


async def test_a_user_without_permissions_gets_no_share_of_the_rate(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "cluster", nodes=1) as cluster:
        cluster.secure()
        cluster.start()
        cluster.wait_ready()
        Tour(tmp_path).run("umask 077; quorate user add shop && quorate user token shop >token", codes=[0])
        shop = Credentials(authority=cluster.credentials.authority, token_file=tmp_path / "token")
        async with connect(cluster.endpoints, credentials=shop, timeout=PATIENCE_S) as client:
            for mode in ("local", "owner", "quota", "strict"):
                with pytest.raises(Forbidden):
                    await DistributedRateLimiter("api", rate="10/s", on=client, mode=mode, timeout=20).take()
