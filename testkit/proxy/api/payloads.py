"""The request bodies of the control API. A request is fully validated before it changes anything.

Faults and partition shapes have the same names as in the simulator. Times are in milliseconds, and rates are fractions from 0 to 1. Every
validation error names the field and its valid values.
"""

from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, ValidationError, model_validator

from quorate.clock import NS_PER_MS
from quorate.cluster.config.settings import checked_name
from quorate.errors import BadRequest
from quorate.testkit.engine_simulator.world.policy import PPM, Jitter, Rule
from quorate.testkit.proxy.fault import Fault, Mode, Slicer
from quorate.testkit.proxy.framing import MESSAGES
from quorate.testkit.proxy.tap import KEEP_MAX

TTL_S_MAX = 3_600.0
"""The maximum lifetime of a fault. The limit prevents a forgotten fault from lasting forever. A fault that should last longer must be
renewed.
"""
DELAY_MS_MAX = 600_000.0
FAULTS_MAX = 256
NS_PER_US = 1_000
HANDSHAKES = ("hello", "welcome")

Probability = Annotated[float, Field(ge=0, le=1)]
Ms = Annotated[float, Field(ge=0, le=DELAY_MS_MAX)]
Names = Annotated[list[str], Field(min_length=1, max_length=64)]
Identifier = Annotated[str, AfterValidator(checked_name)]


class Payload(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)


class SlicePayload(Payload):
    """The settings for splitting frames into slices that are sent separately."""

    average_bytes: int = Field(ge=1, le=1 << 20)
    variation_bytes: int = Field(default=0, ge=0, le=1 << 20)
    delay_us: int = Field(default=0, ge=0, le=1_000_000)


class Isolate(Payload):
    """A partition that cuts one node off from all other nodes."""

    kind: Literal["isolate"]
    node: str


class Partition(Payload):
    """A partition that cuts two groups of nodes off from each other."""

    kind: Literal["partition", "halves"]
    left: Names
    right: Names


class Minority(Payload):
    """A partition that cuts off the largest possible minority of the nodes. The minority includes the given node. The other nodes in the
    minority are chosen pseudo-randomly, based on the seed.
    """

    kind: Literal["minority"]
    node: str = ""


class OneWay(Payload):
    """A partition that cuts the links from `sources` to `destinations`, but not the links in the reverse direction."""

    kind: Literal["one-way"]
    sources: Names
    destinations: Names


class Bridge(Payload):
    """A partition that splits the listed nodes into two halves. The halves can communicate only through the node in the middle
    of the list.
    """

    kind: Literal["bridge"]
    nodes: list[str] = []


class Ring(Payload):
    """A partition in which every node can reach a different majority. It requires at least four nodes."""

    kind: Literal["ring"]
    nodes: list[str] = []


class Flapping(Payload):
    """A partition that cuts and heals the links `count` times, or until the fault ends if `count` is omitted."""

    kind: Literal["flapping"]
    links: Names
    half_period_ms: float = Field(ge=1, le=DELAY_MS_MAX)
    count: int | None = Field(default=None, ge=1, le=10_000)


class Swizzle(Payload):
    """A partition that cuts the links one by one and heals them in a different order, repeating until the fault ends."""

    kind: Literal["swizzle"]
    links: Names = ["*"]
    step_ms: float = Field(ge=1, le=DELAY_MS_MAX)


Shape = Annotated[Isolate | Partition | Minority | OneWay | Bridge | Ring | Flapping | Swizzle, Field(discriminator="kind")]


class FaultPayload(Payload):
    """One fault and the links that it applies to. The links are selected either by name (`links`) or by a partition shape (`shape`). If a
    shape is given without any fault settings, the selected links are cut.
    """

    links: Names | None = None
    shape: Shape | None = None
    mode: Literal["stream", "message"] | None = None
    delay_ms: Ms = 0
    jitter_ms: Ms = 0
    jitter: Literal["uniform", "normal", "exponential", "pareto"] = "uniform"
    drop: Probability = 0
    duplicate: Probability = 0
    reorder: Probability = 0
    reorder_ms: Ms = 0
    corrupt: Probability = 0
    corrupt_part: Literal["payload", "header", "forged"] = "payload"
    bytes_per_s: int = Field(default=0, ge=0, le=1 << 40)
    cut: bool = False
    only: list[str] = []
    first: int = Field(default=0, ge=0, le=1 << 30)
    tear: Probability = 0
    slice: SlicePayload | None = None
    close_after_bytes: int | None = Field(default=None, ge=0)
    slow_close_ms: Ms = 0
    refuse: bool = False
    black_hole: bool = False
    half_open: bool = False
    reset_after_ms: Ms | None = None

    @model_validator(mode="after")
    def _is_consistent(self) -> FaultPayload:
        if (self.links is None) == (self.shape is None):
            raise ValueError('a fault must have exactly one of the fields "links" and "shape"')
        if self.links is not None and self.fault(Mode.MESSAGE).is_none:
            raise ValueError('this fault has no effect; set a field such as "delay_ms", "drop" or "cut"')
        if self.reorder and not self.reorder_ms:
            raise ValueError('"reorder" requires "reorder_ms", the maximum time for which a frame is held back')
        known = sorted({kind.__name__ for kind in MESSAGES.values()} | set(HANDSHAKES))
        # On a client link the frame types are RPC methods, which only the nodes know.
        if "client" not in self.model_dump_json(include={"links", "shape"}):
            for word in self.only:
                if word not in known:
                    raise ValueError(f'unknown message type {word!r} in the "only" field; the types are {", ".join(known)}')
        return self

    def fault(self, mode: Mode) -> Fault:
        """Converts this payload to a `Fault`. The `mode` argument is the link's default mode, which is used if the payload does not set
        one.
        """
        stream = (self.mode or mode.value) == Mode.STREAM.value
        rule = Rule(
            delay_ns=_ns(self.delay_ms),
            jitter_ns=_ns(self.jitter_ms),
            jitter=Jitter(self.jitter),
            drop_ppm=_ppm(self.drop),
            duplicate_ppm=_ppm(self.duplicate),
            reorder_ppm=_ppm(self.reorder),
            reorder_ns=_ns(self.reorder_ms),
            corrupt_ppm=_ppm(self.corrupt),
            corrupt_header=self.corrupt_part == "header",
            bytes_per_s=self.bytes_per_s,
            cut=self.cut,
            only=frozenset(self.only),
            first=self.first,
            stream=stream,
        )
        cut = self.slice
        return Fault(
            rule,
            forges=bool(self.corrupt) and self.corrupt_part == "forged",
            tear_ppm=_ppm(self.tear),
            slicer=None if cut is None else Slicer(cut.average_bytes, cut.variation_bytes, cut.delay_us * NS_PER_US),
            close_after_bytes=self.close_after_bytes,
            slow_close_ns=_ns(self.slow_close_ms),
            refuse=self.refuse,
            black_hole=self.black_hole,
            half_open=self.half_open,
            reset_after_ns=None if self.reset_after_ms is None else _ns(self.reset_after_ms),
        )

    def check_link(self, link: str, mode: Mode, *, is_peer_link: bool) -> None:
        """Raises BadRequest if this fault cannot be applied to the link."""
        if not is_peer_link and (self.mode == "message" or self.corrupt):
            raise BadRequest(
                f'{link} is a client link and does not support "corrupt" or mode "message", because client frames have no '
                "checksum and cannot be dropped individually; use a peer link"
            )
        fault = self.fault(mode)
        if fault.rule.stream and (self.duplicate or self.reorder):
            raise BadRequest(
                f'{link} is in stream mode, which cannot duplicate or reorder frames; set "mode" to "message", '
                'or omit "duplicate" and "reorder"'
            )


class TransactionPayload(Payload):
    """The body of PUT /faults, which describes a set of faults that is applied atomically."""

    id: Identifier
    ttl_s: float = Field(gt=0, le=TTL_S_MAX)
    seed: int = Field(default=0, ge=0, lt=1 << 63)
    faults: list[FaultPayload] = Field(min_length=1, max_length=FAULTS_MAX)


class HealPayload(Payload):
    """The body of POST /heal. Without an `id`, all faults are healed."""

    id: Identifier | None = None
    verify: bool = True


class TapPayload(Payload):
    """The body of PUT /frames."""

    keep: int = Field(default=200_000, ge=1, le=KEEP_MAX)
    links: Names = ["*"]


class CalibrationPayload(Payload):
    """The body of POST /calibrate."""

    rounds: int = Field(default=2_000, ge=100, le=100_000)
    frame_bytes: int = Field(default=128, ge=32, le=65_536)


def explain(problem: ValidationError) -> str:
    """Returns a message that gives the location, the problem and the value of every invalid field."""
    problems = []
    for error in problem.errors():
        where = ".".join(map(str, error["loc"]))
        message = error["msg"].removeprefix("Value error, ")
        if error["type"] == "extra_forbidden":
            message = "no such field"
        came = "" if error["type"] in ("missing", "value_error") else f" (got {error['input']!r:.80})"
        problems.append(f"{where}: {message}{came}" if where else message)
    return "; ".join(problems)


def _ns(ms: float) -> int:
    return round(ms * NS_PER_MS)


def _ppm(share: float) -> int:
    return round(share * PPM)
