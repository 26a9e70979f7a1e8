"""Services are found by their entry points, with their settings and state machines; an invalid one is reported with a remedy."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest

from quorate.cluster.config.loading import load
from quorate.cluster.config.settings import ConfigError
from quorate.cluster.kv.keyvalue import KeyValueMachine
from quorate.cluster.node.environment import Environment
from quorate.cluster.node.node import Node
from quorate.cluster.node.services import groups_of_services, installed_services, make_machine, settings_of_services
from quorate.errors import BadRequest, Unavailable
from quorate.testkit.chaos.workloads import named
from quorate.testkit.chaos.workloads.load import KeysWorkload
from tests.support.cluster.node.single_node import alone, running
from tests.support.packages import install
from tests.support.waiting import PATIENCE_S, until

TALLY = """
from aiohttp import web
from pydantic import BaseModel
from quorate.services import Service, StateMachine
from tests.support.cluster.node.world import Words

class Tally(StateMachine):
    pass

class TallyService(Service):
    name = "tally"

    class Settings(BaseModel, extra="forbid"):
        step: int
        names: list[str] = []
        password: str = ""

    @classmethod
    def machine(cls):
        return Tally()

class Grouped(TallyService):
    Settings = Service.Settings
    groups = ("_tally",)

    @classmethod
    def machine(cls):
        return Words()

class BadlyGrouped(Grouped):
    groups = ("tally",)

class Broken(Grouped):
    @classmethod
    def machine(cls):
        raise OSError("no state machine today")

class NoService:
    name = "tally"

class Busy(Service):
    name = "tally"

    @classmethod
    def workloads(cls):
        from quorate.testkit.chaos.workloads.load import KeysWorkload

        class Busy(KeysWorkload):
            settings = {"groups": {"busy": {}}}

        return {"busy": Busy, "idle": Tally}

class TakesMethod(Service):
    name = "tally"

    def methods(self):
        return {"ping": None}

class LacksNeeds(Service):
    name = "tally"

    def methods(self):
        from quorate.services import Method

        return {"tally": Method(print, ())}

class Declares(Service):
    name, handler, types = "tally", print, ()

    def methods(self):
        from quorate.services import ANY_USER, Method

        return {"tally": Method(self.handler, self.types, ANY_USER)}

class HasAsyncHandler(Declares):
    async def handler(self, connection, id): ...

class HasListOfTypes(Declares):
    types = [str]

class HasUnion(Declares):
    types = (str | None,)

class HasGenericType(Declares):
    types = (list[str],)

class TakesRoute(Service):
    name = "tally"

    def routes(self):
        return [web.post("/health", None)]
"""

Install = Callable[[Mapping[str, Mapping[str, str]]], None]


@pytest.fixture
def install_tally(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Install]:
    monkeypatch.syspath_prepend(tmp_path)
    installed_services.cache_clear()
    yield lambda points: install(tmp_path, "tally", TALLY, points)
    installed_services.cache_clear()


def test_a_group_gets_the_machine_of_the_service_that_it_names(install_tally: Install) -> None:
    install_tally({"quorate.services": {"tally": "tally:TallyService"}, "quorate.machines": {"alone": "tally:Tally"}})

    assert isinstance(make_machine("keyvalue"), KeyValueMachine)
    assert ["Tally", "Tally"] == [type(make_machine(name)).__name__ for name in ("tally", "alone")]
    with pytest.raises(BadRequest, match="unknown state machine 'talley'; available state machines: access, alone, keyvalue, tally"):
        make_machine("talley")


@pytest.mark.parametrize(
    ("name", "value", "complaint"),
    [
        ("tally", "tally:Missing", "service 'tally' .* cannot be imported: .*Missing.*; fix or uninstall"),
        ("tally", "nowhere:TallyService", "cannot be imported: No module named 'nowhere'"),
        ("tally", "tally:NoService", "is not a subclass of quorate.services.Service"),
        ("count", "tally:TallyService", "has the name 'tally', which differs from the name of its entry point"),
    ],
)
def test_an_entry_point_that_names_no_service_is_reported_with_the_remedy(
    install_tally: Install, name: str, value: str, complaint: str
) -> None:
    install_tally({"quorate.services": {name: value}})

    with pytest.raises(BadRequest, match=complaint):
        installed_services()


@pytest.mark.parametrize(
    ("value", "complaint"),
    [
        ("TakesMethod", "a method named 'ping' already exists"),
        ("LacksNeeds", "the method 'tally' does not specify who may call it"),
        ("HasAsyncHandler", "the method 'tally' has an `async def` handler"),
        ("HasListOfTypes", "needs a tuple with the class of each parameter, such as (str, int), got [<class 'str'>]"),
        ("HasUnion", "got (str | None,)"),
        ("HasGenericType", "got (list[str],)"),
        ("TakesRoute", "the route /health is already used by the node"),
    ],
)
async def test_a_node_does_not_start_with_a_method_or_route_that_is_taken_or_declared_wrongly(
    install_tally: Install, tmp_path: Path, value: str, complaint: str
) -> None:
    install_tally({"quorate.services": {"tally": f"tally:{value}"}})

    with pytest.raises(ExceptionGroup) as failed:
        await Node(alone(tmp_path), Environment(on_hosting=lambda: None)).run()
    assert complaint in str(failed.value.exceptions[0])


async def test_every_node_hosts_the_groups_of_services_which_do_not_count_for_readiness(install_tally: Install, tmp_path: Path) -> None:
    install_tally({"quorate.services": {"tally": "tally:Grouped"}})
    async with running(alone(tmp_path)) as n1:

        def is_hosted() -> bool:
            if "_tally" not in n1.node.groups:
                with pytest.raises(Unavailable, match="n1 does not host group '_tally' yet"):
                    n1.node.replica("_tally")
            return "_tally" in n1.node.groups

        await until(is_hosted)
        replica = n1.node.replica("_tally")
        async with asyncio.timeout(PATIENCE_S):
            await anext(leadership async for leadership in replica.leadership() if leadership.is_leader)
        assert b"1" == await replica.propose(b"word", timeout=PATIENCE_S)
        replica.fail(ValueError("broken machine"))

        assert (True, "") == n1.node.ready()
        assert (True, "_tally: stopped: ValueError: broken machine") == n1.node.health()
        n1.node.replica("default").fail(ValueError("broken too"))
        assert not n1.node.health()[0]


async def test_a_node_serves_without_a_group_of_a_service_that_cannot_be_hosted(
    install_tally: Install, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    install_tally({"quorate.services": {"tally": "tally:Broken"}})
    config = alone(tmp_path)
    for _ in range(2):  # when it is created, and after a restart
        async with running(config) as n1:
            await until(lambda: "cannot host a service group" in capsys.readouterr().out)
            assert ((True, ""), (True, "")) == (n1.node.ready(), n1.node.health())


def test_a_group_of_a_service_has_a_name_that_no_configuration_can_give(install_tally: Install) -> None:
    install_tally({"quorate.services": {"tally": "tally:BadlyGrouped"}})

    with pytest.raises(BadRequest, match="the names of its groups must begin with '_', got 'tally'"):
        groups_of_services()


async def test_an_engine_that_loses_writes_does_not_host_service_groups(install_tally: Install, tmp_path: Path) -> None:
    install_tally({"quorate.services": {"tally": "tally:Grouped"}})
    async with running(alone(tmp_path, engine="logship")) as n1:
        with pytest.raises(BadRequest, match="service group '_tally' requires another engine: logship is log shipping"):
            n1.node.replica("_tally")


def test_a_service_provides_workloads_for_chaos_runs(install_tally: Install) -> None:
    install_tally({"quorate.services": {"tally": "tally:Busy"}})

    assert (KeysWorkload, "Busy") == (named("keys"), named("busy").__name__)
    with pytest.raises(BadRequest, match="unknown workload 'lazy'; the available workloads are busy, etcd, idle, keys"):
        named("lazy")
    with pytest.raises(BadRequest, match="workload 'idle' must be a subclass"):
        named("idle")


def test_a_service_has_a_section_of_the_configuration_and_of_the_environment(
    install_tally: Install, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_tally({"quorate.services": {"tally": "tally:TallyService"}})
    services, plain = settings_of_services(), alone(tmp_path).model_dump(exclude={"services"}, exclude_unset=True)

    with pytest.raises(ConfigError, match=r"services\.tally\.step: required, but not set in the file"):
        load(None, plain, services)
    with pytest.raises(ConfigError, match=r"services\.tally\.stop: no such setting; accepted: step, names, password"):
        load(None, {**plain, "services": {"tally": {"step": 1, "stop": 2}}}, services)
    with pytest.raises(ConfigError, match=r"services\.taly: no such setting; accepted: keyvalue, access, etcd, tally"):
        load(None, {**plain, "services": {"taly": {}}}, services)
    monkeypatch.setenv("QUORATE_SERVICES__TALLY__STEP", "3")
    monkeypatch.setenv("QUORATE_SERVICES__TALLY__NAMES", '["a", "b"]')
    monkeypatch.setenv("QUORATE_SERVICES__TALLY__PASSWORD", "0123")
    found = load(None, plain, services).services.model_dump()

    assert {"step": 3, "names": ["a", "b"], "password": "0123"} == found["tally"]
