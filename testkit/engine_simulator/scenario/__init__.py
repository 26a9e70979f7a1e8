"""The scenario language: text files of commands with golden output. docs/testing/scenarios.md says how to write one."""

from quorate.testkit.engine_simulator.scenario.interpreter import Scenario, ScenarioError
from quorate.testkit.engine_simulator.scenario.language import VERBS, Verb

__all__ = ["VERBS", "Scenario", "ScenarioError", "Verb"]
