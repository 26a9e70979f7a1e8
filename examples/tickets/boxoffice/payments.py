"""A stand-in for a payment provider. It keeps its records outside the shop's database, and accepts an idempotency key as real ones do."""

from django.conf import settings

CHARGES = settings.DATA / "charges"


def charge(card: str, *, idempotency_key: str) -> bool:
    """Returns False if the card is declined."""
    if card == "declined":
        return False
    CHARGES.mkdir(exist_ok=True)
    (CHARGES / idempotency_key).touch()
    return True


def refund(*, idempotency_key: str) -> None:
    (CHARGES / idempotency_key).unlink(missing_ok=True)


def charge_count() -> int:
    return sum(1 for _ in CHARGES.glob("*"))
