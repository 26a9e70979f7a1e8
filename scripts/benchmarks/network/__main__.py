"""The process of one trial. Its arguments are the trial as JSON and a directory, and it prints the outcome as JSON."""

import json
import sys
from dataclasses import asdict
from pathlib import Path

import uvloop

from benchmarks.network import Trial
from benchmarks.network.etcd import Etcd
from benchmarks.network.hosts import Hosts
from benchmarks.network.situations import SITUATIONS, Scene
from benchmarks.network.systems import APPLICATION, NODES, Quorate


def main(trial: Trial, directory: Path) -> None:
    situation = SITUATIONS[trial.situation]
    with Hosts([*NODES, APPLICATION], directory, delays_ms=situation.delays_ms) as hosts, hosts.entered(APPLICATION):
        if trial.engine == "etcd":
            system = Etcd(hosts)
        else:
            system = Quorate(hosts, trial.engine, is_secured=trial.is_secured, settings=situation.settings)
        system.start()
        print(json.dumps(asdict(uvloop.run(Scene(hosts, system).play(situation)))), flush=True)


if __name__ == "__main__":
    main(Trial(**json.loads(sys.argv[1])), Path(sys.argv[2]))
