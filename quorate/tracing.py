"""Optional OpenTelemetry spans. Message spans follow OpenTelemetry's semantic conventions for messaging.

Invariants:

- OpenTelemetry is used only once the application has imported it and set a tracer provider. Until then, every span is `NO_SPAN`.
- A span can be left in another task or thread than the one that entered it, and out of order. OpenTelemetry's `detach` allows neither, so
  `restore` attaches the outer context instead.
"""

import sys
from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from contextlib import contextmanager
from functools import lru_cache
from typing import Literal, Self
from urllib.parse import parse_qsl, urlencode

lazy from opentelemetry import baggage, context, propagate, trace
lazy from opentelemetry.context import Context
lazy from opentelemetry.trace import NoOpTracer, ProxyTracer, StatusCode, Tracer, TracerProvider, get_current_span, set_span_in_context
lazy from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

Attributes = Mapping[str, str | int]
Parent = str | Mapping[str, str] | None
"""The result of `carried`, the headers of a message, or None for the current span. Without a valid context, a new trace begins."""

CARRIED_LENGTH_MAX = 512
"""The maximum length of a stored context. A `tracestate` that exceeds it is dropped, because every node keeps the context in memory."""
_KEY = "quorate-span"


class Span:
    """A span that records nothing, and the interface of those that do. A `with` block makes the span current, and then ends it."""

    carried = ""
    """This span's context, in the form that the function `carried` returns."""

    def child(self, operation: str, target: str, branch: str) -> Span:
        """Starts the span of a branch under this transaction's span, whichever span is current."""
        return self

    def set(self, attribute: str, value: str | int) -> None:
        """Sets an attribute."""

    def activate(self) -> None:
        """Makes the span the parent of those that the calling task or thread starts."""

    def deactivate(self) -> None:
        """Reverses `activate`."""

    def end(self, error: BaseException | str | None = None) -> None:
        """Ends the span, unless it has ended. `error` is an exception, or a word for the kind of failure."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None: ...


NO_SPAN = Span()


class _OpenTelemetrySpan(Span):
    def __init__(self, tracer: Tracer, name: str, attributes: Attributes, parent: Context | None, kind: str = "INTERNAL") -> None:
        creation = trace.get_current_span(parent).get_span_context()
        links = [trace.Link(creation)] if kind in ("CLIENT", "CONSUMER") and creation.is_valid else []
        self._tracer = tracer
        self._attributes = {key: value for key, value in attributes.items() if value != ""}
        self.inner = tracer.start_span(name, parent, trace.SpanKind[kind], self._attributes, links)
        self._context = trace.set_span_in_context(self.inner, parent)
        self.is_active = False

    @property
    def carried(self) -> str:  # type: ignore[override]
        return carried(self._context)

    def child(self, operation: str, target: str, branch: str) -> Span:
        return _OpenTelemetrySpan(self._tracer, f"{operation} {target}", {**self._attributes, "quorate.branch.id": branch}, self._context)

    def set(self, attribute: str, value: str | int) -> None:
        if self.inner.is_recording():
            self.inner.set_attribute(attribute, value)

    def activate(self) -> None:
        self.outer, self.is_active = context.get_current(), True
        context.attach(context.set_value(_KEY, self, self._context))

    def deactivate(self) -> None:
        self.is_active = False
        restore()

    def end(self, error: BaseException | str | None = None) -> None:
        if not self.inner.is_recording():
            return
        if error is not None and not isinstance(error, GeneratorExit):
            self.inner.set_attribute("error.type", error if isinstance(error, str) else type(error).__qualname__)
            self.inner.set_status(StatusCode.ERROR, str(error))
            if isinstance(error, Exception):
                self.inner.record_exception(error)
        self.inner.end()

    def __enter__(self) -> Self:
        self.activate()
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self.deactivate()
        self.end(error)


def span(name: str, attributes: Attributes, parent: Parent = None) -> Span:
    """Starts a span without making it current. Empty attributes are omitted."""
    return NO_SPAN if (tracer := _tracer()) is None else _OpenTelemetrySpan(tracer, name, attributes, _extract(parent))


def request_span(name: str, attributes: Attributes, caller: str) -> Span:
    """Starts a span under the caller's span, or under the current one if the server's instrumentation already continues that trace.

    The span keeps the current baggage in either case.
    """
    if (tracer := _tracer()) is None:
        return NO_SPAN
    theirs = _extract(caller)
    is_other_trace = _trace_id(theirs) not in (0, _trace_id(None))
    return _OpenTelemetrySpan(tracer, name, attributes, set_span_in_context(get_current_span(theirs)) if is_other_trace else None)


@contextmanager
def request_baggage(headers: Iterable[tuple[str, str]]) -> Iterator[None]:
    """Makes the baggage in a request's headers current, as the application's propagators read it.

    Instrumentation that already continues the request's trace has read the baggage, and whatever the server has removed stays removed.
    """
    if _tracer() is None:
        yield
        return
    fields: dict[str, str] = {}
    for name, text in headers:
        key = name.lower()
        fields[key] = f"{fields[key]},{text}" if key in fields else text
    theirs = _extract(fields)
    inner = outer = context.get_current()
    if not _trace_id(theirs) or _trace_id(theirs) != _trace_id(None):
        for name, value in {**baggage.get_all(theirs), **baggage.get_all()}.items():
            inner = baggage.set_baggage(name, value, inner)
    context.attach(inner)
    try:
        yield
    finally:
        context.attach(outer)


def message_span(
    operation: Literal["create", "send", "process"], topic: str, id: str, parent: Parent = None, *, system: str = "quorate", group: str = ""
) -> Span:
    """Starts a message's span. Without `parent`, it is the producer's span, whose context the message must carry."""
    if (tracer := _tracer()) is None:
        return NO_SPAN
    attributes = {
        "messaging.system": system,  # Newer conventions replace this name with the next one.
        "messaging.system.name": system,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": topic,
        "messaging.message.id": id,
        "messaging.consumer.group.name": group,
    }
    kind = "PRODUCER" if parent is None else "CONSUMER" if operation == "process" else "CLIENT"
    return _OpenTelemetrySpan(tracer, f"{operation} {topic}", attributes, _extract(parent), kind)


def carried(context: Context | None = None) -> str:
    """Returns the W3C trace context of the current span as a URL query string, or an empty string. It contains no baggage."""
    if _tracer() is None:
        return ""
    fields: dict[str, str] = {}
    TraceContextTextMapPropagator().inject(fields, context)
    text = urlencode(fields)
    return text if len(text) <= CARRIED_LENGTH_MAX else urlencode({"traceparent": fields["traceparent"]})


def inject(headers: MutableMapping[str, str]) -> None:
    """Adds the headers of the application's propagators for the current span. Existing headers are kept."""
    if _tracer() is not None:
        fields: dict[str, str] = {}
        propagate.inject(fields)
        for name, value in fields.items():
            headers.setdefault(name, value)


def restore() -> None:
    """Removes the spans that have been deactivated, here or elsewhere, from the context of the calling task or thread."""
    if _tracer() is not None and not sys.is_finalizing():  # A generator may be closed when imports no longer work.
        while isinstance(own := context.get_value(_KEY), _OpenTelemetrySpan):
            if own.is_active or trace.get_current_span() is not own.inner:
                return
            context.attach(own.outer)


def _trace_id(context: Context | None) -> int:
    """Returns the id of the trace in a context, or in the current one for None. The id is 0 if there is no trace."""
    return get_current_span(context).get_span_context().trace_id


def _extract(parent: Parent) -> Context | None:
    if parent is None:
        return None
    if isinstance(parent, str):
        return TraceContextTextMapPropagator().extract(dict(parse_qsl(parent)), context.Context())
    return propagate.extract({name: str(value) for name, value in parent.items()}, context.Context())


def _tracer() -> Tracer | None:
    # The function is also missing while another thread is still importing the module.
    get_provider = getattr(sys.modules.get("opentelemetry.trace"), "get_tracer_provider", None)
    return None if get_provider is None else _tracer_of(get_provider())


@lru_cache(maxsize=1)
def _tracer_of(provider: TracerProvider) -> Tracer | None:
    tracer = provider.get_tracer("quorate")
    return None if isinstance(tracer, NoOpTracer | ProxyTracer) else tracer
