"""One direction of one proxied connection, called a pipe.

A pipe decides how each frame is delivered, keeps the frames in flight in a heap, and writes each frame when it is due.

- A pipe applies backpressure. It stops reading from the source when the heap is full or the sink is not writable.
- A delay does not limit bandwidth, because any number of frames can be in flight, up to `HELD_BYTES_MAX`.
- Under a bandwidth limit, a large frame arrives in packets, so that the receiver sees it advance as it would on a real link. The small
  frames of other connections pass between those packets.
- In stream mode, data is never reordered or lost, no matter how the faults change. While the link is cut, the closing of a connection is
  delayed too.
- An event counts among the `effects` of a fault only if that fault caused it. Chaos runs rely on these counts as evidence.
"""

from collections import deque
from dataclasses import dataclass, replace
from heapq import heapify, heappop, heappush
from typing import Protocol

from quorate.clock import Cancellable, PreciseTiming
from quorate.testkit.engine_simulator.world.directed_link import LOST, NS_PER_S, DirectedLink
from quorate.testkit.engine_simulator.world.policy import decide, link_key
from quorate.testkit.proxy.fault import PACKET_BYTES_MIN, Fault, damaged, packet_bytes, slices, tears_at
from quorate.testkit.proxy.framing import Frame
from quorate.testkit.proxy.in_flight import FrameInFlight
from quorate.testkit.proxy.link import Link

HELD_BYTES_MAX = 32 << 20
"""The number of in-flight bytes at which a pipe stops reading. This allows 320 MB/s at a delay of 100 ms. A single frame can exceed the
limit.
"""
HELD_FRAMES_MAX = 100_000
"""The number of in-flight frames at which a pipe stops reading. Each frame has a few hundred bytes of overhead."""
LINE_RETRY_NS = 5_000_000
"""The interval between attempts to queue a frame on a bandwidth-limited connection whose queue is full. Reading from the source is paused
in the meantime.
"""
DELAY_NS_MIN = 10_000
"""The shortest delay that counts as an effect. A shorter one is lost in the time that relaying a frame takes."""


@dataclass(slots=True)
class ConnectionLife:
    """The state that both pipes of a connection share, so that a fault on both directions counts the connection once."""

    is_ended_by_fault: bool = False


class Sink(Protocol):
    """The side of a connection to which a pipe writes."""

    @property
    def writable(self) -> bool:
        """True if the sink is connected and its buffer is not full."""

    def request_write(self) -> None:
        """Signals that there is data to write. The sink connects if necessary and calls `resumed` when it is writable."""

    def write(self, data: bytes) -> None: ...

    def close(self) -> None:
        """Flushes the buffered data and closes the connection."""

    def reset(self) -> None:
        """Resets the connection."""


class Source(Protocol):
    """The side of a connection from which a pipe reads."""

    def hold(self, stop: bool) -> None:
        """Pauses reading if the `stop` argument is True, and resumes reading otherwise."""

    def reset(self) -> None: ...

    def close(self) -> None: ...


class Pipe:
    def __init__(self, link: Link, timing: PreciseTiming, source: Source, sink: Sink) -> None:
        self.link = link
        self.life = ConnectionLife()
        self._timing = timing
        self._source, self._sink = source, sink
        self._input: deque[Frame] = deque()
        """The frames that have been read but not yet scheduled, because the queue of the bandwidth-limited stream is full."""
        self._heap: list[tuple[int, int, FrameInFlight]] = []
        self._held: deque[Frame] = deque()
        """The frames that are held back while the link is cut in stream mode."""
        self._pieces: deque[tuple[int, bytes]] = deque()
        """The slices of a frame that have not been written yet, as (due time, data) pairs."""
        self._order = 0
        self._last_due_ns = 0
        self._bulk_until_ns = 0
        """The time until which this connection's frames wait behind its own large ones, under a bandwidth limit."""
        self._newest = -1
        self._timer: Cancellable | None = None
        self._timer_ns = 0
        self._retry: Cancellable | None = None
        self._ends: list[Cancellable] = []
        """The timers for a reset or close that a fault has scheduled."""
        self._passed_bytes = 0
        self._stopped_reading = False
        self._is_always_stream = False
        self._lost_stream_data = False
        self._finishing = self._closed = self._sink_is_gone = False
        self.identity: object = None
        """The storage IDs of both nodes and the incarnation of the source, or None until the handshake is complete."""
        self.lost_handshake = False
        """True if a handshake frame was dropped, so that a node is waiting for a response that will never arrive."""
        self.queued_bytes = 0
        self._connection = link.connections
        link.connections += 1
        link.pipes.append(self)
        self.fault: Fault
        self._policy: DirectedLink
        self._take_fault()
        self._schedule_ends()

    # Link changes.

    def _take_fault(self) -> None:
        link = self.link
        self.fault = link.fault_of_connection(self._connection)
        if self._is_always_stream and not self.fault.rule.stream:
            self.fault = replace(self.fault, rule=replace(self.fault.rule, stream=True))
        # A connection with its own fault numbers its frames separately.
        alone = self.fault is not link.fault
        self._policy = DirectedLink(link_key(link.seed, *link.pair) ^ self._connection, self.fault.rule) if alone else link.policy
        self._rule_in_order = replace(self.fault.rule, reorder_ppm=0)
        self._records_decisions = not self.fault.is_none
        """True if each delivery decision is recorded as an event. On a link without faults, frames are only counted, so that they do not
        flood the event log.
        """

    def use_stream_mode(self) -> None:
        """Makes this pipe behave like TCP, whatever the mode of its link."""
        self._is_always_stream = True
        self._take_fault()

    def changed(self) -> None:
        """Called when the link's fault has changed."""
        had_queue = self.fault.rule.stream or self.fault.rule.bytes_per_s or self.fault.slicer is not None
        self._take_fault()
        if had_queue:
            self._release_early()
        self._schedule_ends()
        self._passed_bytes = 0
        if self._sink_is_gone and not self.fault.half_open:
            self._shut()
            self._source.reset()
            return
        if self._lost_stream_data and not self.fault.black_hole:
            self._lost_stream_data = False
            self.reset_both("data was lost in a black hole")
            return
        if self.fault.half_open:
            self._sink.reset()
        if self._held and not self.fault.rule.cut:
            now_ns = self._timing.now_ns()
            while self._held:
                frame = self._held.popleft()
                due_ns = now_ns + self._policy.release(now_ns)
                self._enter(FrameInFlight(0, frame, frame.data, now_ns, due_ns, sequence=next(self.link.sequences)))
        self._pump()
        self._finish_if_done()

    def _release_early(self) -> None:
        """Reschedules the frames that were delayed by the link's previous fault. In stream mode, and behind a frame that arrives in
        pieces, they would otherwise hold up all later frames.
        """
        latest_ns = self._timing.now_ns() + self.fault.rule.delay_ns
        self._heap = sorted((min(due_ns, latest_ns), order, frame_copy) for due_ns, order, frame_copy in self._heap)
        self._last_due_ns = self._heap[-1][0] if self._heap else 0
        self._bulk_until_ns = 0
        if self.fault.slicer is None:
            self._pieces = deque((0, piece) for _, piece in self._pieces)

    def _schedule_ends(self) -> None:
        for timer in self._ends:
            timer.cancel()
        self._ends = []
        now_ns = self._timing.now_ns()
        if (after_ns := self.fault.reset_after_ns) is not None:
            self._ends.append(self._timing.call_at(now_ns + after_ns, self._reset_on_schedule))
        if (after_ns := self.fault.close_after_ns) is not None:
            self._ends.append(self._timing.call_at(now_ns + after_ns, self._close_both))

    # Events from the source and the sink.

    def put(self, frames: list[Frame]) -> None:
        for frame in frames:
            self.link.count(frame)
            self.queued_bytes += len(frame.data)
        self._input.extend(frames)
        self._pump()

    def resumed(self) -> None:
        """Called when the sink becomes writable."""
        self._flush()

    def source_ended(self) -> None:
        """Called when the source has no more data. The sink is closed once it has received all frames. If the link is cut, closing waits
        until the link is healed.
        """
        self._finishing = True
        self._finish_if_done()

    def sink_ended(self) -> None:
        """Called when the sink's connection has closed."""
        self._sink_is_gone = True
        if not self._closed:
            self._abandon_frames()
            if not self.fault.half_open:
                self._shut()

    def deliver_undelivered(self) -> None:
        """Delivers the frames that were still in flight when an earlier connection between the same two nodes closed."""
        counts = self.link.counts
        frame_copies, lost = self.link.undelivered.take(self.identity, self._timing.now_ns())
        counts.dropped += lost
        counts.carried_over += len(frame_copies)
        for frame_copy in frame_copies:
            self.queued_bytes += len(frame_copy.data)
            self._enter(frame_copy)
        self._flush()

    # Decisions.

    def _pump(self) -> None:
        now_ns = self._timing.now_ns()
        while self._input:
            frame = self._input[0]
            if not self._decide(now_ns, frame):
                if self._retry is None:
                    self._retry = self._timing.call_at(now_ns + LINE_RETRY_NS, self._try_again)
                break
            self._input.popleft()
        self._flush()

    def _try_again(self) -> None:
        self._retry = None
        self._pump()

    def _decide(self, now_ns: int, frame: Frame) -> bool:
        """Decides whether a frame is sent, held back or dropped. Returns False if it must wait because the bandwidth queue is full."""
        fault, policy, link = self.fault, self._policy, self.link
        stream = fault.rule.stream
        if self._closed:
            self._drop(frame)
            return True
        if fault.black_hole or fault.half_open:
            self._lost_stream_data = self._lost_stream_data or stream
            link.record_decision(policy.frames, frame, "dropped", LOST)
            link.effects["dropped"] += 1
            self._drop(frame)
            return True
        if stream and self._held:
            self._hold(frame)
            return True
        number, retransmission_count = policy.frames, policy.retransmission_count
        is_express = len(frame.data) <= PACKET_BYTES_MIN and now_ns >= self._bulk_until_ns
        delivery = policy.put(now_ns, frame.kind, frame.term, len(frame.data), is_express)
        if fault.rule.bytes_per_s and delivery.delays_ns and not is_express:
            self._bulk_until_ns = now_ns + delivery.delays_ns[0] - fault.rule.delay_ns
        if stream and not delivery.held and not delivery.delays_ns:
            policy.frames = number
            return False
        if self._records_decisions:
            link.record_decision(number, frame, "held" if delivery.held else "passed" if delivery.delays_ns else "dropped", delivery)
        if delivery.held:
            self._hold(frame)
        elif delivery.delays_ns:
            if policy.retransmission_count > retransmission_count:
                link.effects["held"] += 1  # A stream does not lose a dropped frame, but holds it until the retransmission.
            self._send(now_ns, number, frame, delivery.delays_ns, delivery.corrupt)
        else:
            link.effects["dropped"] += 1
            self._drop(frame)
        return True

    def _hold(self, frame: Frame) -> None:
        self.link.counts.held += 1
        self.link.effects["held"] += 1
        self._held.append(frame)
        if frame.tapped_frame is not None:
            frame.tapped_frame.held()

    def _drop(self, frame: Frame) -> None:
        if frame.tapped_frame is not None:
            frame.tapped_frame.decided(0)
        self.lost_handshake = self.lost_handshake or frame.handshake is not None
        self.link.counts.dropped += 1
        self.queued_bytes -= len(frame.data)

    def _send(self, now_ns: int, number: int, frame: Frame, delays_ns: tuple[int, ...], corrupt: bool) -> None:
        fault, key, counts, effects = self.fault, self._policy.key, self.link.counts, self.link.effects
        data, torn = frame.data, False
        if frame.handshake is not None:
            delays_ns = delays_ns[:1]
        else:
            if corrupt:
                counts.corrupted += 1
                effects["corrupted"] += 1
                data = damaged(key, number, data, frame.payload_size, fault)
            if tear := tears_at(key, number, fault, len(data)):
                data, torn = data[:tear], True
        if frame.tapped_frame is not None:
            frame.tapped_frame.decided(len(delays_ns), corrupted=corrupt and frame.handshake is None)
        self.queued_bytes += len(data) * len(delays_ns) - len(frame.data)
        counts.duplicated += len(delays_ns) - 1
        effects["duplicated"] += len(delays_ns) - 1
        reorder_ns = self._reorder_ns(number) if fault.rule.reorder_ppm and not fault.rule.stream else 0
        if delays_ns[0] - reorder_ns >= DELAY_NS_MIN:
            counts.delayed += 1
            effects["delayed"] += 1
        sequence = next(self.link.sequences)
        rate = fault.rule.bytes_per_s
        trickle_ns = (len(data) - packet_bytes(rate)) * NS_PER_S // rate if rate else 0
        for index, delay_ns in enumerate(delays_ns):
            is_reordered = reorder_ns > 0 and index == 0
            trickles = 0 < trickle_ns < delay_ns  # A frame whose type the limit excludes has a shorter delay.
            due_ns = now_ns + delay_ns - (trickle_ns if trickles else 0)
            self._enter(FrameInFlight(number, frame, data, now_ns, due_ns, torn, sequence, effects, is_reordered, trickles))

    def _reorder_ns(self, number: int) -> int:
        """Returns the part of a frame's delay that is due to reordering."""
        delays_ns = decide(self._policy.key, number, self.fault.rule)
        return delays_ns[0] - decide(self._policy.key, number, self._rule_in_order)[0] if delays_ns else 0

    def _enter(self, frame_copy: FrameInFlight) -> None:
        due_ns = frame_copy.due_ns
        if self.fault.rule.stream:
            due_ns = self._last_due_ns = max(due_ns, self._last_due_ns)
        self._order += 1
        heappush(self._heap, (due_ns, self._order, frame_copy))

    # Writing.

    def _flush(self) -> None:
        """Writes the due frames while the sink is writable, and sets a timer for the next frame."""
        now_ns = self._timing.now_ns()
        out: list[bytes] = []
        while not self._closed:
            self._write_pieces(now_ns, out)
            heap = self._heap
            if self._pieces or not heap or heap[0][0] > now_ns:
                break
            if not self._sink.writable:
                self._sink.request_write()
                if not self._sink.writable:
                    break
            if not self._deliver(heappop(heap)[2], now_ns, out):
                return
        if out:
            self._sink.write(b"".join(out) if len(out) > 1 else out[0])
        self._schedule_next_write(now_ns)
        self._adjust_reading()
        if self._finishing:
            self._finish_if_done()

    def _deliver(self, frame_copy: FrameInFlight, now_ns: int, out: list[bytes]) -> bool:
        """Delivers one frame. Returns False if a fault closed or reset the connection at this frame."""
        counts, fault, data = self.link.counts, self.fault, frame_copy.data
        self.queued_bytes -= len(data)
        counts.delivered += 1
        counts.intended_ns += frame_copy.due_ns - frame_copy.put_ns
        counts.actual_ns += now_ns - frame_copy.put_ns
        counts.late_ns_max = max(counts.late_ns_max, now_ns - frame_copy.due_ns)
        if frame_copy.sequence < self._newest:
            counts.inverted += 1
            frame_copy.effects["inverted"] += frame_copy.is_reordered
        self._newest = max(self._newest, frame_copy.sequence)
        if fault.close_after_bytes is not None and self._passed_bytes + len(data) > fault.close_after_bytes:
            out.append(data[: max(0, fault.close_after_bytes - self._passed_bytes)])
            self._sink.write(b"".join(out))
            frame_copy.lose()
            self._close_both()
            return False
        self._passed_bytes += len(data)
        if frame_copy.torn:
            out.append(data)
            counts.torn += 1
            frame_copy.effects["torn"] += 1
            frame_copy.lose()
            self._sink.write(b"".join(out))
            self.reset_both("a frame was torn")
            return False
        if frame_copy.frame.tapped_frame is not None:
            frame_copy.frame.tapped_frame.arrived(now_ns)
        rate = fault.rule.bytes_per_s if frame_copy.trickles else 0
        if fault.slicer is not None:
            pieces = slices(self._policy.key, frame_copy.number, fault.slicer, data)
            if len(pieces) > 1:
                counts.sliced += 1
                self.link.effects["sliced"] += 1
        elif rate:
            pieces = [data[at : at + packet_bytes(rate)] for at in range(0, len(data), packet_bytes(rate))]
        else:
            out.append(data)
            return True
        at_ns = now_ns
        for index, piece in enumerate(pieces):
            if index:
                at_ns += max(fault.slicer.delay_ns if fault.slicer else 0, len(piece) * NS_PER_S // rate if rate else 0)
            self._pieces.append((at_ns, piece))
            self.queued_bytes += len(piece)
        return True

    def _write_pieces(self, now_ns: int, out: list[bytes]) -> None:
        """Writes each slice of a frame when it is due. Each slice is written separately, so that the receiver gets the frame in pieces."""
        while self._pieces and self._pieces[0][0] <= now_ns and self._sink.writable:
            if out:
                self._sink.write(b"".join(out))
                out.clear()
            piece = self._pieces.popleft()[1]
            self.queued_bytes -= len(piece)
            self._sink.write(piece)

    def _schedule_next_write(self, now_ns: int) -> None:
        due_ns = self._pieces[0][0] if self._pieces else self._heap[0][0] if self._heap else 0
        if due_ns <= now_ns or self._closed:
            return  # either nothing is queued, or the sink will call `resumed` when it is writable
        if self._timer is not None:
            if self._timer_ns <= due_ns:
                return
            self._timer.cancel()
        self._timer_ns = due_ns
        self._timer = self._timing.call_at(due_ns, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._flush()

    @property
    def queued_frames(self) -> int:
        return len(self._input) + len(self._heap) + len(self._held)

    def _adjust_reading(self) -> None:
        """Pauses reading when a queue limit is exceeded or the sink is blocked. Resumes reading once the queue has drained to half of its
        limits.
        """
        most = HELD_BYTES_MAX // 2 if self._stopped_reading else HELD_BYTES_MAX
        frames = HELD_FRAMES_MAX // 2 if self._stopped_reading else HELD_FRAMES_MAX
        blocked = bool(self._heap) and not self._sink.writable and self._heap[0][0] <= self._timing.now_ns()
        stop = not self._closed and (self.queued_bytes > most or self.queued_frames > frames or bool(self._input) or blocked)
        if stop != self._stopped_reading:
            self._stopped_reading = stop
            self._source.hold(stop)

    # Closing.

    def _finish_if_done(self) -> None:
        if not self._finishing or self._closed or self.fault.passes_nothing:
            return
        if not self.fault.rule.stream and self.identity is not None:
            # Frames that are already due are waiting only for a slow reader, so they are still delivered.
            self._abandon_frames(due_after_ns=self._timing.now_ns())
        if self._heap or self._input or self._held or self._pieces:
            return
        self._shut()
        if self.fault.slow_close_ns:
            self.link.counts.closes += 1
            self._count_end("closes")
            self._timing.call_at(self._timing.now_ns() + self.fault.slow_close_ns, self._sink.close)
        else:
            self._sink.close()

    def _abandon_frames(self, *, due_after_ns: int = -1) -> None:
        """Removes the frames in flight. In message mode they are kept for the next connection, and in stream mode they are dropped."""
        leaving = [frame_copy for due_ns, _, frame_copy in sorted(self._heap) if due_ns > due_after_ns]
        self._heap = [each for each in self._heap if each[0] <= due_after_ns]
        heapify(self._heap)
        self.queued_bytes -= sum(len(frame_copy.data) for frame_copy in leaving)
        outlive = not self.fault.rule.stream and not self.fault.half_open and self.identity is not None
        if not outlive:
            for frame_copy in leaving:
                frame_copy.lose()
        self.link.counts.dropped += self.link.undelivered.add(self.identity, leaving) if outlive else len(leaving)

    def _count_end(self, effect: str) -> None:
        self.link.effects[effect] += not self.life.is_ended_by_fault
        self.life.is_ended_by_fault = True

    def _reset_on_schedule(self) -> None:
        self._count_end("resets")
        self.reset_both("reset by a fault")

    def reset_both(self, because: str) -> None:
        """Resets both sides of the connection because of a fault."""
        self.link.counts.resets += 1
        self.link.events.add("reset", link=self.link.name, because=because)
        self._sink.reset()
        self._source.reset()

    def _close_both(self) -> None:
        self._count_end("closes")
        self.link.counts.closes += 1
        self.link.events.add("closed", link=self.link.name, because="closed by a fault")
        self._sink.close()
        self._source.close()

    def _shut(self) -> None:
        """Stops the pipe. Any data that is read later is dropped."""
        self._closed = True
        for timer in (self._timer, self._retry, *self._ends):
            if timer is not None:
                timer.cancel()
        self._timer = self._retry = None
        self._ends = []
        for frame in (*self._input, *self._held):
            self._drop(frame)
        self._input.clear()
        self._held.clear()
        self._pieces.clear()
        if self in self.link.pipes:
            self.link.pipes.remove(self)
        self._adjust_reading()
