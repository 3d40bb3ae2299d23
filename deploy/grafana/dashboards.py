"""Runs the queries of all dashboard panels against Prometheus, and draws the results as SVG.

    python deploy/grafana/dashboards.py [--prometheus http://127.0.0.1:9090] [--minutes 5] [--out docs/pictures]

Run the script while `docker compose up` or `make up-local` is under load. The exit code is 1 if a query fails or a panel has
no data.
"""

import argparse
import json
import sys
import time
import urllib.parse
import urllib.request
from html import escape
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
COLOURS = ["#2f6fde", "#d9822b", "#2e9e6b", "#c23030", "#8f5bd6", "#1c8ca8", "#a8762b", "#6b7785"]
# The width and height of one unit of Grafana's 24-column grid, and the height of the title, in pixels.
ACROSS, DOWN, HEAD = 40, 30, 40
POINTS = 120
SUFFIXES = [(1e9, "G"), (1e6, "M"), (1e3, "k"), (1, ""), (1e-3, "m"), (1e-6, "µ")]


def number(value: float, unit: str) -> str:
    """Formats a value with its unit, such as 1.5 kB/s."""
    if unit == "percentunit":
        return f"{100 * value:.3g} %"
    size, suffix = next(((size, word) for size, word in SUFFIXES if abs(value) >= size), (1, ""))
    name = {"s": "s", "bytes": "B", "Bps": "B/s", "ops": "/s"}.get(unit, "")
    return f"{value / size:.3g} {suffix}{name}".strip()


def query_range(prometheus: str, query: str, minutes: float) -> list:
    """Returns the labels and points of each series that matches a query."""
    end = time.time()
    terms = {"query": query, "start": end - 60 * minutes, "end": end, "step": 60 * minutes / POINTS}
    with urllib.request.urlopen(f"{prometheus}/api/v1/query_range?{urllib.parse.urlencode(terms)}") as answer:
        found = json.load(answer)["data"]["result"]
    points = lambda one: [(at, float(value)) for at, value in one["values"] if value != "NaN"]
    return [(one["metric"], points(one)) for one in found if points(one)]


def legend(target: dict, labels: dict) -> str:
    """Expands the legend template of a series, as Grafana does."""
    name = target.get("legendFormat", "")
    for label, value in labels.items():
        name = name.replace("{{" + label + "}}", value).replace("{{ " + label + " }}", value)
    return name or ", ".join(value for label, value in labels.items() if label in ("node", "queue", "what"))


def draw(panel: dict, lines: list) -> str:
    """Draws one panel at its grid position."""
    grid, unit = panel["gridPos"], panel["fieldConfig"]["defaults"].get("unit", "short")
    x, y = grid["x"] * ACROSS + 8, grid["y"] * DOWN + HEAD
    width, height = grid["w"] * ACROSS - 16, grid["h"] * DOWN - 12
    left, top, right, bottom = 70, 34, width - 14, height - 34
    every = [point for _, points in lines for point in points]
    begin, end = min(at for at, _ in every), max(at for at, _ in every)
    low, high = min(0.0, *(value for _, value in every)), max(value for _, value in every)
    high = high if high > low else low + 1
    across = lambda at: left + (at - begin) / max(end - begin, 1) * (right - left)
    up = lambda value: bottom - (value - low) / (high - low) * (bottom - top)
    drawn = [
        f'<g transform="translate({x} {y})"><rect width="{width}" height="{height}" rx="6" class="panel"/>'
    ]
    drawn.append(f'<text x="14" y="21" class="title">{escape(panel["title"])}</text>')
    for value in (low, (low + high) / 2, high):
        drawn.append(f'<path d="M{left} {up(value):.1f}H{right}" class="grid"/>')
        drawn.append(
            f'<text x="{left - 6}" y="{up(value) + 4:.1f}" class="mark">{number(value, unit)}</text>'
        )
    legend_x = left
    for (name, points), colour in zip(lines, COLOURS * len(lines)):
        path = " ".join(f"{across(at):.1f},{up(value):.1f}" for at, value in points)
        drawn.append(f'<polyline points="{path}" stroke="{colour}"/>')
        if name and legend_x + 7 * len(name) < width:
            drawn.append(f'<text x="{legend_x}" y="{height - 12}" fill="{colour}">{escape(name)}</text>')
            legend_x += 7 * len(name) + 14
    return "".join(drawn) + "</g>"


def picture(title: str, panels: list) -> str:
    """Draws a whole dashboard."""
    height = HEAD + DOWN * max(panel["gridPos"]["y"] + panel["gridPos"]["h"] for panel, _ in panels)
    style = (
        "text{font:12px sans-serif}.title{font-weight:600;fill:#222}.name{font-size:17px;font-weight:600;fill:#222}"
        ".mark{text-anchor:end;fill:#667}.grid{stroke:#e3e6ea}.panel{fill:#fff;stroke:#d5d9de}"
        "polyline{fill:none;stroke-width:1.6}"
    )
    drawn = "\n".join(draw(panel, lines) for panel, lines in panels)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {24 * ACROSS} {height}"><style>{style}</style>\n'
        f'<rect width="100%" height="100%" fill="#f4f5f7"/><text x="10" y="26" class="name">{escape(title)}</text>\n'
        f"{drawn}\n</svg>\n"
    )


def main() -> int:
    """Queries and draws all dashboards, and returns the exit code."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--prometheus", default="http://127.0.0.1:9090")
    parser.add_argument("--minutes", type=float, default=5)
    parser.add_argument("--node", default="node-1", help="the node whose dashboard is drawn")
    parser.add_argument("--out", type=Path, default=ROOT / "docs" / "pictures")
    options = parser.parse_args()
    empty = asked = 0
    for file in sorted((ROOT / "deploy" / "grafana" / "dashboards").glob("*.json")):
        dashboard, panels = json.loads(file.read_text()), []
        for panel in dashboard["panels"]:
            lines = []
            for target in panel["targets"]:
                query = target["expr"].replace("$node", options.node).replace("$tenant", ".*")
                found = query_range(options.prometheus, query, options.minutes)
                lines += [(legend(target, labels), points) for labels, points in found]
            asked += 1
            if lines:
                panels.append((panel, lines))
            else:
                empty += 1
                print(f"no answer: {dashboard['title']}, {panel['title']}")
        options.out.mkdir(parents=True, exist_ok=True)
        (options.out / f"{file.stem}.svg").write_text(picture(dashboard["title"], panels))
    print(f"{asked} panels asked, {empty} without an answer; pictures in {options.out}")
    return int(empty > 0)


if __name__ == "__main__":
    sys.exit(main())
