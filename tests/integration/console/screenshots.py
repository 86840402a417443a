"""Takes the screenshots of the manual. Usage: screenshots.py DIRECTORY"""

import contextlib
import socket
import sys
import tempfile
from pathlib import Path

from tests.integration.console.browser import Browser
from tests.integration.console.scene import Scene

HEIGHT = 798
PAGES = [
    ("console-service.png", "/services/default/cache", "light"),
    ("console-change.png", "/changes/default/cache/1", "dark"),
]


def main(directory: Path) -> None:
    directory.mkdir(exist_ok=True)
    with Scene() as scene, contextlib.closing(Browser()) as browser:
        scene.populate()
        for name, path, theme in PAGES:
            browser.prefer(theme)
            browser.open(scene.url(path))
            words = browser.text("body").split()
            local = [word for word in words if word == socket.gethostname() or tempfile.gettempdir() in word]
            assert browser.status == 200 and not local, f"{path}: status {browser.status}, shows {local}"
            browser.screenshot(directory / name, max_height=HEIGHT)
            print(directory / name)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
