"""Renders a run's verdict, figures, charts and faults as a web page."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from statistics import median

from chaos.checkers.confirm_gaps import ConfirmGap
from chaos.checkers.waits import Wait
from chaos.history import Event, Fault
from chaos.judge import Verdict
from chaos.report.timeline import render_timeline
from chaos.report.usage_chart import render_usage_chart


def summary_lines(verdict: Verdict) -> list[str]:
    """Return a run's message counts, confirm gaps and recovery times as lines of text."""
    counts = verdict.counts
    faults = "  ".join(f"{kind} {count}" for kind, count in sorted(verdict.faults.items()))
    rows = [
        ("faults", f"{verdict.faults.total()}: {faults}"),
        ("published", f"{counts['published']:,}"),
        ("confirmed", f"{counts['confirmed']:,}"),
        ("delivered", f"{counts['delivered']:,}, marked redelivered {counts['redelivered']:,}"),
        (
            "silence",
            f"{_format_gaps(verdict.gaps)}, longest while a majority was there",
        ),
        ("", f"{_format_gaps(verdict.overall_gaps)}, longest at all"),
        ("recovery", _format_recoveries(verdict.recoveries_s)),
        *_wait_rows(verdict.waits),
        *(("left out", f"{kind}: {reason}") for kind, reason in verdict.left_out.items()),
        *([("not drawn", ", ".join(verdict.not_drawn))] if verdict.not_drawn else []),
        *(("setting", f"{setting}: {reason}") for setting, reason in verdict.settings.items()),
    ]
    return [f"  {name:10} {value}" for name, value in rows]


def _wait_rows(waits: Sequence[Wait]) -> list[tuple[str, str]]:
    """Return a row for each kind of application, and one for the other clients."""
    rows: dict[str, list[str]] = {}
    for wait in sorted(waits, key=lambda one: not one.is_application):
        role = wait.client.partition("-")[0] if wait.is_application else ""
        rows.setdefault(role, []).append(f"{wait.client} {wait.duration_s:.1f} s")
    return [
        ("" if at else "waits", "  ".join(cells) + ("" if role else ", not judged"))
        for at, (role, cells) in enumerate(rows.items())
    ]


def _format_gaps(gaps: Sequence[ConfirmGap]) -> str:
    return "  ".join(f"{gap.queue} {gap.duration_s:.1f} s" for gap in gaps)


def _format_recoveries(recoveries_s: Sequence[float]) -> str:
    if not recoveries_s:
        return "-"
    median_s, slowest_s = median(recoveries_s), max(recoveries_s)
    return f"{slowest_s:.1f} s, slowest after a fault; {median_s:.1f} s at most after half of them"


_STYLE = """
body { font: 15px/1.5 system-ui, sans-serif; margin: 2rem auto; max-width: 1300px;
       color: #2c3e50; padding: 0 1rem; }
h1 { font-size: 1.4rem; } .pass { color: #1e8449; } .fail { color: #c0392b; }
pre { background: #f4f6f7; padding: 1rem; overflow-x: auto; }
td, th { padding: .15rem .8rem .15rem 0; text-align: left; }
svg { max-width: 100%; height: auto; border: 1px solid #eaeded; }
"""


def render_page(
    events: Sequence[Event], verdict: Verdict, *, title: str, seed: int, nodes: int
) -> str:
    """Return the report as a self-contained HTML page."""
    kind = "pass" if verdict.is_pass else "fail"
    violation_items = "".join(f"<li>{escape(violation)}</li>" for violation in verdict.violations)
    faults = sorted((e for e in events if isinstance(e, Fault)), key=lambda fault: fault.t)
    rows = "".join(
        f"<tr><td>{fault.t:.1f} s</td><td>{escape(fault.kind)}</td>"
        f"<td>{' '.join(map(str, fault.nodes))}</td><td>{fault.until - fault.t:.2f} s</td></tr>"
        for fault in faults
    )
    return (
        '<!doctype html><html lang="en"><meta charset="utf-8">'
        f"<title>{escape(title)}</title><style>{_STYLE}</style>"
        f'<h1>{escape(title)}</h1><p class="{kind}"><strong>'
        f"{escape(verdict.summary_line(seed))}</strong></p>"
        + (f"<h2>Broken promises</h2><ul>{violation_items}</ul>" if violation_items else "")
        + f"<pre>{escape(chr(10).join(summary_lines(verdict)))}</pre>"
        + render_timeline(events, title="nodes, and queues second by second", nodes=nodes)
        + render_usage_chart(events, title="what the nodes took, and how fast they were")
        + "<h2>Faults</h2><table><tr><th>at</th><th>kind</th><th>nodes</th><th>for</th></tr>"
        + f"{rows}</table></html>\n"
    )
