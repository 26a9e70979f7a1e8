"""Headless Chromium: measurements of a page that is opened once, or a tab that stays open on an emulated phone screen."""

import json
import os
import re
import signal
import subprocess
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from html import unescape
from pathlib import Path
from shutil import which
from typing import Any, NamedTuple

from tests.support.waiting import wait_until

NAMES = ("chromium", "chromium-browser", "google-chrome")
OPEN_S = 120
"""Far longer than opening a page takes on a busy machine."""
ATTEMPTS_MAX = 20
"""Chromium aborts a request whenever another test starts or stops a container."""
TOUCH_PX = 1.0
"""Boxes of text may share their edges."""
PHONE = {"width": 360, "height": 780, "deviceScaleFactor": 2, "mobile": True}
"""The screen is emulated, because Chromium makes no window narrower than 500 px."""

EARLY = """
window.probe = {errors: [], violations: []};
addEventListener("error", (event) => probe.errors.push(String(event.message || event.target)), true);
document.addEventListener("securitypolicyviolation", (event) => probe.violations.push(event.violatedDirective));
"""
LATE = """
addEventListener("load", () => {
  probe.open = document.querySelectorAll("details[open]").length;
  document.querySelector("a.operation")?.dispatchEvent(new MouseEvent("mouseover", {bubbles: true}));
  probe.lit = [...document.querySelectorAll(".lit")].map((each) => each.tagName.toLowerCase());
  for (const each of document.querySelectorAll("details")) each.open = true;
  const touch = TOUCH_PX;
  const outside = (inner, outer) => inner.left < outer.left - touch || inner.right > outer.right + touch
    || inner.top < outer.top - touch || inner.bottom > outer.bottom + touch;
  const overlap = (one, other) => one.left < other.right - touch && other.left < one.right - touch
    && one.top < other.bottom - touch && other.top < one.bottom - touch;
  probe.outside = []; probe.overlapping = []; probe.texts = [];
  for (const svg of document.querySelectorAll("svg")) {
    const placed = [...svg.querySelectorAll("text")].map((text) => [text.textContent, text.getBoundingClientRect()]);
    for (const [index, [words, box]] of placed.entries()) {
      probe.texts.push(words);
      if (outside(box, svg.getBoundingClientRect())) probe.outside.push(words);
      for (const [other, otherBox] of placed.slice(index + 1)) if (overlap(box, otherBox)) probe.overlapping.push([words, other]);
    }
  }
  probe.scrolling = [...document.querySelectorAll(".drawing")].filter((each) => each.scrollWidth > each.clientWidth).length;
  probe.too_wide = Math.max(document.documentElement.scrollWidth - innerWidth, 0);
  probe.resources = performance.getEntriesByType("resource").map((each) => each.name);
  probe.background = getComputedStyle(document.body).backgroundColor;
  probe.title = document.title;
  probe.text = document.body.innerText;
  probe.tags = [...new Set([...document.querySelectorAll("*")].map((each) => each.tagName.toLowerCase()))].sort();
  const said = document.createElement("pre");
  said.id = "probe";
  said.textContent = JSON.stringify(probe);
  document.body.append(said);
});
""".replace("TOUCH_PX", str(TOUCH_PX))


class Opened(NamedTuple):
    """Measurements of an opened page. The script above defines each of them."""

    errors: list[str]
    violations: list[str]
    open: int
    """Tables that were open at first."""
    lit: list[str]
    """The elements that were highlighted when the pointer was on the first operation."""
    outside: list[str]
    overlapping: list[list[str]]
    texts: list[str]
    """The texts of all drawings."""
    scrolling: int
    """Drawings that do not fit the page."""
    too_wide: int
    resources: list[str]
    """The resources that the page fetched."""
    background: str
    title: str
    text: str
    tags: list[str]


class Phone:
    """One tab, driven by the DevTools protocol: JSON messages on two pipes, each ended by a zero byte."""

    def __init__(self, chromium: subprocess.Popen[bytes]) -> None:
        self._chromium = chromium
        self._last_id = 0
        self._session: dict[str, str] = {}
        target = self.call("Target.createTarget", url="about:blank")
        self._session = self.call("Target.attachToTarget", **target, flatten=True)
        self.call("Emulation.setDeviceMetricsOverride", **PHONE)
        self.call("Page.enable")
        self.call("Page.addScriptToEvaluateOnNewDocument", source=EARLY)

    def call(self, method: str, **params: object) -> Any:
        assert self._chromium.stdin is not None
        self._last_id += 1
        self._chromium.stdin.write(json.dumps({"id": self._last_id, "method": method, "params": params, **self._session}).encode() + b"\0")
        self._chromium.stdin.flush()
        while (message := self._receive()).get("id") != self._last_id:
            pass  # an event
        assert "result" in message, message
        return message["result"]

    def _receive(self) -> Any:
        assert self._chromium.stdout is not None
        message = bytearray()
        while (byte := self._chromium.stdout.read(1)) != b"\0":
            assert byte, "Chromium has ended"
            message += byte
        return json.loads(message)

    def open(self, url: str) -> None:
        """Opens a page unchanged, so that its own policy applies."""
        for _ in range(ATTEMPTS_MAX):
            if (answer := self.call("Page.navigate", url=url)).get("errorText") != "net::ERR_NETWORK_CHANGED":
                break
        assert "errorText" not in answer, answer
        self.evaluate('new Promise((done) => document.readyState === "complete" ? done() : addEventListener("load", () => done()))')

    def reload(self) -> None:
        for _ in range(ATTEMPTS_MAX):
            self.evaluate("window.isOld = true")
            self.call("Page.reload")
            wait_until(lambda: self.evaluate('!window.isOld && document.readyState === "complete"'), "the page is reloaded")
            if self.evaluate("location.protocol") != "chrome-error:":
                break

    def evaluate(self, script: str) -> Any:
        answer = self.call("Runtime.evaluate", expression=script, returnByValue=True, awaitPromise=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def text(self) -> str:
        """Returns the visible text."""
        return str(self.evaluate("document.body.innerText"))

    def problems(self) -> list[str]:
        """Errors of scripts, violations of the policy, and the elements that are wider than the screen or scroll sideways.

        Text in a drawing cannot scroll, and its two widths differ whenever the drawing is scaled.
        """
        found: list[str] = self.evaluate(f"""[...probe.errors, ...probe.violations, ...[...document.querySelectorAll("html, body *")]
          .filter((each) => each.getBoundingClientRect().right > {PHONE["width"]} + {TOUCH_PX}
            || !each.matches("input, svg text") && each.clientWidth && each.scrollWidth > each.clientWidth + {TOUCH_PX})
          .map((each) => `too wide: ${{each.cloneNode().outerHTML}}`)]""")
        return found


def missing() -> str:
    """Returns the reason why no page can be opened, if there is one."""
    return "" if _executable() else f"none of {', '.join(NAMES)} is installed; on Debian: apt-get install chromium"


def _executable() -> str | None:
    return next((path for name in NAMES if (path := which(name))), None)


def _command(folder: Path) -> list[str]:
    executable = _executable()
    assert executable is not None
    return [
        executable,
        "--headless=new",
        "--no-sandbox",
        "--disable-gpu",
        "--disable-dev-shm-usage",
        f"--user-data-dir={folder / 'profile'}",
    ]


@contextmanager
def phone(folder: Path) -> Iterator[Phone]:
    """A browser that reaches only files and 127.0.0.1."""
    only_loopback = ["--no-proxy-server", "--disable-background-networking", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
    # Chromium expects the pipes as the descriptors 3 and 4.
    command = ["sh", "-c", 'exec "$@" 3<&0 4>&1 </dev/null >&2', "sh", *_command(folder), *only_loopback, "--remote-debugging-pipe"]
    environment = {**os.environ, "HOME": str(folder)}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment, process_group=0) as chromium:
        try:
            yield Phone(chromium)
        finally:
            os.killpg(chromium.pid, signal.SIGKILL)


def opened(page: str, folder: Path, *, width: int = 1280, dark: bool = False, at: str = "") -> Opened:
    """Open the page under its own policy, to which only the two scripts of this module are added."""
    assert "script-src " in page
    allowed = " ".join(f"'sha256-{b64encode(sha256(script.encode()).digest()).decode()}'" for script in (EARLY, LATE))
    # The policy is in an attribute, so its quotes are escaped.
    probed = page.replace("script-src ", f"script-src {allowed.replace(chr(39), '&#39;')} ", 1)
    probed = probed.replace('<meta name="viewport"', f'<script>{EARLY}</script><meta name="viewport"', 1)
    head, _, tail = probed.rpartition("</body>")
    file = folder / "page.html"
    file.write_text(f"{head}<script>{LATE}</script></body>{tail}", "utf-8")
    command = [
        *_command(folder),
        f"--window-size={width},1600",
        *(["--blink-settings=preferredColorScheme=0"] if dark else []),
        "--dump-dom",
        file.as_uri() + at,
    ]
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=OPEN_S, check=False, env={**os.environ, "HOME": str(folder)}, encoding="utf-8"
    )
    found = re.search(r'<pre id="probe">(.*?)</pre>', done.stdout, re.DOTALL)
    assert found is not None, done.stdout[-2000:] + done.stderr[-2000:]
    return Opened(**json.loads(unescape(found[1])))


def fits(found: Opened) -> None:
    """Nothing failed, nothing was fetched, no words overlap or leave their drawing, and the page is not too wide."""
    assert ([], [], [], [], [], 0) == (
        found.errors,
        found.violations,
        found.resources,
        found.outside,
        found.overlapping,
        found.too_wide,
    )
    assert found.texts
