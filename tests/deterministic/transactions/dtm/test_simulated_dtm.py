"""dtm's transactions stay atomic and ordered under faults, and do not without each of the leader's safeguards."""

import pytest

from quorate.transactions.model.responses import ResponseKind
from quorate.transactions.node.callbacks import ServiceResponse
from quorate.transactions.node.dtm import runner
from quorate.transactions.node.dtm.runner import DtmRunner, Progress
from tests.deterministic.transactions.dtm.simulated_dtm import Violation, campaign


@pytest.mark.full(keep=2)
@pytest.mark.parametrize("seed", range(20))
def test_every_transaction_is_atomic_whatever_happens_to_leaders_and_calls(seed: int) -> None:
    world = campaign(seed)

    assert {} == world.violations
    assert {"succeed", "failed"} <= {status for _, status in world.statuses}


def trust_the_log_about_steps(patch: pytest.MonkeyPatch) -> None:
    def progress_of(self: DtmRunner, record) -> Progress:
        unbegun = {index for index, bits in enumerate(record.progress) if not bits and record.kind == "saga"}
        return self._progress.setdefault(record.gid, Progress(bytearray(record.progress), unbegun))

    patch.setattr(DtmRunner, "_progress_of", progress_of)


def ignore_the_order(patch: pytest.MonkeyPatch) -> None:
    unblocked = runner._unblocked
    patch.setattr(runner, "_unblocked", lambda record, left, is_forward: unblocked(record, left, is_forward=True) if is_forward else left)


def skip_the_check_back(patch: pytest.MonkeyPatch) -> None:
    send = DtmRunner._send

    async def refuse(self: DtmRunner, record, call) -> ServiceResponse:
        return ServiceResponse(ResponseKind.REFUSED, "timed out") if call.op == "msg" else await send(self, record, call)

    patch.setattr(DtmRunner, "_send", refuse)


@pytest.mark.parametrize(
    ("ablate", "violation"),
    [
        (trust_the_log_about_steps, Violation.NOT_ATOMIC),
        (ignore_the_order, Violation.OUT_OF_ORDER),
        (skip_the_check_back, Violation.LOST_MESSAGE),
    ],
)
def test_the_campaign_notices_a_missing_safeguard(monkeypatch: pytest.MonkeyPatch, ablate, violation: Violation) -> None:
    ablate(monkeypatch)

    assert any(violation in campaign(seed).violations for seed in range(20))
