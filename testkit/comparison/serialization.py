"""Serializes the results as JSON with stable keys. In a simulated run, only the `facts` object depends on the time and the machine."""

from collections.abc import Mapping, Sequence

from quorate.testkit.comparison.claims import evaluate
from quorate.testkit.comparison.measurements import Cell, Measurement
from quorate.testkit.comparison.results import Results

type Json = str | int | float | bool | Sequence[Json] | Mapping[str, Json] | None


def results_to_json(results: Results) -> dict[str, Json]:
    """Returns everything that the HTML report shows, together with all samples."""
    claims, unmeasured = evaluate(results)
    return {
        "facts": dict(results.facts),
        "engines": list(results.engines),
        "rows": {
            row.key: {
                "words": row.words,
                "unit": row.unit,
                "engines": {name: _cell_to_json(cell) for name in results.columns() if (cell := results.get(row.key, name)) is not None},
            }
            for _, rows in results.sections()
            for row in rows
        },
        "claims": [{"note": one.note, "case": one.case, "verdict": one.verdict.value, "evidence": one.evidence} for one in claims],
        "not_measured": [{"what": what, "why": reason} for what, reason in (*results.missing, *unmeasured)],
    }


def _cell_to_json(cell: Cell) -> Json:
    if isinstance(cell, Measurement):
        low, high = cell.interval
        return {
            "median": round(cell.median, 6),
            "median_from": round(low, 6),
            "median_to": round(high, 6),
            "exact": cell.exact,
            "samples": [round(sample, 6) for sample in cell.samples],
        }
    return cell
