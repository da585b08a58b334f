// The periodic tasks, with their last and next run.

import { html } from "./html.js";
import { encodePath } from "./api.js";
import { useLive } from "./live.js";
import { Badge, Table } from "./components.js";
import { formatAgo, formatDateTime, formatDuration, formatNumber } from "./format.js";

const ROWS_MAX = 100;
// A scheduler reports only every few seconds, and clocks differ.
const OVERDUE_AFTER_MS = 30_000;

function nextRun({ next_run_ms: dueMs }) {
  if (!dueMs) return "–";
  const leftMs = dueMs - Date.now();
  if (leftMs < -OVERDUE_AFTER_MS)
    return html`<${Badge} kind="bad" title="Check that a scheduler is running">overdue by ${formatDuration(-leftMs)}</${Badge}>`;
  return html`<span title=${formatDateTime(dueMs)}>${leftMs < 1000 ? "now" : `in ${formatDuration(leftMs)}`}</span>`;
}

const COLUMNS = [
  { name: "Name", render: (row) => row.name },
  { name: "Task", isWideOnly: true, render: (row) => row.task },
  { name: "Schedule", isWideOnly: true, render: (row) => row.schedule },
  {
    name: "Last run",
    render: (row) =>
      row.last_run_ms
        ? html`<span title=${formatDateTime(row.last_run_ms)}>${formatAgo(row.last_run_ms)}</span>`
        : "–",
  },
  { name: "Next run", render: nextRun },
];

export function PeriodicTasks({ vhost }) {
  const [{ data: rows }] = useLive(`/periodic-tasks${encodePath(vhost)}`);
  return (
    rows?.length > 0 &&
    html`<section><h2>Periodic tasks</h2>
    <${Table} label="Periodic tasks" columns=${COLUMNS} rows=${rows.slice(0, ROWS_MAX)} keyOf=${(row) => encodePath(row.app, row.name)} />
    ${rows.length > ROWS_MAX && html`<p class="quiet">The list shows ${ROWS_MAX} of ${formatNumber(rows.length)} tasks. For all, use <code>leveret ctl list_periodic_tasks</code>.</p>`}
  </section>`
  );
}
