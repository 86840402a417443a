"""Reads the files in deploy/monitoring."""

import json
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
DEPLOY = ROOT / "deploy/monitoring"
RULES = DEPLOY / "alerts.yml"


def alerts():
    """Returns the text of each rule by the name of its alert."""
    return dict(rule.split("\n", 1) for rule in RULES.read_text().split("- alert: ")[1:])


def dashboard():
    return json.loads((DEPLOY / "dashboard.json").read_text())


def anchors(page):
    """Returns the anchors of a Markdown page's headings."""
    text = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
    headings = re.findall(r"^#+ (.*)", text, flags=re.MULTILINE)
    return [re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings]
