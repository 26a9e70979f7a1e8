"""The counterpart of the `quorate_cluster` fixture for unittest and Django's test runner."""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any
from unittest import TestCase, TestResult

from quorate import isolation
from quorate.testing.cluster import InProcessCluster
from quorate.testing.connections import connect_between_tests

if TYPE_CHECKING:
    _Base = TestCase
else:
    _Base = object


class ClusterMixin(_Base):
    """Gives each test of a `unittest` or Django test case an empty `InProcessCluster`, from before `setUp` until after its cleanups.

    Example:
        ```python
        class SearchTests(ClusterMixin, TestCase):
            def test_the_limit_ends(self):
                self.quorate_cluster.advance(60)
        ```
    """

    quorate_groups: Sequence[str] = ()
    """The `groups` argument of the cluster."""

    @property
    def quorate_cluster(self) -> InProcessCluster:
        """The cluster of the running test."""
        # The test case stores no reference, because Django's parallel runner pickles it to report a subtest.
        if InProcessCluster._running is None:
            raise AttributeError("quorate_cluster exists only while a test is running")
        return InProcessCluster._running

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if TestCase in cls.__mro__[: cls.__mro__.index(ClusterMixin)]:
            raise TypeError(f"{cls.__name__} must list ClusterMixin before its test case class; otherwise, the mixin has no effect")

    @classmethod
    def setUpClass(cls) -> None:
        """Keeps the set-up of the class away from the application's endpoints too.

        :meta private:
        """
        if isolation.redirect is None:
            isolation.redirect = connect_between_tests
            cls.addClassCleanup(setattr, isolation, "redirect", None)
        super().setUpClass()

    def run(self, result: TestResult | None = None) -> TestResult | None:
        """Runs the test with its cluster.

        :meta private:
        """
        with self._with_cluster():
            return super().run(result)

    def debug(self) -> None:
        """Runs the test with its cluster, and lets its exception propagate.

        :meta private:
        """
        with self._with_cluster():
            super().debug()

    def _with_cluster(self) -> AbstractContextManager[object]:
        running = InProcessCluster._running  # Under pytest, the test might use the fixture too.
        return nullcontext() if running else InProcessCluster(groups=self.quorate_groups)
