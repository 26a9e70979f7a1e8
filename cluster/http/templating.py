"""Loads the templates of HTML pages, and builds a content security policy that allows only a page's own script and style."""

from base64 import b64encode
from functools import cache
from hashlib import sha256

from jinja2 import ChoiceLoader, Environment, PackageLoader, StrictUndefined

from quorate.text import capitalized, counted

PACKAGE = "quorate.cluster.http"


@cache
def environment(*packages: str) -> Environment:
    """Returns a Jinja environment that looks for templates in `packages` first, then in this package. All inserted values are escaped."""
    jinja = Environment(
        loader=ChoiceLoader([PackageLoader(package, "templates") for package in (*packages, PACKAGE)]),
        autoescape=True,
        undefined=StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
    )
    jinja.filters |= {"counted": counted, "sentence": capitalized}
    return jinja


def source(name: str, *packages: str) -> str:
    """Returns the unrendered text of a file in the template directories."""
    jinja = environment(*packages)
    assert jinja.loader is not None
    return jinja.loader.get_source(jinja, name)[0]


def policy(style: str, script: str) -> str:
    """Returns a Content-Security-Policy that allows only the given inline style and script."""
    return f"default-src 'none'; style-src {_hash(style)}; script-src {_hash(script)}"


def _hash(text: str) -> str:
    return f"'sha256-{b64encode(sha256(text.encode()).digest()).decode()}'"
