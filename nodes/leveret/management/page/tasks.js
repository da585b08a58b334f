// The tasks of Leveret's and Celery's workers: their states and results, with actions to rerun or
// revoke them.

import { html, useState } from "./html.js";
import { encodePath, request } from "./api.js";
import { useLive } from "./live.js";
import {
  Badge,
  Empty,
  Filter,
  Loaded,
  Name,
  pageOf,
  pageUrl,
  Pagination,
  showToast,
  Table,
} from "./components.js";
import { Call, CallActions, CallFacts, CallState, formatRuntime } from "./call.js";
import { FailedCalls } from "./failed-calls.js";
import { CallTask } from "./new-call.js";
import { PeriodicTask, PeriodicTasks } from "./periodic-tasks.js";
import { useVhosts } from "./queues.js";
import { TaskLimit, TaskLimits } from "./task-limits.js";
import { TaskQueues } from "./task-queues.js";
import { CallTimeline, TraceLink } from "./trace.js";
import { formatAgo, formatNumber } from "./format.js";
import { toText } from "./values.js";

/** As many as the API sends. */
const CHORDS_SHOWN = 20;

const WORKER_COLUMNS = [
  {
    name: "Worker",
    render: (worker) =>
      html`<${Name} value=${worker.name} />
        ${
          worker.state !== "online" &&
          html` <${Badge} kind=${worker.state === "silent" ? "warning" : "bad"}>
            ${worker.state}
          </${Badge}>`
        }`,
  },
  {
    name: "Last heard",
    render: (worker) => (worker.last_heard_ms ? formatAgo(worker.last_heard_ms) : "–"),
  },
  { name: "Held calls", isNumber: true, render: (worker) => formatNumber(worker.held_calls) },
  {
    name: "Running",
    isNumber: true,
    isWideOnly: true,
    render: (worker) => formatNumber(worker.active),
  },
  {
    name: "Received",
    isNumber: true,
    isWideOnly: true,
    render: (worker) => formatNumber(worker.processed),
  },
  { name: "Software", isWideOnly: true, render: (worker) => worker.software },
];

const CHORD_COLUMNS = [
  { name: "Chord", render: (chord) => chord.id },
  {
    name: "Finished parts",
    render: (chord) =>
      html`<progress max=${chord.parts} value=${chord.done ?? 0}
          aria-label=${`Parts of ${chord.id}`} />${" "}
        ${formatNumber(chord.done)} of ${formatNumber(chord.parts)}`,
  },
];

const limitColumns = (vhost) => [
  { name: "Task", render: (row) => html`<${Name} value=${row.task} />` },
  { name: "Limit", isLong: true, render: (row) => row.limit },
  {
    name: "Queue",
    render: (row) =>
      html`<a href=${pageUrl(["queues", vhost, row.queue])}><${Name} value=${row.queue} /></a>`,
  },
];

const totalColumns = (vhost) => [
  {
    name: "Task",
    render: (total) =>
      total.name
        ? html`<${Name} value=${total.name} />`
        : html`<span class="quiet">name not stored</span>`,
  },
  { name: "Succeeded", isNumber: true, render: (total) => formatNumber(total.succeeded) },
  {
    name: "Failed",
    isNumber: true,
    render: (total) =>
      total.failed
        ? html`<a href=${pageUrl(["tasks"], { vhost, state: "FAILURE", text: total.name ?? "" })}>
          ${formatNumber(total.failed)}
        </a>`
        : "0",
  },
  {
    name: "Revoked",
    isNumber: true,
    isWideOnly: true,
    render: (total) => formatNumber(total.revoked),
  },
  {
    name: "Retries",
    isNumber: true,
    isWideOnly: true,
    render: (total) => formatNumber(total.retries),
  },
  { name: "Mean runtime", isNumber: true, render: (total) => formatRuntime(total.runtime_mean) },
  {
    name: "Longest runtime",
    isNumber: true,
    isWideOnly: true,
    render: (total) => formatRuntime(total.runtime_max),
  },
];

export function Tasks({ query }) {
  const one = { key: JSON.stringify(query), vhost: query.vhost ?? "/" };
  if (query.periodic)
    return html`<${PeriodicTask} ...${one} app=${query.app ?? ""} name=${query.periodic} />`;
  if (query.limit) return html`<${TaskLimit} ...${one} name=${query.limit} />`;
  return html`<${AllTasks} query=${query} />`;
}

function AllTasks({ query: { vhost = "", state = "", text = "" } }) {
  const vhosts = useVhosts();
  const selectedVhost = vhost || vhosts[0];
  const navigate = (changes) => {
    location.hash = pageUrl(["tasks"], { vhost, state, text, ...changes });
  };
  return html`<h1>Tasks</h1>
    ${
      vhosts.length > 1 &&
      html`<div class="bar">
        <label class="filter">
          Virtual host
          <select onChange=${(event) => navigate({ vhost: event.target.value })}>
            ${vhosts.map(
              (name) =>
                html`<option key=${name} value=${name} selected=${name === selectedVhost}>
                  ${name}
                </option>`,
            )}
          </select>
        </label>
      </div>`
    }
    ${
      selectedVhost &&
      html`<${Sections} key=${selectedVhost} vhost=${selectedVhost} state=${state} text=${text}
        navigate=${navigate} />`
    }`;
}

export function CallPage({ names: [, vhost, id = ""] }) {
  const [state, setState] = useState("");
  return html`<h1>Call <${Name} value=${id} /></h1>
    <${Call} vhost=${vhost} id=${id} onState=${setState} />
    ${state && html`<${CallTimeline} vhost=${vhost} id=${id} state=${state} />`}`;
}

const Refusal = ({ overview }) =>
  overview.is_forbidden
    ? html`<p class="quiet">With your permissions, some workers and calls may be missing here.</p>`
    : overview.refusal && html`<p class="failure">${overview.refusal}</p>`;

function Sections({ vhost, state, text, navigate }) {
  const apiPath = `/tasks${encodePath(vhost)}`;
  const [chordPage, setChordPage] = useState(1);
  const [queues, overview] = useLive(
    `/task-queues${encodePath(vhost)}`,
    `${apiPath}?${new URLSearchParams({ state, text, chord_page: chordPage })}`,
  );
  return html`<${TaskQueues} vhost=${vhost} response=${queues} />
    <${FailedCalls} vhost=${vhost} />
    <${PeriodicTasks} vhost=${vhost} />
    <${TaskLimits} vhost=${vhost} />
    <${TaskOverview} ...${{ vhost, state, text, navigate, apiPath, chordPage, setChordPage }}
      response=${overview} />`;
}

function TaskOverview({
  vhost,
  state,
  text,
  navigate,
  apiPath,
  chordPage,
  setChordPage,
  response,
}) {
  if (response.error?.status === 401)
    return html`<p class="quiet">You may not see the workers and the latest tasks.</p>`;
  return html`<${Loaded} response=${response}>${(overview) => {
    const total = Object.values(overview.states).reduce((sum, item) => sum + item, 0);
    if (!overview.workers.length && !total && !overview.chords.length) {
      return html`<${Empty}>
        <p>
          There are no workers yet. Start one with <code>leveret worker -A proj</code>, or use${" "}
          Celery's.
        </p>
        <${Refusal} overview=${overview} />
      </${Empty}>`;
    }
    return html`<${Refusal} overview=${overview} />
      <section>
        <h2>Workers</h2>
        ${
          overview.workers.length
            ? html`<${Table} label="Workers" columns=${WORKER_COLUMNS} rows=${overview.workers}
              keyOf=${(item) => item.name} />`
            : html`<p class="quiet">
              No worker is online. Tasks wait in their queues until one starts.
            </p>`
        }
      </section>
      ${
        overview.limits &&
        html`<section>
          <h2>Waiting for a limit</h2>
          <${Table} label="Limits" columns=${limitColumns(vhost)} rows=${overview.limits}
            keyOf=${(row) => JSON.stringify(row)} />
        </section>`
      }
      ${
        overview.chords.length > 0 &&
        html`<section>
          <h2>Unfinished chords</h2>
          <${Table} label="Chords" columns=${CHORD_COLUMNS} rows=${overview.chords}
            keyOf=${(item) => item.id} />
          <${Pagination} result=${pageOf(chordPage, CHORDS_SHOWN, overview.chord_count)}
            onPage=${setChordPage} />
        </section>`
      }
      ${
        overview.totals.length > 0 &&
        html`<section>
          <h2>Stored results</h2>
          <${Table} label="Stored results" columns=${totalColumns(vhost)} rows=${overview.totals}
            keyOf=${(item) => item.name ?? ""} />
        </section>`
      }
      <section>
        <h2>Latest tasks</h2>
        <div class="bar">
          <label class="filter">
            State${" "}
            <select onChange=${(event) => navigate({ state: event.target.value })}>
              <option value="">all, ${formatNumber(total)}</option>
              ${[...new Set([...Object.keys(overview.states), ...(state ? [state] : [])])].map(
                (item) =>
                  html`<option key=${item} value=${item} selected=${item === state}>
                    ${item.toLowerCase()}, ${formatNumber(overview.states[item] ?? 0)}
                  </option>`,
              )}
            </select>
          </label>
          <${Filter} label="Filter by name, arguments or ID" value=${text}
            onChange=${(input) => navigate({ text: input })} />
          ${
            overview.workers.length > 0 &&
            overview.may_call &&
            html`<${EnableEvents} apiPath=${apiPath} />`
          }
          ${
            overview.may_call &&
            html`<${CallTask} label="Call a task" vhost=${vhost} queues=${overview.queues} />`
          }
        </div>
        ${
          !overview.is_complete &&
          html`<p class="quiet" role="status">
            The search goes on, so some tasks may be missing or outdated.
          </p>`
        }
        ${
          overview.tasks.length
            ? overview.tasks.map(
                (item) =>
                  html`<${Task} key=${item.id} task=${item} vhost=${vhost}
                    queues=${overview.queues} />`,
              )
            : html`<p class="quiet">
              ${
                total
                  ? "No task matches the filter."
                  : "No call is running, and no results are stored. A workflow keeps its " +
                    "tasks' results in its run."
              }
            </p>`
        }
        ${
          text &&
          !overview.tasks.length &&
          html`<p>
            If this is an ID,${" "}
            <${TraceLink} id=${text.trim()}>look for its timeline</${TraceLink}>, which goes${" "}
            further back.
          </p>`
        }
        ${
          overview.tasks.some((item) => item.args == null) &&
          html`<p class="quiet">
            Arguments are only stored if the setting <code>result_extended</code> is on.
          </p>`
        }
        ${
          overview.found > overview.tasks.length &&
          html`<p class="quiet">
            The list shows only the latest ${formatNumber(overview.tasks.length)} of${" "}
            ${formatNumber(overview.found)} tasks. To find others, choose a state, or filter${" "}
            by name, arguments or ID.
          </p>`
        }
      </section>`;
  }}</${Loaded}>`;
}

function EnableEvents({ apiPath }) {
  const run = async () => {
    try {
      await request("POST", `${apiPath}/events`);
      showToast("The workers report each task from now on.");
    } catch (error) {
      showToast(error.message);
    }
  };
  return html`<button type="button" onClick=${run}>Report all tasks</button>`;
}

function Task({ task, vhost, queues }) {
  const [isOpen, setOpen] = useState(false);
  const argumentsText = [task.args, task.kwargs !== "{}" && task.kwargs]
    .filter(Boolean)
    .map(toText)
    .join(" ");
  const summary =
    task.exception ??
    task.result ??
    (!task.is_over && Object.keys(task.progress).length ? task.progress : argumentsText);
  const details = [
    task.at_ms > 0 && formatAgo(task.at_ms),
    formatRuntime(task.runtime),
    task.worker,
  ].filter(Boolean);
  return html`<details class="message" onToggle=${(event) => setOpen(event.target.open)}>
    <summary>
      <${CallState} call=${task} /> <b><${Name} value=${task.name ?? task.id} /></b>${" "}
      <span class="quiet">
        ${details.map((detail, index) => html`${index > 0 && ", "}<${Name} value=${detail} />`)}
      </span>${" "}
      <code>${toText(summary)}</code>
    </summary>
    <${CallFacts} vhost=${vhost} call=${task} />
    ${isOpen && html`<${CallActions} vhost=${vhost} id=${task.id} queues=${queues} />`}
  </details>`;
}
