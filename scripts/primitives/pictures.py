"""The shared style of the hashing, circuit breaker and benchmark pictures. It works on light and dark pages, and in greyscale."""

from quorate.testkit.reports.svg import element, figure

STYLE = """
text { font: 12px ui-monospace, monospace; fill: #1c232b; } .tick { font-size: 11px; fill: #4d5966; } .page { fill: #ffffff; }
.grid { stroke: #e3e7ec; } .axis { stroke: #93a1b0; } .quiet { fill: #dde2e8; } .mark { fill: none; stroke: #1c232b; stroke-width: 1.5; }
.s0 { fill: #2563c9; } .s1 { fill: #e07b1a; } .s2 { fill: #2c9a6e; }
@media (prefers-color-scheme: dark) {
text { fill: #e8edf2; } .tick { fill: #a9b5c1; } .page { fill: #10151b; } .grid { stroke: #232c36; } .axis { stroke: #55616e; }
.quiet { fill: #313b46; } .mark { stroke: #e8edf2; } .s0 { fill: #6fa3f5; } .s1 { fill: #f0a050; } .s2 { fill: #55c497; }
}"""


def picture(width: float, height: float, label: str, *drawn: str) -> str:
    """Returns the contents of a complete SVG file."""
    page = element("rect", width=width, height=height, class_="page")
    return f"{figure(width, height, label, element('style', STYLE), page, *drawn)}\n"
