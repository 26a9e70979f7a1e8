"""The scenario language: text files of commands with their expected output. See docs/testing/scenarios.md."""

from quorate.testkit.engine_simulator.scenario.interpreter import Scenario, ScenarioError
from quorate.testkit.engine_simulator.scenario.language import VERBS, Verb

__all__ = ["VERBS", "Scenario", "ScenarioError", "Verb"]
