"""Runs the protocols of protocols/textbook on simulated nodes, so that scenarios can drive them like the engines."""

from quorate.testkit.engine_simulator.textbook.commit import THREE_PHASES, THREE_PHASES_WITH_MAJORITY, TWO_PHASES
from quorate.testkit.engine_simulator.textbook.paxos import PAXOS, PAXOS_ABLATIONS

PROTOCOLS = {engine.name: engine for engine in (PAXOS, TWO_PHASES, THREE_PHASES, THREE_PHASES_WITH_MAJORITY)}
ABLATIONS = {PAXOS.name: PAXOS_ABLATIONS}
