"""The tutorial's programs run in order, as a reader types them, and print what the page shows."""

import re
import signal
import subprocess
from collections.abc import Iterator

import pytest

from tests.support.documentation.pages import page
from tests.support.documentation.tours import COMMAND_S, Step, Tour, exported, shape, steps, tour
from tests.support.waiting import wait_until

__all__ = ["tour"]

SLEEP = re.compile(r"^sleep \d+; ")
"""A command that shows the result of background work begins with a sleep. The test repeats the command instead."""
SIGNALS = {"kill $!": signal.SIGTERM, "kill -9 $!": signal.SIGKILL}


@pytest.fixture
def jobs() -> Iterator[list[subprocess.Popen]]:
    started = []
    yield started
    for job in started:
        job.kill()
        job.wait()


def run(step: Step, tour: Tour, jobs: list[subprocess.Popen]) -> str:
    """Runs a command and returns its standard output. Each command has its own shell, so the test keeps track of the background jobs."""
    if step.command.endswith(" &"):
        jobs.append(subprocess.Popen(["bash", "-c", f"exec {step.command[:-2]}"], cwd=tour.folder, env=tour.environment))
        return ""
    if step.command in SIGNALS:
        jobs[-1].send_signal(SIGNALS[step.command])
        jobs[-1].wait(COMMAND_S)
        return ""
    command = SLEEP.sub("", step.command)
    if "wait $!" in command:
        command = command.replace("wait $!", f"(exit {jobs[-1].wait(COMMAND_S)})")
    return tour.run(f"exec 2>>errors.log; {command}")


@pytest.mark.timeout(600)
def test_every_step_of_the_tutorial_prints_what_the_page_shows(tour: Tour, jobs: list[subprocess.Popen]) -> None:
    for step in steps(page("docs/start/tutorial.md")):
        if step.program:
            (tour.folder / step.command).write_text(step.program, "utf-8")
            continue
        compared = shape if step.varies else str
        if SLEEP.match(step.command):
            wait_until(lambda: compared(step.output) == compared(run(step, tour, jobs)), step.output)  # noqa: B023
            continue
        output = run(step, tour, jobs)
        tour.environment.update(exported(output))

        assert compared(step.output) == compared(output), f"{step.command} printed\n{output}"
