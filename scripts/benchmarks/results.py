"""Queries over the result rows of a run."""

from benchmarks.cluster import Row


class Results:
    def __init__(self, rows: list[Row]) -> None:
        self._rows = rows

    def rows(self, **fields: object) -> list[Row]:
        """Returns the rows that have the given field values."""
        return [row for row in self._rows if all(row.get(name) == value for name, value in fields.items())]

    def systems(self, op: str) -> list[str]:
        """Returns the names of the systems that have results for `op`. Quorate comes first, and the rest follow in the order they were
        started.
        """
        found = list(dict.fromkeys(str(row["system"]) for row in self._rows if row["op"] == op))
        return sorted(found, key=lambda system: system != "quorate")

    def in_flight(self, op: str) -> list[int]:
        return sorted({int(str(row["in_flight"])) for row in self._rows if row["op"] == op})

    def values(self, field: str, rows: list[Row]) -> list[float]:
        return [float(str(row[field])) for row in rows if field in row]

    def by_role(self, field: str, rows: list[Row]) -> list[dict[str, float]]:
        """Returns one field of each row. The field must be a mapping from roles, such as leader or client, to numbers."""
        return [figures for row in rows if isinstance(figures := row.get(field), dict)]

    def quotients(self, field: str, op: str, systems: tuple[str, str], in_flight: int | None = None) -> list[float]:
        """Returns the ratio of the first system's result to the second system's, for each repetition in which both were measured. `field`
        names the result.
        """
        above, below = (
            {row["round"]: float(str(row[field])) for row in self.rows(op=op, system=system, in_flight=in_flight)} for system in systems
        )
        return [above[round_] / below[round_] for round_ in above if below.get(round_)]
