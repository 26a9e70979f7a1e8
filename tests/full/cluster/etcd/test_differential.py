"""Long seeded runs of random requests against a real etcd and our port, by every route."""

from collections.abc import Iterator

import pytest

from tests.support.etcd.differential import Run
from tests.support.etcd.twins import ROUTES, Servers, aligned_twins, running_servers
from tests.support.seeds import campaign_seeds

pytestmark = pytest.mark.every_engine


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory, engine: str) -> Iterator[Servers]:
    with running_servers(tmp_path_factory.mktemp("twins"), engine=engine) as servers:
        yield servers


@pytest.mark.exhaustive(keep=4)
@pytest.mark.failover  # Log shipping does not promise that a follower reads the latest write.
@pytest.mark.parametrize("seed", campaign_seeds(range(100, 112)))
@pytest.mark.parametrize("route", ROUTES)
async def test_random_requests_get_the_same_responses_and_events(servers: Servers, route: str, seed: int) -> None:
    async with aligned_twins(servers, route) as twins:
        run = Run(twins, seed * len(ROUTES) + ROUTES.index(route))

        await run.play(round_count=12)

    assert run.counts["events"] and run.counts["etcdserver: duplicate key given in txn request"]
