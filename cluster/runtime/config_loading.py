"""Reads the settings of a node: a TOML file, then the environment (QUORATE_*), then flags; the later wins.

Every mistake is an error before anything starts, naming the field and what it accepts.
"""

import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from difflib import get_close_matches
from pathlib import Path
from typing import Any, get_args

from pydantic import BaseModel, Field, ValidationError, create_model
from pydantic_core import ErrorDetails
from pydantic_settings import BaseSettings, PydanticBaseSettingsSource, SettingsError

from quorate.cluster.runtime.config import ENVIRONMENT_PREFIX, ConfigError, NodeConfig, ServicesConfig, is_loopback
from quorate.cluster.tls.credentials import VARIABLES

FOR_COMMANDS = ("QUORATE_ENDPOINTS", "QUORATE_LOCAL", "QUORATE_GROUP", "QUORATE_CONTROL", "QUORATE_FENCE", "QUORATE_TASK")
"""Variables that tell the `quorate` command which cluster is meant, or that it sets for commands under a lock; no settings of a node."""
SERVICE_LINK = re.compile(r"\w+_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?)=.*|\w+_PORT=\w+://.*")
"""What Kubernetes sets in every container for a service whose name begins with "quorate"."""


class _FileSource(PydanticBaseSettingsSource):
    """The values of one parsed TOML file."""

    def __init__(self, settings_cls: type[BaseSettings], values: dict[str, object]) -> None:
        super().__init__(settings_cls)
        self._values = values

    def get_field_value(self, field: object, field_name: str) -> tuple[object, str, bool]:
        return self._values.get(field_name), field_name, False

    def __call__(self) -> dict[str, object]:
        return self._values


def load(path: Path | None, flags: Mapping[str, object] | None = None, services: Mapping[str, type[BaseModel]] | None = None) -> NodeConfig:
    """File, then environment, then `flags` (nested as in the file). ConfigError lists every wrong field. `services`: their settings."""
    where = str(path) if path else "the environment and flags"
    try:
        values = tomllib.loads(path.read_text("utf-8")) if path else {}
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}; give an existing file with --config") from None
    except (tomllib.TOMLDecodeError, UnicodeDecodeError) as error:
        raise ConfigError(f"{path}: not valid TOML: {error}") from None

    sections: dict[str, Any] = {name: (settings, ...) for name, settings in (services or {}).items()}
    known: type[ServicesConfig] = create_model("KnownServices", __base__=ServicesConfig, **sections)

    class FromFile(NodeConfig):
        services: known = Field(default={}, validate_default=True)  # type: ignore[valid-type]  # made above

        @classmethod
        def settings_customise_sources(
            cls,
            settings_cls: type[BaseSettings],
            init_settings: PydanticBaseSettingsSource,
            env_settings: PydanticBaseSettingsSource,
            dotenv_settings: PydanticBaseSettingsSource,
            file_secret_settings: PydanticBaseSettingsSource,
        ) -> tuple[PydanticBaseSettingsSource, ...]:
            return init_settings, env_settings, _FileSource(settings_cls, values)

    try:
        return FromFile(**dict(flags or {}))  # type: ignore[arg-type]  # checked by pydantic, field by field
    except SettingsError as error:
        # A section or a table given as one variable has to be JSON; this is what says that it is none.
        raise ConfigError(f"{ENVIRONMENT_PREFIX}*: {error}: not valid JSON; or give its fields one by one, as SECTION__FIELD") from None
    except ValidationError as error:
        raise ConfigError(f"{where}: " + "; ".join(_explain(problem, FromFile) for problem in error.errors())) from None


def questionable_settings(config: NodeConfig) -> Iterator[str]:
    """A sentence for each setting that is accepted, but hardly meant so."""
    mine = config.members.get(config.node)
    for section, advertised, listener in (("peer", config.peer_address, config.peer), ("client", config.client_address, config.client)):
        listed = "" if mine is None else mine.peer if section == "peer" else mine.client
        if listed and listed != advertised:
            yield f"members.{config.node}.{section} is {listed}, but {config.node} itself tells others {advertised}: make them the same"
        elif is_loopback(listener.listen) and not is_loopback(advertised):
            yield f"{section}.listen = {listener.listen} is reached from this machine only, but others are told {advertised}"
    others = [member.peer for name, member in config.members.items() if name != config.node]
    if is_loopback(config.peer_address) and not all(map(is_loopback, others)):
        yield f"the other members have addresses on other machines, where {config.peer_address} is not {config.node}: set peer.advertise"


def unknown_variables(environment: Mapping[str, str] = os.environ) -> Iterator[str]:
    """A sentence for each QUORATE_* that is no setting, with the nearest one that is: a mistyped setting has no effect."""
    known = [*_variables(NodeConfig, ENVIRONMENT_PREFIX), *FOR_COMMANDS, *VARIABLES.values()]
    for given, value in environment.items():
        name = given.upper()
        if not name.startswith(ENVIRONMENT_PREFIX) or name in known or not value:
            continue
        if name.removeprefix(ENVIRONMENT_PREFIX).partition("__")[0].lower() in NodeConfig.model_fields:
            continue  # in a section, where `load` names what does not exist
        if SERVICE_LINK.fullmatch(f"{name}={value}"):
            continue
        nearest = get_close_matches(name, known, n=1, cutoff=0)[0]
        yield f"{given} is no setting and has no effect; the nearest is {nearest}"


def _variables(section: type[BaseModel], prefix: str) -> Iterator[str]:
    for name, field in section.model_fields.items():
        yield (variable := f"{prefix}{name.upper()}")
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            yield from _variables(field.annotation, f"{variable}__")


def _explain(problem: ErrorDetails, settings: type[BaseModel]) -> str:
    """One wrong field: its dotted name, what is wrong, and what it accepts."""
    place = problem["loc"]
    name = ".".join(map(str, place))
    if problem["type"] == "extra_forbidden":
        return f"{name}: no such setting{_accepted(place, settings)}"
    message = problem["msg"].removeprefix("Value error, ")
    if problem["type"] == "missing":
        return f"{name}: needed, but neither in the file nor the environment nor the flags"
    return f"{name}: {message} (got {problem['input']!r:.80})" if name else message


def _accepted(place: tuple[int | str, ...], settings: type[BaseModel]) -> str:
    """The settings that exist beside an unknown one."""
    kind: object = settings
    for name in place[:-1]:
        if isinstance(kind, type) and issubclass(kind, BaseModel):
            kind = kind.model_fields[str(name)].annotation
        else:  # a table: its values are of one kind, whatever their names
            kind = get_args(kind)[-1]
    return f"; accepted: {', '.join(kind.model_fields)}" if isinstance(kind, type) and issubclass(kind, BaseModel) else ""
