"""Set-up that all campaigns of this folder share."""

import pytest

from tests.deterministic.cluster.node.steps import install_words  # noqa: F401


@pytest.fixture(autouse=True)
def service_of_words(install_words):  # noqa: F811
    """It says nothing of the rights that its commands need, and the older release does not have its group."""
    install_words()
