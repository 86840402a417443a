"""A small WebDriver client for headless Chromium, which can reach only loopback."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

from tests.compat.harness import free_address, until

TAB, ENTER = "\ue004", "\ue007"
ELEMENT = "element-6066-11e4-a52e-4f735466cecf"
WIDTH, HEIGHT = 1280, 800
# Resolves to loopback, like the name of a proxy or of a site that rebinds its DNS name.
ALIAS = "console.test"

ARGUMENTS = [
    "--headless",
    "--disable-gpu",
    "--hide-scrollbars",
    "--font-render-hinting=none",
    f"--host-resolver-rules=MAP {ALIAS} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--no-proxy-server",
    # The only port among those of the tests that Chromium refuses by default.
    "--explicitly-allowed-ports=10080",
    "--disable-background-networking",
    "--disable-breakpad",
    "--disable-component-update",
    "--disable-domain-reliability",
    "--disable-extensions",
    "--disable-sync",
    "--disable-features=AutofillServerCommunication,DnsOverHttps,MediaRouter,NetworkTimeServiceQuerying,"
    "OptimizationHints,Translate,"
    # These take much CPU, for the browser's own toolbar and for a new frame at each navigation.
    "RenderDocument,InitialWebUI,WebUIOmniboxAimPopup,WebUIOmniboxPopup,WebUIReloadButton",
    "--metrics-recording-only",
    "--no-first-run",
    "--no-pings",
]

# The machine's default for `system-ui` is usually DejaVu Sans, which is much wider than that of any desktop.
FONTS = """<fontconfig>
<dir>/usr/share/fonts</dir>
<cachedir>/var/cache/fontconfig</cachedir>
<alias binding="same"><family>monospace</family><prefer><family>DejaVu Sans Mono</family></prefer></alias>
<match><edit name="family" mode="append_last" binding="strong"><string>Inter</string></edit></match>
</fontconfig>"""


class BrowserError(AssertionError):
    """A failed command. `until` retries it, since a live update can replace an element at any time."""


class Browser:
    """One window. Elements are named by CSS selectors, and optionally by a part of their text."""

    def __init__(self, accept_any_certificate: bool = False) -> None:
        self.dir = Path(tempfile.mkdtemp(prefix="holdfast-browser-"))
        (self.dir / "fonts.conf").write_text(FONTS)
        self.address, self.session = free_address(), ""
        environment = {"HOME": self.dir, "TMPDIR": self.dir, "FONTCONFIG_FILE": self.dir / "fonts.conf"}
        self.driver = subprocess.Popen(
            ["chromedriver", f"--port={self.address.split(':')[1]}", "--silent"],
            env={"PATH": os.environ["PATH"], **environment},
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
        # Chromium's sandbox does not run as root.
        arguments = ARGUMENTS + ["--no-sandbox"] * (os.getuid() == 0)
        capabilities = {
            "acceptInsecureCerts": accept_any_certificate,
            "timeouts": {"pageLoad": 60_000},
            "goog:loggingPrefs": {"browser": "ALL", "performance": "ALL"},
            "goog:chromeOptions": {"binary": shutil.which("chromium"), "args": arguments},
        }
        try:
            until("chromedriver is ready", lambda: self.command("/status")["ready"])
            created = self.command("/session", {"capabilities": {"alwaysMatch": capabilities}})
            self.session = f"/session/{created['sessionId']}"
            self.resize(WIDTH)
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.driver.pid, signal.SIGKILL)
        self.driver.wait()
        shutil.rmtree(self.dir, ignore_errors=True)

    def command(self, path: str, body: object = None):
        with contextlib.closing(http.client.HTTPConnection(self.address, timeout=120)) as connection:
            method, data = ("GET", None) if body is None else ("POST", json.dumps(body))
            connection.request(method, self.session + path, data)
            response = connection.getresponse()
            value = json.load(response)["value"]
        if response.status != 200:
            raise BrowserError(f"{path}: {value['message']}")
        return value

    def devtools(self, method: str, **parameters: object):
        return self.command("/goog/cdp/execute", {"cmd": method, "params": parameters})

    def script(self, source: str, *arguments: object):
        return self.command("/execute/sync", {"script": source, "args": arguments})

    def open(self, url: str) -> None:
        self.command("/url", {"url": url})

    @property
    def url(self) -> str:
        return self.command("/url")

    @property
    def status(self) -> int:
        """The HTTP status of the current document."""
        return self.script("return performance.getEntriesByType('navigation')[0].responseStatus")

    def select(self, selector: str, value: str = "e.textContent") -> list:
        """Evaluates `value` for each matching element `e`."""
        return self.script(f"return [...document.querySelectorAll(arguments[0])].map(e => {value})", selector)

    def text(self, selector: str = "#content") -> str:
        """The visible text of the matching elements, with single spaces."""
        texts = self.select(selector, "e.checkVisibility() ? e.innerText ?? e.textContent : ''")
        return " ".join(" ".join(texts).split())

    def element(self, selector: str, text: str = "") -> str:
        source = """const [selector, text] = arguments;
            const matches = (e) => e.checkVisibility() && e.textContent.includes(text);
            return [...document.querySelectorAll(selector)].find(matches)"""
        found = self.script(source, selector, text)
        if not found:
            raise BrowserError(f"{self.url} has no `{selector}` with {text!r}: {self.text('body')[:1500]}")
        return f"/element/{found[ELEMENT]}"

    def click(self, selector: str, text: str = "") -> None:
        until(
            f"`{selector}` is clicked",
            lambda: not self.command(f"{self.element(selector, text)}/click", {}),
            30,
        )

    def follow(self, selector: str, text: str = "") -> None:
        """Clicks, and waits for the next document."""
        with self.navigation():
            self.click(selector, text)

    @contextlib.contextmanager
    def navigation(self):
        self.mark()
        yield
        loaded = "return !window.isMarked && document.readyState == 'complete'"
        until("the next document has loaded", lambda: self.script(loaded))

    def mark(self) -> None:
        """Marks the document, so that `is_marked` shows whether it has been replaced."""
        self.script("window.isMarked = true")

    @property
    def is_marked(self) -> bool:
        return self.script("return window.isMarked === true")

    def fill(self, selector: str, text: str) -> None:
        element = self.element(selector)
        self.command(f"{element}/clear", {})
        self.command(f"{element}/value", {"text": text})

    def press(self, keys: str) -> None:
        """Sends keys to whichever element has the focus."""
        actions = [{"type": kind, "value": key} for key in keys for kind in ["keyDown", "keyUp"]]
        self.command("/actions", {"actions": [{"type": "key", "id": "keyboard", "actions": actions}]})

    def resize(self, width: int, height: int = HEIGHT) -> None:
        metrics = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.devtools("Emulation.setDeviceMetricsOverride", **metrics)

    def prefer(self, theme: str) -> None:
        """Sets the theme of the operating system."""
        self.devtools(
            "Emulation.setEmulatedMedia", features=[{"name": "prefers-color-scheme", "value": theme}]
        )

    def screenshot(self, path: Path, width: int = WIDTH, max_height: int = 4000) -> None:
        self.resize(width)
        self.resize(width, min(self.script("return document.documentElement.scrollHeight"), max_height))
        path.write_bytes(base64.b64decode(self.command("/screenshot")))
        self.resize(WIDTH)

    def take_errors(self) -> list[dict]:
        """Returns the script errors, policy violations and failed requests since the last call."""
        entries = self.command("/se/log", {"type": "browser"})
        return [entry for entry in entries if entry["level"] == "SEVERE"]

    def take_requests(self) -> list[dict]:
        """Returns the requests that pages have made since the last call."""
        entries = self.command("/se/log", {"type": "performance"})
        events = [json.loads(entry["message"])["message"] for entry in entries]
        return [event["params"] for event in events if event["method"] == "Network.requestWillBeSent"]
