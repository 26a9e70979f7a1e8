"""A Sphinx extension that builds the site from plain Markdown, so that the pages need no directives and stay readable on GitHub."""

import re
from html import escape
from pathlib import Path

from docutils import nodes
from pygments.lexers.special import TextLexer
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

SECTION = re.compile(r"^## (.+)\n((?:(?!## ).*\n)*)", re.MULTILINE)
LISTED_PAGE = re.compile(r"^- \[(.+?)\]\(([^)#]+)\.md\)", re.MULTILINE)
MERMAID = "mermaid.min.js"
"""The script that draws the diagrams. `scripts/docs` copies it into the site."""


def add_navigation(app: Sphinx, page: str, source: list[str]) -> None:
    """Makes the pages that an index (a README.md under docs/) lists its children in the sidebar."""
    if not (page.startswith("docs/") and page.endswith("README")):
        return
    for caption, text in SECTION.findall(source[0]) or [("", source[0])]:
        entries = "".join(f"{title} <{target}>\n" for title, target in LISTED_PAGE.findall(text))
        source[0] += f"\n```{{toctree}}\n:hidden:\n:caption: {caption}\n\n{entries}```\n".replace(":caption: \n", "")


class Diagram(SphinxDirective):
    """A `mermaid` block. The site shows its source text if the Mermaid script is missing."""

    has_content = True

    def run(self) -> list[nodes.Node]:
        source = escape("\n".join(self.content))
        return [nodes.raw("", f'<pre class="mermaid">{source}</pre>', format="html")]


def add_diagram_script(app: Sphinx, page: str, template: str, context: dict[str, object], tree: nodes.document | None) -> None:
    if 'class="mermaid"' in str(context.get("body")) and Path(app.outdir, "_static", MERMAID).exists():
        app.add_js_file(MERMAID)


def write_entry_page(app: Sphinx, error: Exception | None) -> None:
    """Writes the index.html that a web server looks for, which redirects to the manual's index."""
    target = f"{app.config.root_doc}.html"
    page = f'<!doctype html><title>Quorate</title><meta http-equiv="refresh" content="0; url={target}"><a href="{target}">Manual</a>\n'
    Path(app.outdir, "index.html").write_text(page, "utf-8")


def setup(app: Sphinx) -> dict[str, bool]:
    app.add_directive("mermaid", Diagram)
    app.add_lexer("scenario", TextLexer)
    app.connect("source-read", add_navigation)
    app.connect("html-page-context", add_diagram_script)
    app.connect("build-finished", write_entry_page)
    return {"parallel_read_safe": True}
