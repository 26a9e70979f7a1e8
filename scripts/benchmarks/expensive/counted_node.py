"""Runs a node that counts the lines of Python in each step of its event loop: counted_node.py SETTINGS MEMORY_BYTES UNIT

With "lines", the node's time slices are measured in lines too, so the result does not depend on the machine's speed. The count misses
work inside C functions. With "cpu", the node measures CPU time instead, which includes that work but varies between runs. With
"unsliced", it counts lines but its time slices never end, which is an ablation.

The node reads commands from standard input. "start" begins a measurement, and "stop" ends it. Each is answered with a line of JSON.
"""

import asyncio
import json
import os
import signal
import sys
import time
import traceback
from collections import Counter

from quorate.cluster.config.loading import load
from quorate.cluster.node.capacity.memory_limits import MemoryLimit
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.process.main import run
from quorate.cluster.node.services import settings_of_services

LINE_S = 1e-7
"""The nominal cost of a line, a call or a return."""
SAMPLE_LINES = 50_000
SAMPLE_S = 0.005
STACK_DEPTH = 9
BOUNDARY_S = 0.001
"""The interval of the timer that separates steps. Shorter steps are counted together."""


class Meter:
    def __init__(self, unit: str) -> None:
        self._counts_lines = unit != "cpu"
        self._line_count = 0
        self._clock, self._offset_s = time.perf_counter, 0.0
        self._used_s = (lambda: self._line_count * LINE_S) if self._counts_lines else time.thread_time
        self._slicing_s = (lambda: 0.0) if unit == "unsliced" else self._used_s
        self._began_s = self._longest_s = 0.0
        self._stacks: Counter[str] = Counter()
        self._longest_stack = ""
        self._timer: asyncio.TimerHandle

    def work_s(self) -> float:
        return self._clock() + self._offset_s

    def on_hosting(self) -> None:
        Environment().on_hosting()
        asyncio.get_running_loop().add_reader(0, self._on_command)

    def _on_command(self) -> None:
        starts = os.read(0, 100).strip() == b"start"
        clock = self._slicing_s if starts else time.perf_counter
        self._clock, self._offset_s = clock, self.work_s() - clock()
        if starts:
            self._began_s, self._longest_s = self._used_s(), 0.0
        else:
            self._timer.cancel()
        self._end_step(goes_on=starts)
        if self._counts_lines:
            sys.settrace(self._trace if starts else None)
        else:
            signal.signal(signal.SIGPROF, lambda _, frame: self._sample(frame))
            signal.setitimer(signal.ITIMER_PROF, SAMPLE_S if starts else 0, SAMPLE_S)
        print(json.dumps({"step_ms": self._longest_s * 1000, "stack": self._longest_stack}), flush=True)

    def _trace(self, frame, event, argument):
        self._line_count += 1
        if not self._line_count % SAMPLE_LINES:
            self._sample(frame)
        return self._trace

    def _sample(self, frame) -> None:
        codes = [each.f_code for each, _ in traceback.walk_stack(frame)][:STACK_DEPTH]
        self._stacks[" < ".join(f"{os.path.basename(code.co_filename)}:{code.co_name}" for code in codes)] += 1

    def _end_step(self, goes_on: bool = True) -> None:
        began_s, self._began_s = self._began_s, self._used_s()
        stacks, self._stacks = self._stacks, Counter()
        if self._began_s - began_s > self._longest_s:
            self._longest_s, self._longest_stack = self._began_s - began_s, max(stacks, key=stacks.get, default="")
        if goes_on:
            self._timer = asyncio.get_running_loop().call_later(BOUNDARY_S, self._end_step)


if __name__ == "__main__":
    settings, memory_bytes, unit = sys.argv[1:]
    meter, limits = Meter(unit), [MemoryLimit(int(memory_bytes), "the limit of this run")]
    environment = Environment(work_s=meter.work_s, memory_limits=lambda: limits, on_hosting=meter.on_hosting)
    sys.exit(run(load(None, json.loads(settings), settings_of_services()), environment))
