"""The base class of the console's tests, and the checks that every page must pass."""

from __future__ import annotations

import re
import shlex
import unittest
from collections.abc import Iterator
from urllib.parse import parse_qsl, urlsplit

from tests.compat.harness import require, until
from tests.integration.console.browser import WIDTH, Browser
from tests.integration.console.scene import Cluster

NARROW = 400
SECTIONS = ["", "/cluster", "/snapshots", "/services", "/changes", "/hosts", "/entities", "/keys", "/audit"]

# Counts the live updates that a document has received.
COUNT_UPDATES = """
window.updates = 0;
window.EventSource = class extends EventSource {
  constructor(url) { super(url); this.addEventListener("message", () => window.updates++); }
};"""

# Lists what is wrong with the structure of a document.
DEFECTS = """
const all = (selector) => [...document.querySelectorAll(selector)];
const hasName = (e) => e.textContent.trim() || e.ariaLabel || e.labels?.length;
const isScripted = (e) => e.getAttributeNames().some((name) => name == "style" || name.startsWith("on"));
return Object.entries({
  "foreign element": all("x-injected, body script, body style, iframe, img:not(.brand img)"),
  "inline script or style": all("*").filter(isScripted),
  "control without a name": all("a, button, select, input:not([type=hidden])").filter((e) => !hasName(e)),
  "graphic without a label": all("svg:not([aria-hidden], [aria-label])"),
  "repeated id": all("[id]").filter((e) => document.getElementById(e.id) != e),
}).flatMap(([defect, found]) => found.map((e) => `${defect}: ${e.outerHTML.slice(0, 200)}`));"""

# Lists the text whose contrast is below that of WCAG level AA.
LOW_CONTRAST = """
const channels = (color) =>
  color.match(/[\\d.]+/g).map((n, i) => (i < 3 && color.startsWith("rgb") ? n / 255 : +n));
const linear = (c) => (c <= 0.04045 ? c / 12.92 : ((c + 0.055) / 1.055) ** 2.4);
const luminance = ([r, g, b]) => 0.2126 * linear(r) + 0.7152 * linear(g) + 0.0722 * linear(b) + 0.05;
const background = (e) => {
  const color = channels(getComputedStyle(e).backgroundColor);
  return color[3] < 1 ? background(e.parentElement) : color;
};
const hasText = (e) => [...e.childNodes].some((node) => node.nodeType == Node.TEXT_NODE && node.data.trim());
const elements = [...document.querySelectorAll("body :not(svg *)")];
return elements.filter((e) => e.checkVisibility() && hasText(e)).filter((e) => {
  const ratio = luminance(channels(getComputedStyle(e).color)) / luminance(background(e));
  return Math.max(ratio, 1 / ratio) < 4.5;
}).map((e) => e.outerHTML.slice(0, 200));"""


def shape(url: str) -> tuple:
    """Links that differ only in numbers or in the values of parameters have the same shape."""
    parts = urlsplit(url)
    return re.sub(r"/\d+\b", "/N", parts.path), tuple(sorted(name for name, _ in parse_qsl(parts.query)))


class ConsoleTest(unittest.TestCase):
    """The tests of a class share a browser and a cluster, which `prepare` starts."""

    cluster_type = Cluster
    accept_any_certificate = False
    maxDiff = None

    @classmethod
    def prepare(cls) -> None:
        raise NotImplementedError

    @classmethod
    def require(cls, *programs: str) -> None:
        for program in programs:
            require(f"{cls.__module__}.{cls.__name__}", "console", program)

    @classmethod
    def setUpClass(cls) -> None:
        cls.require("chromium", "chromedriver")
        cls.browser = Browser(cls.accept_any_certificate)
        cls.addClassCleanup(cls.browser.close)
        cls.browser.devtools("Page.addScriptToEvaluateOnNewDocument", source=COUNT_UPDATES)
        cls.cluster = cls.cluster_type()
        try:
            cls.prepare()
        except BaseException as error:
            cls.cluster.__exit__(error)
            raise
        cls.addClassCleanup(cls.cluster.__exit__)

    def setUp(self) -> None:
        self.browser.open("about:blank")
        self.browser.take_errors()
        self.browser.take_requests()

    def url(self, path: str = "") -> str:
        return self.cluster.url(path)

    def open(self, path: str = "") -> None:
        self.browser.open(self.url(path))

    def expect(self, *parts: str, within: str = "#content") -> None:
        """Waits until the page shows all of the texts."""

        def is_shown() -> bool:
            text = self.browser.text(within)
            for part in parts:
                assert part in text, f"{self.browser.url} lacks {part!r}: {text[:3000]}"
            return True

        until("the page shows the text", is_shown, 45)

    def expect_row(self, *cells: str) -> None:
        """Waits until one row of a table has all of the texts."""

        def is_shown() -> bool:
            rows = [" ".join(row.split()) for row in self.browser.select("#content tr", "e.innerText")]
            assert any(all(cell in row for cell in cells) for row in rows), f"{self.browser.url}: {rows}"
            return True

        until(f"a row has {cells}", is_shown, 45)

    def await_updates(self, count: int = 1) -> None:
        target = self.browser.script("return updates") + count
        until("the page is updated", lambda: self.browser.script("return updates") >= target)

    def commands(self, selector: str = "#content code") -> list[list[str]]:
        """The arguments of the `holdfast` commands on the page, up to any redirection."""
        lines = [line for line in self.browser.select(selector) if line.startswith("holdfast ")]
        return [shlex.split(re.sub(r" [>|] [^']*$", "", line))[1:] for line in lines]

    def check_page(self, status: int = 200) -> None:
        """Checks the open page, once a live update has been applied to it."""
        browser, origin = self.browser, self.url().removesuffix("console")
        url = browser.url
        self.assertEqual(browser.status, status, f"{url}: {browser.text()}")
        if browser.select("[data-live]"):
            until(f"{url} is updated", lambda: browser.script("return updates"))
        self.assertNotRegex(browser.text("body"), "Cannot load|Cannot check|This page is stale", url)
        self.assertEqual(browser.script(DEFECTS), [], url)
        for theme, width in [("dark", NARROW), ("light", WIDTH)]:
            browser.prefer(theme)
            browser.resize(width)
            self.assertEqual(browser.script(LOW_CONTRAST), [], f"{url} in the {theme} theme")
            self.assertEqual(browser.script("return document.documentElement.scrollWidth"), width, url)
        errors = [error for error in browser.take_errors() if f"status of {status}" not in error["message"]]
        self.assertEqual(errors, [], url)
        requests = {request["request"]["url"] for request in browser.take_requests()}
        self.assertIn(
            url.split("#")[0].replace("?done=1", ""), {one.replace("?done=1", "") for one in requests}
        )
        self.assertEqual([one for one in requests if not one.startswith(origin)], [], url)

    def crawl(self, *paths: str, forbidden: str = "^$") -> Iterator[str]:
        """Opens and checks one link of each shape, and yields its URL. The other links must load too.

        URLs that match `forbidden` must respond with status 403. The CLI must know all commands shown.
        """
        queue = [self.url(path) for path in paths or SECTIONS]
        known, shapes, commands = set(queue), set(), set()
        for url in queue:
            status = 403 if re.search(forbidden, url) else 200
            if shape(url) in shapes:
                fetch = "return fetch(arguments[0]).then((response) => response.status)"
                self.assertEqual(self.browser.script(fetch, url), status, url)
                self.browser.take_errors()
                continue
            shapes.add(shape(url))
            self.browser.open(url)
            with self.subTest(url=url):
                self.check_page(status)
            commands.update(map(tuple, self.commands()))
            links = self.browser.select("#content a[href]", "new URL(e.getAttribute('href'), location).href")
            links = [
                link for link in dict.fromkeys(link.split("#")[0] for link in links) if link not in known
            ]
            self.assertEqual([link for link in links if not link.startswith(self.url())], [], url)
            known.update(links)
            queue.extend(links)
            yield url
        for command in commands:
            # The parser rejects an unknown command or option before it reaches `--help`.
            end = command.index("--") if "--" in command else len(command)
            result = self.cluster.run(*command[:end], "--help")
            is_placeholder = re.match(r"error: invalid value '[A-Z]+' ", result.stderr)
            with self.subTest(command=command):
                self.assertTrue(result.returncode == 0 or is_placeholder, result.stderr)
