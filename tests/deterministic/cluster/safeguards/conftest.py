"""Set-up that all campaigns of this folder share."""

import pytest

from tests.deterministic.cluster.node.steps import install_words  # noqa: F401


@pytest.fixture(autouse=True)
def service_of_words(install_words):  # noqa: F811
    """Installs a service that declares no permissions for its commands, and whose group the older release lacks."""
    install_words()
