"""Runs the example programs of the pages about transactions."""

from tests.support.documentation.tours import Tour, shape, steps


def play(tour: Tour, text: str) -> None:
    """Write the programs, run the commands, and compare what they print."""
    for step in steps(text):
        if step.program:
            (tour.folder / step.command).write_text(step.program, "utf-8")
        elif step.varies:
            assert shape(step.output) == shape(tour.run(step.command)), step.command
        else:
            output = tour.run(step.command)
            assert step.output == output, f"{step.command} printed\n{output}"
