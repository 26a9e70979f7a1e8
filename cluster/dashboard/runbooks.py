"""Serves docs/operations/runbooks.md as a dashboard page.

In the source tree, templates/runbooks.md is a symbolic link to that file. In a wheel, it is a copy.
"""

import posixpath
import re
from functools import cache
from itertools import pairwise

from markdown_it import MarkdownIt
from markupsafe import Markup

from quorate.cluster.dashboard import layout
from quorate.cluster.http import templating

LINK_TO_OTHER_PAGE = re.compile(r"\[([^\]]+)\]\(([\w./-]+\.md)[^)]*\)")


def render(node: str) -> str:
    content, sections = _converted()
    return layout.render("runbooks.html", tab=layout.RUNBOOKS, node=node, content=content, sections=sections)


@cache
def _converted() -> tuple[Markup, dict[str, str]]:
    """Returns a pair: the runbooks as HTML, and a mapping from each runbook's anchor to its title.

    Links to other pages of the manual are replaced with file names, because the node does not serve those pages.
    """
    markdown = MarkdownIt("commonmark", {"html": False}).enable("table")
    tokens = markdown.parse(LINK_TO_OTHER_PAGE.sub(_as_file_name, templating.source("runbooks.md", layout.PACKAGE)))
    sections = {}
    for token, following in pairwise(tokens):
        if token.type == "heading_open":
            anchor = re.sub(r"[^\w -]", "", following.content).lower().replace(" ", "-")  # GitHub derives anchors in the same way.
            token.attrSet("id", anchor)
            if token.tag == "h3":
                sections[anchor] = following.content
    return Markup(markdown.renderer.render(tokens, markdown.options, {})), sections


def _as_file_name(link: re.Match[str]) -> str:
    return f"{link[1]} (*{posixpath.normpath(f'docs/operations/{link[2]}')}*)"
