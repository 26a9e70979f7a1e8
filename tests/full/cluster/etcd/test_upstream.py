"""etcd's own integration tests pass against Quorate's nodes, except those that upstream.toml lists with a reason.

Select one with `-k`, as in `-k TestKVRange`, and another engine than Raft with `--engine`. The first run on a machine compiles etcd.
"""

import re
import shutil
import tomllib
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

from tests.support.etcd.upstream.harness import SOURCE, GoTest, Harness, Outcome, installed_tests
from tests.support.paths import ROOT
from tests.support.waiting import TimedOut

pytestmark = [
    pytest.mark.skipif(not (shutil.which("go") and SOURCE.exists()), reason="apt-get install golang-go golang-etcd-server-dev"),
    pytest.mark.timeout(900),
]

CONCURRENT_TESTS = 4  # The tests mostly wait for leases and elections.
ATTEMPTS_MAX = 3
TIMED_OUT = re.compile(r"timed out|too long|deadline exceeded|in time|keepalive closed|--- SKIP")
"""The tests were written for a server in their own process, and have time limits that a busy machine can exceed."""

LISTS = tomllib.loads(Path(__file__).with_name("upstream.toml").read_text())
INSTALLED = installed_tests()
FAILURES = {name: output for difference in LISTS["differences"] for name, output in difference["tests"].items()}


def matching(pattern: str) -> list[GoTest]:
    return [test for test in INSTALLED if pattern == test.file or fnmatchcase(test.name, pattern)]


NOT_RUN = {reason: [test for pattern in patterns for test in matching(pattern)] for reason, patterns in LISTS["not_run"].items()}
APPLICABLE = [test for test in INSTALLED if not any(test in tests for tests in NOT_RUN.values())]
RUN = [test for test in APPLICABLE if FAILURES.get(test.name) is not False]


def is_expected(test: GoTest, outcome: Outcome) -> bool:
    return not outcome.passed and FAILURES[test.name] in outcome.output if test.name in FAILURES else outcome.passed


def run(harness: Harness, test: GoTest, engine: str) -> Outcome:
    for _ in range(ATTEMPTS_MAX):
        outcome = harness.run(test, engine=engine, election_timeout_ms=LISTS["election_timeout_ms"].get(test.name, 1000))
        if is_expected(test, outcome) or not TIMED_OUT.search(outcome.output):
            break
    return outcome


@pytest.fixture(scope="module")
def outcomes(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[GoTest, Future[Outcome]]]:
    """Runs the selected Go tests in the background, several at a time."""
    selected = [item.callspec.params["go_test"] for item in request.session.items if "go_test" in item.fixturenames]
    engine = {None: "raft", "all": "raft"}.get(asked := request.config.getoption("--engine"), asked)
    harness = Harness(tmp_path_factory.mktemp("etcd"))
    harness.build()
    harness.make_certificates()
    with harness.forking_nodes(), ThreadPoolExecutor(CONCURRENT_TESTS) as pool:
        yield {test: pool.submit(run, harness, test, engine) for test in selected}
        pool.shutdown(cancel_futures=True)


@pytest.mark.parametrize("go_test", RUN, ids=[test.name for test in RUN])
def test_a_go_test_passes_or_fails_as_listed(go_test: GoTest, outcomes: dict[GoTest, Future[Outcome]]) -> None:
    outcome = outcomes[go_test].result()
    if not is_expected(go_test, outcome) and TIMED_OUT.search(outcome.output):
        raise TimedOut(outcome.output)
    assert is_expected(go_test, outcome), outcome.output


def test_each_listed_test_exists_and_is_listed_once() -> None:
    patterns = [pattern for tests in (*LISTS["not_run"].values(), *(each["tests"] for each in LISTS["differences"])) for pattern in tests]
    listed = [test for pattern in patterns for test in matching(pattern)]

    assert [] == [pattern for pattern in (*patterns, *LISTS["election_timeout_ms"]) if not matching(pattern)]
    assert [] == [test for test in listed if listed.count(test) > 1]


def test_the_guide_documents_each_difference_and_has_the_true_counts() -> None:
    guide = " ".join(word for name in ("guides/etcd", "reference/edge-cases") for word in (ROOT / f"docs/{name}.md").read_text().split())
    counts = {"Pass": len(APPLICABLE) - len(FAILURES), "Depend on a difference below": len(FAILURES)}
    counts |= {f"Not run: {reason}": len(tests) for reason, tests in NOT_RUN.items()}

    assert [] == [each["guide"] for each in LISTS["differences"] if each["guide"] not in guide]
    assert counts == {label: int(count) for label, count in re.findall(r"\| ((?:Pass|Depend|Not run)[^|]*) \| (\d+) \|", guide)}
    assert f"the {len(INSTALLED)} integration tests" in guide
