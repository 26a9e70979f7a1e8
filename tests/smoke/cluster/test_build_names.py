"""A real node names the build that it runs."""

from urllib.request import urlopen

from quorate.builds import build_name
from quorate.cli.dispatch import run
from quorate.cluster.local import LocalCluster
from tests.support.waiting import PATIENCE_S


def test_the_status_the_dashboard_and_the_metrics_name_the_build_under_test(tmp_path, capsys) -> None:
    """On the compiled build, this also proves that the nodes of the tests do not import the checkout's source."""
    with LocalCluster.create(tmp_path / "cluster", nodes=1) as cluster:
        cluster.start()
        cluster.wait_ready()

        def page(path: str) -> str:
            with urlopen(f"http://{cluster.http_address('n1')}{path}", timeout=PATIENCE_S) as response:
                return response.read().decode()

        assert 0 == run(["status", "--endpoints", cluster.endpoints])
        assert f"\nBuild: {build_name()}.\n" in capsys.readouterr().out
        assert f'\nquorate_build_info{{build="{build_name()}"}} 1' in page("/metrics")
        assert f" ({build_name()})</td>" in page("/")
