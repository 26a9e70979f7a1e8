"""Scenario verbs for processes and clocks: starting a cluster, advancing time, elections, crashes, restarts and pauses."""

from inspect import signature

from quorate.protocols.core import NodeId
from quorate.testkit.engine_simulator.scenario.context import CommandError, ScenarioContext
from quorate.testkit.engine_simulator.scenario.language import Arguments, number, verb
from quorate.testkit.engine_simulator.scenario.links import deliver_all
from quorate.testkit.engine_simulator.world.node import Node

NODES_MAX = 9
TICKS_MAX = 10_000
"""The maximum number of ticks per command, which keeps a command from running for minutes."""
CAMPAIGN_TICKS_MAX = 1_000
DRIFT_PPM_MAX = 900_000
"""The maximum drift. Beyond this, a clock would almost stop or run twice as fast, which is no longer drift."""


@verb("cluster COUNT [OPTION=FIGURE...] [NODE.OPTION=FIGURE...]")
def cluster(scene: ScenarioContext, words: Arguments) -> None:
    """Starts nodes n1 to nCOUNT with these engine options. An option that is prefixed with a node's name applies only to that node."""
    count = words.number("COUNT", least=1)
    if count > NODES_MAX:
        raise CommandError(f"COUNT must be at most {NODES_MAX}, got {count}")
    every: dict[str, int] = {}
    own: dict[NodeId, dict[str, int]] = {}
    for word in words.rest():
        key, equals, figure = word.partition("=")
        name, dot, option = key.rpartition(".")
        known = list(signature(scene.engine.configure).parameters)
        if not equals or option not in known:
            raise CommandError(f"expected option=value, got {word!r}; the options of {scene.engine.name} are {' '.join(known)}")
        (own.setdefault(name, {}) if dot else every)[option] = number(figure, option, least=-1)
    try:
        scene.raise_curtain(count, every, own)
    except ValueError as error:
        raise CommandError(str(error)) from None


# --- time ---


def advance_tick(scene: ScenarioContext, node: Node) -> None:
    node.clock.jump(node.clock.tick_ns)
    if not node.paused:
        node.turn()
    scene.let_happen()


@verb("tick NODE [COUNT]")
def tick(scene: ScenarioContext, words: Arguments) -> None:
    """Advances NODE's clock by COUNT ticks (default 1), with one turn per tick."""
    node = words.running()
    for _ in range(words.number("COUNT", otherwise=1)):
        advance_tick(scene, node)


@verb("clock NODE COUNT | NODE drift PPM")
def clock(scene: ScenarioContext, words: Arguments) -> None:
    """Makes NODE's clock jump forward by COUNT ticks, or back if COUNT is negative. NODE notices the jump in its next turn. With `drift`,
    the clock runs PPM parts per million faster (or slower, if negative) than true time, which `wait` and `run` advance.
    """
    node, word = words.node(), words.word("COUNT")
    if word != "drift":
        node.clock.jump(number(word, "COUNT", least=-TICKS_MAX) * node.clock.tick_ns)
        return
    rate = words.number("PPM", least=-DRIFT_PPM_MAX)
    if rate > DRIFT_PPM_MAX:
        raise CommandError(f"PPM must be at most {DRIFT_PPM_MAX}, got {rate}")
    node.clock.drift(scene.stage.schedule.now, rate)


@verb("wait COUNT")
def wait(scene: ScenarioContext, words: Arguments) -> None:
    """Advances true time by COUNT ticks without delivering messages. Every running node takes a turn at each tick of its own clock, and
    disks complete the syncs that are due.
    """
    for _ in range(ticks(words)):
        advance_time(scene)


@verb("run COUNT")
def run(scene: ScenarioContext, words: Arguments) -> None:
    """Advances true time by COUNT ticks and delivers all messages after each tick."""
    for _ in range(ticks(words)):
        advance_time(scene)
        deliver_all(scene)


def ticks(words: Arguments) -> int:
    count = words.number("COUNT")
    if count > TICKS_MAX:
        raise CommandError(f"COUNT must be at most {TICKS_MAX}, got {count}")
    return count


def advance_time(scene: ScenarioContext) -> None:
    """Advances true time by one tick."""
    stage = scene.stage
    end = stage.schedule.now + stage.settings.tick_ns

    def keep(node: Node) -> None:
        due = node.clock.until_next_ns(stage.schedule.now)
        if stage.schedule.now + due <= end:
            stage.schedule.after(due, strike, node)

    def strike(node: Node) -> None:
        if node.core is not None:
            if not node.paused:
                node.turn()
            keep(node)

    for node in stage.nodes.values():
        if node.core is not None:
            keep(node)
    stage.schedule.run_until(end)
    scene.let_happen()


# --- elections ---


CANDIDATE_ROLES = ("candidate", "precandidate", "looking")
"""The engines' names for the role of a node that is requesting votes."""


def start_campaign(scene: ScenarioContext, node: Node) -> None:
    for _ in range(CAMPAIGN_TICKS_MAX):
        if node.core is None or node.core.status.role in CANDIDATE_ROLES or node.core.leader == node.name:
            return
        advance_tick(scene, node)
    scene.say(node.name, f"asks for no votes in {CAMPAIGN_TICKS_MAX} ticks")


@verb("campaign NODE")
def campaign(scene: ScenarioContext, words: Arguments) -> None:
    """Advances NODE's clock until NODE requests votes."""
    start_campaign(scene, words.running())


@verb("elect NODE")
def elect(scene: ScenarioContext, words: Arguments) -> None:
    """Advances NODE's clock until NODE requests votes, then delivers all messages. Prints only the resulting leader."""
    node, trace = words.running(), scene.stage.trace
    trace.on = False
    try:
        start_campaign(scene, node)
        deliver_all(scene)
    finally:
        trace.on = True
    leader = scene.stage.leader()
    scene.say("--", "nobody leads" if leader is None else f"{leader.name} leads term {leader.leads}")


# --- crashes, restarts and pauses ---


@verb("kill NODE [--lose-unsynced|--torn-tail]")
def kill(scene: ScenarioContext, words: Arguments) -> None:
    """Kills NODE's process. By default its disk keeps everything that was written. With `--lose-unsynced` the disk keeps only synced data,
    and with `--torn-tail` it also keeps half of the first unsynced batch.
    """
    node = words.running()
    option = words.one_of("the option", ("--lose-unsynced", "--torn-tail")) if words.more else ""
    if option == "--torn-tail" and not node.disk.pending:
        raise CommandError(f"{node.name} has no unsynced batch; use `hold` to keep a batch from being synced")
    if option:
        node.disk.discard()
    else:
        node.disk.flush()
    scene.stage.crash(node)
    if option == "--torn-tail":
        node.disk.torn = 1


@verb("restart NODE")
def restart(scene: ScenarioContext, words: Arguments) -> None:
    """Restarts NODE, which must be down, from the state on its disk."""
    node = words.node()
    if node.core is not None:
        raise CommandError(f"{node.name} is already running")
    scene.stage.start(node)


@verb("pause NODE")
def pause(scene: ScenarioContext, words: Arguments) -> None:
    """Pauses NODE's process, like SIGSTOP. Incoming messages are queued."""
    words.running().paused = True


@verb("resume NODE")
def resume(scene: ScenarioContext, words: Arguments) -> None:
    """Resumes NODE's paused process."""
    node = words.running()
    if not node.paused:
        raise CommandError(f"{node.name} is not paused")
    node.resume()
