"""One direction of a link, with the state that some faults need: the order of a stream, the queue of a slow link, and frame counts.

The delivery of a frame depends only on the link's random key, its fault settings (`Rule`), and the time, type, term and size of the earlier
frames. A link has no clock and no socket. The simulator and the live proxy pass in the time and carry out the link's decisions.
"""

from dataclasses import dataclass

from quorate.testkit.engine_simulator.world.policy import PPM, Rule, corrupts, decide, mix, spread

NS_PER_S = 1_000_000_000

# The maximum backlog of a bandwidth-limited link. This is about the size of a router's buffer.
QUEUE_BYTES_MAX = 1 << 20

# The minimum retransmission timeout of Linux. It doubles after each loss.
RETRANSMISSION_NS_MIN = 200_000_000
RETRANSMISSIONS_MAX = 6


@dataclass(frozen=True, slots=True)
class Delivery:
    """The decision on how to deliver one frame."""

    delays_ns: tuple[int, ...] = ()
    """The delay of each copy of the frame that arrives."""
    corrupt: bool = False
    """True if the frame arrives corrupted, which closes the connection."""
    held: bool = False
    """True if the frame is held back until the link is healed. This happens when a TCP-like link is cut."""
    streamed: bool = False
    """True if the frame arrives after all earlier frames of the stream."""


LOST = Delivery()
HELD = Delivery(held=True)


class DirectedLink:
    """Decides how each frame on one direction of a link is delivered.

    Frames must be passed to `put` in the order in which they are sent. The fault settings in `rule` can be changed at any time.
    """

    __slots__ = ("_due_ns", "_express_free_ns", "_free_ns", "_passed", "_rule", "frames", "key", "retransmission_count")

    def __init__(self, key: int, rule: Rule) -> None:
        self.key = key
        self.frames = 0
        self.retransmission_count = 0
        self._rule = rule
        self._due_ns = 0
        """The arrival time of the last frame of the stream."""
        self._free_ns = 0
        """The time at which the link will have sent all queued frames."""
        self._express_free_ns = 0
        """The time at which the link will have sent all queued express frames."""
        self._passed: dict[str, tuple[int, int]] = {}
        """For each frame type, the latest term and the number of frames sent in that term. The counts are reset when the link's fault
        settings change.
        """

    @property
    def rule(self) -> Rule:
        return self._rule

    @rule.setter
    def rule(self, rule: Rule) -> None:
        self._rule = rule
        self._passed = {}
        self._free_ns = self._express_free_ns = 0

    def put(self, now_ns: int, kind: str, term: int, size: int, is_express: bool = False) -> Delivery:
        """Decides how the next frame is delivered. Under a bandwidth limit, an express frame waits only for other express frames."""
        rule = self._rule
        if (rule.only or rule.first) and not self._applies(rule, kind, term):
            rule = rule.other or _OPEN
        frame = self.frames
        self.frames = frame + 1
        if rule.plain:
            return Delivery(decide(self.key, frame, rule))
        if rule.cut:
            return HELD if rule.stream else LOST
        wait_ns = 0
        if rule.bytes_per_s:
            begins_ns = max(now_ns, self._express_free_ns if is_express else self._free_ns)
            if (begins_ns - now_ns) * rule.bytes_per_s > QUEUE_BYTES_MAX * NS_PER_S:
                return LOST
            sending_ns = size * NS_PER_S // rule.bytes_per_s
            self._free_ns = max(now_ns, self._free_ns) + sending_ns
            wait_ns = begins_ns + sending_ns - now_ns
            if is_express:
                self._express_free_ns, self._due_ns = now_ns + wait_ns, 0
        delays = (self._streamed(frame, rule, now_ns, wait_ns),) if rule.stream else decide(self.key, frame, rule)
        if not rule.stream and wait_ns:
            delays = tuple(delay + wait_ns for delay in delays)
        return Delivery(delays, corrupts(self.key, frame, rule), streamed=rule.stream)

    def rewind(self, due_ns: int) -> None:
        """Sets the arrival time of the last frame of the stream, so that later frames can be rescheduled after it."""
        self._due_ns = due_ns

    def release(self, now_ns: int) -> int:
        """Returns the delay of the next frame among those that were held back while the link was cut. When the link is healed, those frames
        arrive in a burst.
        """
        self._due_ns = max(self._due_ns + 1, now_ns + self._rule.delay_ns)
        return self._due_ns - now_ns

    def _streamed(self, frame: int, rule: Rule, now_ns: int, wait_ns: int) -> int:
        bits = mix(self.key, frame)
        delay = rule.delay_ns + wait_ns
        if rule.jitter_ns:
            delay = max(0, delay + spread(rule.jitter, rule.jitter_ns, mix(bits, 1)))
        timeout = max(RETRANSMISSION_NS_MIN, 2 * rule.delay_ns)
        for attempt in range(RETRANSMISSIONS_MAX):
            if mix(bits, 2 + attempt) % PPM >= rule.drop_ppm:
                break
            delay += timeout << attempt
            self.retransmission_count += 1
        self._due_ns = max(self._due_ns + 1, now_ns + delay)
        return self._due_ns - now_ns

    def _applies(self, rule: Rule, kind: str, term: int) -> bool:
        if rule.only and kind not in rule.only:
            return False
        if not rule.first:
            return True
        latest, count = self._passed.get(kind, (term, 0))
        if term > latest:
            latest, count = term, 0
        self._passed[kind] = (latest, count + 1)
        return count < rule.first


_OPEN = Rule()
