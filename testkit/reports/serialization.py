"""Converts verdicts to and from JSON. The field names are stable. As in history files, non-UTF-8 bytes are written as {"hex": ...}.

Parsing is strict. A document that is not a verdict is rejected with the name of the invalid field.
"""

import dataclasses
from collections.abc import Mapping, Sequence

from pydantic import TypeAdapter, ValidationError

from quorate.testkit.checkers.histories.files import from_json
from quorate.testkit.checkers.histories.history import History, Operation
from quorate.testkit.checkers.verdict import Edge, Finding, Verdict

type Json = str | int | float | bool | Sequence[Json] | Mapping[str, Json] | None
_VERDICT, _FINDING, _OPERATION, _EDGE = TypeAdapter(Verdict), TypeAdapter(Finding), TypeAdapter(Operation), TypeAdapter(Edge)


# To JSON


def report_to_json(history: History, verdict: Verdict) -> dict[str, Json]:
    """Returns the output of `quorate verify --json`, which holds the verdict, the file name, and the metadata of the history."""
    return {"file": history.source, **verdict_to_json(verdict), "run": {name: value_to_json(fact) for name, fact in history.facts.items()}}


def verdict_to_json(verdict: Verdict) -> dict[str, Json]:
    return {
        "model": verdict.model,
        "verdict": verdict.answer.value,
        "reason": verdict.reason,
        "findings": [_finding_to_json(finding) for finding in verdict.findings],
        "facts": dict(verdict.facts),
    }


def _finding_to_json(finding: Finding) -> dict[str, Json]:
    return {
        "name": finding.name,
        "why": finding.why,
        "key": value_to_json(finding.key),
        "operations": [_operation_to_json(operation) for operation in finding.operations],
        "order": finding.order,
        "states": finding.states,
        "stuck": finding.stuck,
        # An edge identifies each of its operations by the operation's `called` position.
        "cycle": [
            {"source": edge.source.called, "kind": edge.kind, "target": edge.target.called, "reason": edge.reason} for edge in finding.cycle
        ],
        "omitted": finding.omitted,
    }


def _operation_to_json(operation: Operation) -> dict[str, Json]:
    return {
        "process": operation.process,
        "function": operation.function,
        "key": value_to_json(operation.key),
        "argument": value_to_json(operation.argument),
        "result": value_to_json(operation.result),
        "outcome": operation.outcome.value,
        "called": operation.called,
        "returned": operation.returned,
        "called_ns": operation.called_ns,
        "returned_ns": operation.returned_ns,
        "line": operation.line,
        "returned_line": operation.returned_line,
    }


def value_to_json(value: object) -> Json:
    match value:
        case None | bool() | int() | float() | str():
            return value
        case bytes():
            return {"hex": value.hex()}
        case tuple() | list():
            return [value_to_json(item) for item in value]
        case Mapping():
            return {str(name): value_to_json(item) for name, item in value.items()}
    raise TypeError(f"cannot convert the history value {value!r:.100} to JSON, because a history cannot hold a {type(value).__name__}")


# From JSON


def verdict_from_json(document: object) -> Verdict:
    """Parses a verdict. Raises ValueError if the document is not a valid verdict."""
    fields = _object(document, "a verdict")
    answer, findings = fields.pop("verdict", None), [_finding_from_json(finding) for finding in _list(fields, "findings")]
    return _parsed(Verdict, _VERDICT, fields | {"answer": answer, "findings": findings})


def _finding_from_json(document: object) -> Finding:
    fields = _object(document, "a finding")
    operations = [_operation_from_json(operation) for operation in _list(fields, "operations")]
    by_call = {operation.called: operation for operation in operations}
    cycle = [_edge_from_json(edge, by_call) for edge in _list(fields, "cycle")]
    return _parsed(Finding, _FINDING, fields | {"operations": operations, "cycle": cycle, "key": from_json(fields.get("key"))})


def _operation_from_json(document: object) -> Operation:
    fields = _object(document, "an operation")
    return _parsed(Operation, _OPERATION, fields | {name: from_json(fields.get(name)) for name in ("key", "argument", "result")})


def _edge_from_json(document: object, by_call: Mapping[int, Operation]) -> Edge:
    fields = _object(document, "an edge of a cycle")
    for end in ("source", "target"):
        called = fields.get(end)
        if not isinstance(called, int) or called not in by_call:
            raise ValueError(
                f'the "{end}" field of a cycle edge must match the "called" field of an operation in the same finding, got {called!r:.40}'
            )
        fields[end] = by_call[called]
    return _parsed(Edge, _EDGE, fields)


def _object(document: object, what: str) -> dict[str, object]:
    if not isinstance(document, dict):
        raise ValueError(f"{what} must be an object, got {document!r:.60}")
    return dict(document)


def _list(fields: Mapping[str, object], name: str) -> list[object]:
    items = fields.get(name)
    if not isinstance(items, list):
        raise ValueError(f'the "{name}" field must be a list, got {items!r:.60}')
    return items


def _parsed[Parsed: (Verdict, Finding, Operation, Edge)](
    kind: type[Parsed], adapter: TypeAdapter[Parsed], fields: Mapping[str, object]
) -> Parsed:
    unknown = fields.keys() - {field.name for field in dataclasses.fields(kind)}
    if unknown:
        raise ValueError(f"{kind.__name__} has no field {', '.join(sorted(unknown))}")
    try:
        return adapter.validate_python(fields)
    except ValidationError as problem:
        first = problem.errors()[0]
        raise ValueError(f"{kind.__name__}.{'.'.join(map(str, first['loc']))}: {first['msg']} (got {first['input']!r:.60})") from None
