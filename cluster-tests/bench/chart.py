"""Draws the headline figures of a run as SVG: a panel of bars for each load."""

from html import escape

from loads import SYSTEMS
from results import HEADLINES, Results, Row, columns, compared, figure
from wording import MEANINGS, amount

PANELS_ACROSS, PANEL_WIDTH, LABEL_WIDTH, BAR_WIDTH, LINE, MARGIN = 3, 320, 132, 104, 17, 16

# The chart has a background of its own, because a page's theme may differ from the system's.
STYLE = """
text { font: 11px system-ui, sans-serif; fill: #1f2328 }
.title { font-size: 12px; font-weight: 600 }
.note { fill: #59636e }
.page { fill: #fff }
.skein { fill: #0969da }
.peer { fill: #8c959f }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 }
  .note { fill: #9198a1 }
  .page { fill: #0d1117 }
  .skein { fill: #4493f8 }
  .peer { fill: #6e7681 }
}
"""


def draw(results: Results) -> str:
    rows = compared(results) or list(HEADLINES)
    panel_height = (len(columns(results)) + 3) * LINE
    width = PANELS_ACROSS * PANEL_WIDTH + 2 * MARGIN
    height = -(-len(rows) // PANELS_ACROSS) * panel_height + MARGIN
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}">',
        "<title>Skein beside its peers</title>",
        f"<style>{STYLE}</style>",
        f'<rect class="page" width="{width}" height="{height}" rx="6"/>',
    ]
    for index, row in enumerate(rows):
        down, across = divmod(index, PANELS_ACROSS)
        place = f"translate({MARGIN + across * PANEL_WIDTH} {MARGIN + down * panel_height})"
        lines += [f'<g transform="{place}">', *panel(results, row), "</g>"]
    return "\n".join([*lines, "</svg>\n"])


def panel(results: Results, row: Row) -> list[str]:
    figures = {system: figure(results, system, row) for system in columns(results)}
    longest = max((found.median or 0 for found in figures.values()), default=0) or 1
    direction = "more" if row.metric == "rate" else "less"
    lines = [
        f'<text class="title" y="10">{escape(row.title)}</text>',
        f'<text class="note" y="25">{MEANINGS[row.metric]}; {direction} is better</text>',
    ]
    for index, (system, found) in enumerate(figures.items()):
        top, length = (index + 2) * LINE, 0.0
        lines.append(f'<text y="{top + 10}">{escape(SYSTEMS[system])}</text>')
        if found.median is not None:
            kind, length = "skein" if system.startswith("skein") else "peer", max(1, BAR_WIDTH * found.median / longest)
            lines.append(f'<rect class="{kind}" x="{LABEL_WIDTH}" y="{top}" width="{length:.1f}" height="12"/>')
        style, text = "" if length else ' class="note"', escape(amount(found, row.metric))
        lines.append(f'<text{style} x="{LABEL_WIDTH + length + 4:.1f}" y="{top + 10}">{text}</text>')
    return lines
