"""Real nodes and a real proxy on non-loopback addresses, in a network namespace that nothing else can reach."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.documentation.tours import Tour

NODE = """cluster = "shop"
node = "n1"
data = "{folder}/data"
http.listen = "0.0.0.0:7201"
peer.listen = "127.0.0.1:7101"
client.listen = "127.0.0.1:7001"
[members]
n1 = {{ number = 1, peer = "127.0.0.1:7101", client = "127.0.0.1:7001" }}
"""
PRELUDE = """
ip link set lo up && ip address add 192.0.2.1 dev lo
trap 'kill $(jobs -p)' EXIT
status() { curl --noproxy '*' --silent --output /dev/null --write-out '%{http_code} ' "$@"; }
start() { url=$1; shift; quorate "$@" >>log 2>&1 & until [ "$(status "$url")" = '200 ' ]; do kill -0 $! || exit; sleep 0.1; done; }
"""


def isolated(folder: Path, script: str) -> list[str]:
    if not shutil.which("ip") or subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        pytest.skip("needs iproute2 and the permission to create a network namespace")
    (folder / "script").write_text(PRELUDE + script)
    return Tour(folder).run("unshare --net bash script", codes=[0]).split()


def test_an_open_node_serves_other_machines_only_its_probes_and_metrics_until_it_is_declared_insecure(tmp_path: Path) -> None:
    (tmp_path / "n1.toml").write_text(NODE.format(folder=tmp_path))
    script = """
        start 192.0.2.1:7201/ready node --config n1.toml
        status 192.0.2.1:7201/{health,metrics,transactions} --output /dev/null --output /dev/null
        status 127.0.0.1:7201/transactions
        kill $!; wait $!

        sed -i 's/^client.listen = "127.0.0.1/client.listen = "0.0.0.0/' n1.toml
        cp -a data before
        timeout 60 quorate node --config n1.toml 2>refusal; echo $?
        diff -r before data && echo untouched

        sed -i "1i $(grep -o 'insecure = true' refusal)" n1.toml
        start 192.0.2.1:7201/ready node --config n1.toml
        status 192.0.2.1:7201/transactions
    """

    assert ["200", "200", "403", "200", "2", "untouched", "200"] == isolated(tmp_path, script)


def test_the_proxy_serves_other_machines_only_if_it_is_declared_insecure_and_only_under_its_names(tmp_path: Path) -> None:
    (tmp_path / "proxy.toml").write_text('control = "0.0.0.0:8474"\nhosts = ["faults.example"]\n[nodes.n1]\npeer = "127.0.0.1:7101"\n')
    script = """
        timeout 60 quorate proxy proxy.toml 2>refusal; echo $?
        QUORATE_INSECURE=true start 192.0.2.1:8474/ports proxy proxy.toml
        for host in faults.example other.example; do status --header "Host: $host:8474" 192.0.2.1:8474/ports; done
        status 192.0.2.1:8474/proxies --data '{"name": "relay", "listen": "0.0.0.0:0", "upstream": "127.0.0.1:1"}'
    """

    assert ["2", "200", "403", "201"] == isolated(tmp_path, script)
