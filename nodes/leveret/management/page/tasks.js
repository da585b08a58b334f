// The tasks of Leveret's and Celery's workers: their states and results, with actions to rerun or revoke them.

import { html } from "./html.js";
import { encodePath, request } from "./api.js";
import { useLive } from "./live.js";
import {
  Badge,
  DetailList,
  DialogButton,
  Empty,
  Filter,
  Loaded,
  Name,
  pageUrl,
  showToast,
  Table,
  withNames,
} from "./components.js";
import { FailedCalls } from "./failed-calls.js";
import { PeriodicTasks } from "./periodic-tasks.js";
import { useVhosts } from "./queues.js";
import { TaskQueues } from "./task-queues.js";
import { TraceLink } from "./trace.js";
import { formatAgo, formatDuration, formatNumber } from "./format.js";
import { toText } from "./values.js";

const BADGE_KINDS = {
  SUCCESS: "good",
  FAILURE: "bad",
  RETRY: "warning",
  REVOKED: "warning",
  REJECTED: "warning",
};

const WORKER_COLUMNS = [
  {
    name: "Worker",
    render: (worker) =>
      html`<${Name} value=${worker.name} />${worker.state !== "online" && html` <${Badge} kind=${worker.state === "silent" ? "warning" : "bad"}>${worker.state}</${Badge}>`}`,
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
      html`<progress max=${chord.parts} value=${chord.done ?? 0} aria-label=${`Parts of ${chord.id}`} /> ${formatNumber(chord.done)} of ${formatNumber(chord.parts)}`,
  },
];

const limitColumns = (vhost) => [
  { name: "Task", render: (row) => html`<${Name} value=${row.task} />` },
  { name: "Limit", render: (row) => row.limit },
  {
    name: "Queue",
    render: (row) =>
      html`<a href=${pageUrl(["queues", vhost, row.queue])}><${Name} value=${row.queue} /></a>`,
  },
];

const formatRuntime = (seconds) =>
  typeof seconds === "number" &&
  (seconds < 1 ? `${Math.round(seconds * 1000)} ms` : formatDuration(seconds * 1000));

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
        ? html`<a href=${pageUrl(["tasks"], { vhost, state: "FAILURE", text: total.name ?? "" })}>${formatNumber(total.failed)}</a>`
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

export function Tasks({ query: { vhost = "", state = "", text = "" } }) {
  const vhosts = useVhosts();
  const selectedVhost = vhost || vhosts[0];
  const navigate = (changes) => {
    location.hash = pageUrl(["tasks"], { vhost, state, text, ...changes });
  };
  return html`<h1>Tasks</h1>
    ${
      vhosts.length > 1 &&
      html`<div class="bar"><label class="filter">Virtual host
      <select onChange=${(event) => navigate({ vhost: event.target.value })}>
        ${vhosts.map((name) => html`<option key=${name} value=${name} selected=${name === selectedVhost}>${name}</option>`)}
      </select></label></div>`
    }
    ${selectedVhost && html`<${Sections} key=${selectedVhost} vhost=${selectedVhost} state=${state} text=${text} navigate=${navigate} />`}`;
}

function Sections({ vhost, state, text, navigate }) {
  const apiPath = `/tasks${encodePath(vhost)}`;
  const [queues, overview] = useLive(
    `/task-queues${encodePath(vhost)}`,
    `${apiPath}?${new URLSearchParams({ state, text })}`,
  );
  return html`<${TaskQueues} vhost=${vhost} response=${queues} />
    <${FailedCalls} vhost=${vhost} />
    <${PeriodicTasks} vhost=${vhost} />
    <${TaskOverview} ...${{ vhost, state, text, navigate, apiPath }} response=${overview} />`;
}

function TaskOverview({ vhost, state, text, navigate, apiPath, response }) {
  if (response.error?.status === 401)
    return html`<p class="quiet">You may not see the workers and the latest tasks. ${response.error.message}</p>`;
  return html`<${Loaded} response=${response}>${(overview) => {
    const total = Object.values(overview.states).reduce((sum, item) => sum + item, 0);
    if (!overview.workers.length && !total && !overview.chords.length) {
      return html`<${Empty}><p>There are no workers yet. Start one with <code>leveret worker -A proj</code>, or use Celery's.</p>
        ${overview.refusal && html`<p>${overview.refusal}</p>`}</${Empty}>`;
    }
    return html`${overview.refusal && html`<p class="failure">${overview.refusal}</p>`}
      <section><h2>Workers</h2>${
        overview.workers.length
          ? html`<${Table} label="Workers" columns=${WORKER_COLUMNS} rows=${overview.workers} keyOf=${(item) => item.name} />`
          : html`<p class="quiet">No worker is online. Tasks wait in their queues until one starts.</p>`
      }</section>
      ${
        overview.limits &&
        html`<section><h2>Waiting for a limit</h2>
        <${Table} label="Limits" columns=${limitColumns(vhost)} rows=${overview.limits} keyOf=${(row) => JSON.stringify(row)} /></section>`
      }
      ${
        overview.chords.length > 0 &&
        html`<section><h2>Unfinished chords</h2>
        <${Table} label="Chords" columns=${CHORD_COLUMNS} rows=${overview.chords} keyOf=${(item) => item.id} /></section>`
      }
      ${
        overview.totals.length > 0 &&
        html`<section><h2>Stored results</h2>
        <${Table} label="Stored results" columns=${totalColumns(vhost)} rows=${overview.totals} keyOf=${(item) => item.name ?? ""} /></section>`
      }
      <section><h2>Latest tasks</h2>
        <div class="bar">
          <label class="filter">State <select onChange=${(event) => navigate({ state: event.target.value })}>
            <option value="">all, ${formatNumber(total)}</option>
            ${[...new Set([...Object.keys(overview.states), ...(state ? [state] : [])])].map((item) => html`<option key=${item} value=${item} selected=${item === state}>${item.toLowerCase()}, ${formatNumber(overview.states[item] ?? 0)}</option>`)}
          </select></label>
          <${Filter} label="Filter by name, arguments or ID" value=${text} onChange=${(input) => navigate({ text: input })} />
          ${overview.workers.length > 0 && html`<${EnableEvents} apiPath=${apiPath} />`}
          <${CallTask} label="Call a task" apiPath=${apiPath} queues=${overview.queues} />
        </div>
        ${!overview.is_complete && html`<p class="quiet" role="status">The stored results are still being read, so some tasks are missing.</p>`}
        ${
          overview.tasks.length
            ? overview.tasks.map(
                (item) =>
                  html`<${Task} key=${item.id} task=${item} apiPath=${apiPath} queues=${overview.queues} />`,
              )
            : html`<p class="quiet">${total ? "No task matches the filter." : "No results are stored, and no task was reported. A workflow keeps its tasks' results in its run. Workers report each task if they were started with -E, or when you press the button above."}</p>`
        }
        ${text && !overview.tasks.length && html`<p>If this is an ID, <${TraceLink} id=${text.trim()}>look for its timeline</${TraceLink}>, which goes further back.</p>`}
        ${overview.tasks.some((item) => item.args == null) && html`<p class="quiet">Arguments are only stored if the setting <code>result_extended</code> is on.</p>`}
        ${overview.found > overview.tasks.length && html`<p class="quiet">The list shows the latest ${formatNumber(overview.tasks.length)} of ${formatNumber(overview.found)} tasks.</p>`}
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

function Task({ task, apiPath, queues }) {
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
  return html`<details class="message">
    <summary><${Badge} kind=${BADGE_KINDS[task.state] ?? ""}>${toText(task.state).toLowerCase()}</${Badge}> <b><${Name} value=${task.name ?? task.id} /></b>${" "}
      <span class="quiet">${details.map((detail, index) => html`${index > 0 && ", "}<${Name} value=${detail} />`)}</span> <code>${toText(summary)}</code></summary>
    <${DetailList} entries=${[
      ["ID", html`<${TraceLink} id=${task.id} />`],
      ["Worker", task.worker],
      ["Last change", task.at_ms > 0 && formatAgo(task.at_ms)],
      ["Due", task.eta],
      ["Arguments", task.args],
      ["Keyword arguments", task.kwargs !== "{}" && task.kwargs],
      ["Retries", task.retries && formatNumber(task.retries)],
      ["Runtime", formatRuntime(task.runtime)],
      ["Result", task.result],
      ["Error", task.exception],
    ]} />
    ${task.traceback && html`<h3>Traceback</h3><pre>${toText(task.traceback)}</pre>`}
    <div class="buttons">
      <${CallTask} label="Run again" original=${task} apiPath=${apiPath} queues=${queues} />
      ${!task.is_over && html`<${Revoke} task=${task} apiPath=${apiPath} />`}
    </div>
  </details>`;
}

const TRUNCATED_LENGTH = 1000;

/** Convert arguments from the Python repr that workers report to JSON. Return "" if that isn't possible. */
function reprToJson(repr, fallback) {
  if (!repr) return fallback;
  const text = toText(repr);
  if (text.length >= TRUNCATED_LENGTH || /\.\.\.['")\]}]/.test(text)) return ""; // it may be truncated
  const literals = { None: "null", True: "true", False: "false" };
  const json = text
    .replace(
      /'((?:[^'\\"]|\\')*)'|"(?:[^"\\]|\\.)*"|\b(?:None|True|False)\b/g,
      (match, inner) =>
        literals[match] ??
        (inner === undefined ? match : JSON.stringify(inner.replaceAll("\\'", "'"))),
    )
    .replace(/^\((.*?),?\)$/s, "[$1]");
  try {
    JSON.parse(json);
    return json;
  } catch {
    return "";
  }
}

function validateJson(text, name, isValid, example) {
  try {
    const json = text.trim() || example;
    // Send the text as it was typed, because JavaScript would round large numbers.
    if (isValid(JSON.parse(json))) return json;
  } catch {
    // Invalid JSON gets the error below, too.
  }
  throw new Error(`${name}: please write JSON, for example ${example}`);
}

function CallTask({ label, original = {}, apiPath, queues }) {
  const run = async ({ task, queue, args, kwargs }) => {
    const body = {
      task,
      queue,
      args: validateJson(args, "Arguments", Array.isArray, "[]"),
      kwargs: validateJson(
        kwargs,
        "Keyword arguments",
        (value) => value !== null && typeof value === "object" && !Array.isArray(value),
        "{}",
      ),
    };
    const { id } = await request("POST", apiPath, body);
    return withNames`${task} was called. The new task has the ID ${id}.`;
  };
  const jsonField = (name, label, reported, fallback, example) => {
    const value = original.id && !reported ? "" : reprToJson(reported, fallback);
    const reason = reported
      ? `they were cut or cannot be converted: ${toText(reported)}`
      : "they are not known";
    const hint = value
      ? `JSON, for example ${example}`
      : `Please write them as JSON, because ${reason}`;
    return { name, label, type: "textarea", rows: 2, value, hint, isRequired: !value };
  };
  const fields = [
    {
      name: "task",
      label: "Task",
      value: original.name ?? "",
      isRequired: true,
      hint: "The name that its worker uses, for example proj.tasks.add",
    },
    jsonField("args", "Arguments", original.args, "[]", "[2, 2]"),
    jsonField("kwargs", "Keyword arguments", original.kwargs, "{}", '{"x": 2}'),
    { name: "queue", label: "Queue", value: queues[0] ?? "celery", isRequired: true, list: queues },
  ];
  return html`<${DialogButton} label=${label} ariaLabel=${original.id && `${label}: ${original.name ?? original.id}`} title=${original.id ? "Run a task again" : label} submitLabel="Call the task" fields=${fields} action=${run}
    text=${original.id && "This is a new call with a new ID. Whatever followed the first call, such as the rest of a chain, will not run again."} />`;
}

function Revoke({ task, apiPath }) {
  const run = async ({ terminate }) => {
    await request("POST", `${apiPath}${encodePath(task.id)}/revoke`, {
      terminate: terminate === "on",
    });
    return "The task was revoked.";
  };
  return html`<${DialogButton} label="Revoke" ariaLabel=${`Revoke ${task.name ?? task.id}`} title="Revoke this task?" submitLabel="Revoke it" isDangerous action=${run}
    text="No worker will start this task, including workers that start later."
    fields=${[{ name: "terminate", label: "Also stop the task if it is running", type: "checkbox" }]} />`;
}
