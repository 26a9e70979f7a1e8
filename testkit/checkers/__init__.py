"""Records histories of concurrent operations and checks them against consistency models."""

lazy from quorate.testkit.checkers.checks import check as check
lazy from quorate.testkit.checkers.histories.files import read as read
lazy from quorate.testkit.checkers.histories.recorded_client import RecordedClient as RecordedClient
lazy from quorate.testkit.checkers.histories.recorder import Recorder as Recorder

globals()["__all__"] = [name for name in dir() if name[0].isalpha()]  # Type checkers read the imports instead.
