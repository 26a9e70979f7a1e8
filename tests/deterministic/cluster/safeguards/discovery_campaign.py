"""Simulated nodes discover their first members in answers that are incomplete at random, while they crash and are cut off."""

from pathlib import Path
from random import Random

from pytest import MonkeyPatch

from quorate.cluster.config.settings import DiscoverConfig
from quorate.cluster.peers import member_discovery
from quorate.testkit.engine_simulator.world.schedule import SECOND
from quorate.testkit.node_simulator.cluster import SimulatedCluster
from tests.support.cluster.safeguards.campaign import Violation, check_agreement, faults, settings, wait_until

INCOMPLETE_NS = 2 * SECOND


def all_members_form(seed: int) -> None:
    with SimulatedCluster(seed, settings()) as cluster, MonkeyPatch.context() as patch:
        rng, members = Random(f"{seed}/discovery"), cluster.hosts["n1"].config.members

        def answer(path):
            share = 0.5 if cluster.loop.now_ns < INCOMPLETE_NS else 1
            return member_discovery.DiscoveryResult({name: member for name, member in members.items() if rng.random() < share})

        def have_formed():
            for replica in cluster.replicas():
                if 0 < len(names := replica.core.configuration.names) < len(members):
                    raise Violation(f"smaller cluster: {names}")
            return cluster.has_converged()

        patch.setattr(member_discovery, "_from_file", answer)
        discover = DiscoverConfig(file=Path("members.toml"), expect=len(members))
        for host in cluster.hosts.values():
            host.config = host.config.model_copy(update={"members": {}, "discover": discover})
        cluster.start()
        with faults(cluster):
            cluster.run_for(INCOMPLETE_NS)
        wait_until(cluster, "the cluster has formed", have_formed)
        check_agreement(cluster)
