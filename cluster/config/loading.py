"""Loads the settings of a node from a TOML file, the environment (QUORATE_*) and flags. Later sources override earlier ones.

Every invalid setting is reported before anything starts, with the name of the field and the values that it accepts.
"""

import json
import os
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from difflib import get_close_matches
from pathlib import Path
from typing import Any, NamedTuple

from pydantic import BaseModel, Field, ValidationError, create_model
from pydantic_settings import EnvSettingsSource, SettingsError

from quorate.cluster.config.address_checks import listener_problems, listeners_of
from quorate.cluster.config.data_location import DataLocation, data_path, has_data, unexpanded_problem
from quorate.cluster.config.setting_values import Converter, WrittenFloat, read_toml, trimmed_path
from quorate.cluster.config.settings import ENVIRONMENT_PREFIX, ConfigError, ExplicitConfig, NodeConfig, ServicesConfig
from quorate.cluster.security.tls.credentials import VARIABLES
from quorate.inputs.values import folded, merged

COMMAND_VARIABLES = (
    "QUORATE_ENDPOINTS",
    "QUORATE_BACKEND",
    "QUORATE_LOCAL",
    "QUORATE_GROUP",
    "QUORATE_CONTROL",
    "QUORATE_FENCE",
    "QUORATE_TASK",
    "QUORATE_SERVICE",
)
"""The QUORATE_* variables that are not node settings.

Some of these variables select the cluster that the `quorate` command connects to. The command sets the others for a child program that it
runs under a lock. QUORATE_SERVICE names an application's service.
"""
SERVICE_LINK = re.compile(r"\w+_(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT_\d+_(TCP|UDP|SCTP)(_\w+)?)=.*|\w+_PORT=\w+://.*")
"""Matches the variables that Kubernetes sets in every container for a service whose name begins with "quorate"."""


class LoadedConfig(NamedTuple):
    """The parsed settings of a node, together with details of the original input that are lost in parsing."""

    config: NodeConfig
    location: DataLocation
    soft_errors: list[str]
    """A message for each questionable setting.

    A new node rejects such settings. A node that already has data tolerates them, because it has run with them before.
    """


class _EnvironmentSource(EnvSettingsSource):
    """An environment variable source that accepts lists in comma-separated form (`a,b`) as well as in JSON."""

    def decode_complex_value(self, field_name: str, field: object, value: str) -> object:
        return json.loads(value, parse_float=WrittenFloat) if value.lstrip().startswith(("[", "{", '"')) or value == "null" else value


def load(path: Path | None, flags: Mapping[str, object] | None = None, services: Mapping[str, type[BaseModel]] | None = None) -> NodeConfig:
    """Loads the settings from the file at `path`, then from the environment, and then from `flags`.

    `flags` has the same nested structure as the file. `services` maps the name of each service to its settings model. Raises a
    `ConfigError` that lists every invalid field.
    """
    return load_with_origin(path, flags, services).config


def load_with_origin(
    path: Path | None,
    flags: Mapping[str, object] | None,
    services: Mapping[str, type[BaseModel]] | None,
    service_listeners: Callable[[NodeConfig], Mapping[str, str]] = lambda config: {},
) -> LoadedConfig:
    """Loads the settings like `load`, and also returns the details needed to open or create the data directory safely.

    `service_listeners` returns the addresses that services listen on, keyed by setting name. They are checked with the node's own.
    """
    where = str(path) if path else "the environment and flags"
    model, converter = _model_with(services or {}), Converter(missing="required, but not set in the file, the environment or the flags")
    settings: dict[str, Any] = {}
    written = ""
    for source in (_read_file(path), _read_environment(model), flags or {}):
        written = next((str(value) for name, value in source.items() if folded(name) == "data"), written)
        settings = merged(settings, converter.convert(model, source))
    if isinstance(settings.get("data"), str):
        with suppress(ValueError):  # The converter has already reported the error.
            settings["data"] = data_path(written := trimmed_path(written))
    try:
        config = model(**settings)
    except ValidationError as error:
        raise ConfigError(f"{where}: {converter.explain(error, model)}") from None
    listeners = {**listeners_of(config), **service_listeners(config)}
    soft_errors = [*converter.soft_errors, *listener_problems(listeners), *filter(None, [unexpanded_problem(config.data)])]
    if soft_errors and not has_data(config.data):
        raise ConfigError(f"{where}: {'; '.join(soft_errors)}")
    return LoadedConfig(config, DataLocation(config, written, path), soft_errors)


def _model_with(services: Mapping[str, type[BaseModel]]) -> type[NodeConfig]:
    sections: dict[str, Any] = {name: (settings, ...) for name, settings in services.items()}
    known: type[ServicesConfig] = create_model("KnownServices", __base__=ServicesConfig, **sections)

    class WithServices(ExplicitConfig):
        services: known = Field(default={}, validate_default=True)  # type: ignore[valid-type]  # The type is created at run time.

    return WithServices


def _read_file(path: Path | None) -> Mapping[str, object]:
    try:
        return read_toml(path) if path else {}
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}; specify an existing file with --config") from None
    except ValueError as error:
        raise ConfigError(f"{path}: {error}") from None


def _read_environment(model: type[NodeConfig]) -> Mapping[str, object]:
    try:
        given = _EnvironmentSource(model)()
        # Quotes can be a meaningful part of a service's setting, so they are kept there.
        return {name: value if name == "services" else _unquoted(value) for name, value in given.items()}
    except RecursionError:
        raise ConfigError(f"the JSON value of a {ENVIRONMENT_PREFIX}* environment variable is nested too deeply") from None
    except SettingsError as error:
        raise ConfigError(
            f"a {ENVIRONMENT_PREFIX}* environment variable is not valid JSON ({error}); fix the value, or set each field in a "
            f"separate variable named {ENVIRONMENT_PREFIX}SECTION__FIELD"
        ) from None


def _unquoted(value: object) -> object:
    """Removes the quotes that Docker's `--env-file` leaves around a value. The quotes are kept if they are part of the name of an existing
    file.
    """
    if isinstance(value, dict):
        return {name: _unquoted(each) for name, each in value.items()}
    quoted = isinstance(value, str) and not os.path.exists(value) and re.fullmatch(r"""(["'])(.+)\1""", value.strip())
    return quoted[2] if quoted else value


def unknown_variables(environment: Mapping[str, str] = os.environ) -> Iterator[str]:
    """Yields a warning for each QUORATE_* variable that is not a setting, so that typos do not go unnoticed.

    Each warning suggests the most similar valid name.
    """
    known = [*_variables(NodeConfig, ENVIRONMENT_PREFIX), *COMMAND_VARIABLES, *VARIABLES.values()]
    for given, value in environment.items():
        name = given.upper()
        if not name.startswith(ENVIRONMENT_PREFIX) or name in known or not value:
            continue
        if name.removeprefix(ENVIRONMENT_PREFIX).partition("__")[0].lower() in NodeConfig.model_fields:
            continue  # `load` reports unknown fields within a section.
        if SERVICE_LINK.fullmatch(f"{name}={value}"):
            continue
        nearest = get_close_matches(name, known, n=1, cutoff=0)[0]
        yield f"{given} is not a setting and has no effect; the closest match is {nearest}"


def _variables(section: type[BaseModel], prefix: str) -> Iterator[str]:
    for name, field in section.model_fields.items():
        yield (variable := f"{prefix}{name.upper()}")
        if isinstance(field.annotation, type) and issubclass(field.annotation, BaseModel):
            yield from _variables(field.annotation, f"{variable}__")
