// Workflows: their runs, the timeline of each run, and actions to signal, cancel or retry a run.

import { html } from "./html.js";
import { encodePath, request } from "./api.js";
import { useLive } from "./live.js";
import { Badge, DetailList, DialogButton, Empty, Filter, Link, Loaded, Name, pageUrl, Table } from "./components.js";
import { useVhosts } from "./queues.js";
import { formatDateTime, formatDuration, formatNumber, pluralize } from "./format.js";
import { parseJson, toText } from "./values.js";

const STATES = { RUNNING: ["running", ""], PAUSED: ["paused", "warning"], FAILURE: ["failed", "bad"], SUCCESS: ["succeeded", "good"] };
const STEP_BADGE_KINDS = { done: "good", failed: "bad", retrying: "warning", cancelled: "warning", "timed out": "warning" };
const RUNS_MAX = 100;
const EVENTS_MAX = 200;

const StateBadge = ({ state }) => html`<${Badge} kind=${STATES[state]?.[1]}>${STATES[state]?.[0] ?? toText(state)}</${Badge}>`;

const RUN_COLUMNS = [
  { name: "Run", render: (run) => html`<${Link} to=${["workflows", run.vhost, run.workflow, run.run]} name=${run.run} />` },
  { name: "Workflow", isWideOnly: true, render: (run) => run.workflow },
  { name: "State", render: (run) => html`<${StateBadge} state=${run.state} />` },
  { name: "Reason", isLong: true, render: (run) => run.reason },
];

export function Workflows({ query: { vhost = "", workflow = "", state = "", text = "" } }) {
  const vhosts = useVhosts();
  const selectedVhost = vhost || vhosts[0];
  const query = { vhost, workflow, state, text };
  return html`<h1>Workflows</h1>
    ${vhosts.length > 1 && html`<div class="bar"><label class="filter">Virtual host
      <select onChange=${(event) => (location.hash = pageUrl(["workflows"], { vhost: event.target.value }))}>
        ${vhosts.map((name) => html`<option key=${name} value=${name} selected=${name === selectedVhost}>${name}</option>`)}
      </select></label></div>`}
    ${selectedVhost && html`<${Runs} key=${selectedVhost} vhost=${selectedVhost} query=${query} />`}`;
}

function Runs({ vhost, query }) {
  const { workflow, state, text } = query;
  const urlWith = (changes) => pageUrl(["workflows"], { ...query, ...changes });
  const navigate = (changes) => (location.hash = urlWith(changes));
  const [workflows, runs] = useLive(`/workflows${encodePath(vhost)}`, `/workflow-runs${encodePath(vhost)}?${new URLSearchParams({ workflow, state, text })}`);
  const columns = [
    { name: "Workflow", render: (row) => html`<a href=${urlWith({ workflow: row.workflow, state: "" })}><${Name} value=${row.workflow} /></a>` },
    { name: "Workers", isNumber: true, render: (row) => (row.workers === 0 ? html`<${Badge} kind="bad">none</${Badge}>` : formatNumber(row.workers)) },
    ...Object.entries(STATES).map(([key, [label]]) => {
      const field = key.toLowerCase();
      const show = (row) => (row[field] ? html`<a href=${urlWith({ workflow: row.workflow, state: field })}>${formatNumber(row[field])}</a>` : "0");
      return { name: label[0].toUpperCase() + label.slice(1), isNumber: true, render: show };
    }),
  ];
  return html`<${Loaded} response=${workflows}>${(allWorkflows) => !allWorkflows.length
    ? html`<${Empty}><p>There are no workflows yet. Mark an <code>async def</code> with <code>@app.workflow</code>, and start a worker.</p></${Empty}>`
    : html`<${Table} label="Workflows" columns=${columns} rows=${allWorkflows} keyOf=${(row) => row.workflow} />
      <section><h2>Latest runs</h2>
        <div class="bar">
          <label class="filter">Workflow <select onChange=${(event) => navigate({ workflow: event.target.value })}>
            <option value="">all</option>
            ${allWorkflows.map((row) => html`<option key=${row.workflow} value=${row.workflow} selected=${row.workflow === workflow}>${row.workflow}</option>`)}
          </select></label>
          <label class="filter">State <select onChange=${(event) => navigate({ state: event.target.value })}>
            <option value="">all</option>
            ${Object.entries(STATES).map(([key, [label]]) => html`<option key=${key} value=${key.toLowerCase()} selected=${key.toLowerCase() === state}>${label}</option>`)}
          </select></label>
          <${Filter} label="Filter by ID" value=${text} onChange=${(input) => navigate({ text: input })} />
        </div>
        <${Loaded} response=${runs}>${(rows) => rows.length
          ? html`<${Table} label="Runs" columns=${RUN_COLUMNS} rows=${rows} keyOf=${(row) => row.queue} />
            ${rows.length === RUNS_MAX && html`<p class="quiet">The list shows the latest ${RUNS_MAX} runs.</p>`}`
          : html`<p class="quiet">No run matches the filter.</p>`}</${Loaded}>
      </section>`}</${Loaded}>`;
}

export function WorkflowRun({ names: [, vhost, workflow = "", id = ""], query }) {
  const apiPath = `/workflow-runs${encodePath(vhost, workflow, id)}`;
  const eventCount = Number(query.count) || EVENTS_MAX;
  const [response] = useLive(`${apiPath}?count=${eventCount}`);
  return html`<h1>Run <${Name} value=${id} /></h1>
    <${Loaded} response=${response}>${(run) => {
      const isUnfinished = run.state === "RUNNING" || run.state === "PAUSED";
      const mayRetry = run.state === "FAILURE" || run.state === "PAUSED";
      const waits = run.waits_for.map((item) => `${item.title}${item.due_ms ? `, until ${formatDateTime(item.due_ms)}` : ""}`);
      return html`<${DetailList} entries=${[
          ["Workflow", html`<a href=${pageUrl(["workflows"], { vhost, workflow })}><${Name} value=${workflow} /></a>`],
          ["State", html`<${StateBadge} state=${run.state} />`],
          ["Current step", isUnfinished && (waits.slice(0, 3).join("; ") || (run.is_in_worker ? "a function in its worker" : run.state === "RUNNING" && "waiting for a worker"))],
          ["Restarts", run.restarts > 0 && formatNumber(run.restarts)],
          ["Retries", run.retries > 0 && formatNumber(run.retries)],
        ]} />
        ${run.reason && html`<div class="failure"><strong>${toText(run.reason.split("\n")[0])}</strong>
          ${run.reason.includes("\n") && html`<pre>${toText(run.reason.slice(run.reason.indexOf("\n") + 1))}</pre>`}
          ${run.state === "PAUSED" && html`<p>Correct the code and restart the workers, or retry the run from an earlier step.</p>`}</div>`}
        ${isUnfinished && run.workers === 0 && html`<p class="failure">No worker is available for this workflow. To continue the run, start a worker that imports the workflow.</p>`}
        <div class="buttons">
          ${isUnfinished && html`<${SendSignal} apiPath=${apiPath} waits=${run.waits_for} />`}
          ${run.state === "PAUSED" && html`<${ResumeRun} apiPath=${apiPath} />`}
          ${mayRetry && run.events.some((item) => item.step && item.state === "failed") && html`<${RetryRun} apiPath=${apiPath} />`}
          ${isUnfinished && html`<${CancelRun} apiPath=${apiPath} />`}
        </div>
        <section><h2>Timeline</h2>
          ${run.earlier > 0 && html`<p><a href=${pageUrl(["workflows", vhost, workflow, id], { count: 5 * eventCount })}>Show more of the ${pluralize(run.earlier, "earlier event")}</a></p>`}
          ${run.events.map((item, index) => html`<${RunEvent} key=${run.earlier + index} event=${item} vhost=${vhost} apiPath=${apiPath} mayRetry=${mayRetry} />`)}
        </section>`;
    }}</${Loaded}>`;
}

function RunEvent({ event, vhost, apiPath, mayRetry }) {
  const ms = event.ended_ms && event.ended_ms - event.at_ms;
  const durationText = ms > 0 && (ms < 1000 ? `${ms} ms` : formatDuration(ms));
  const value = event.value !== "null" && event.value;
  return html`<details class="message">
    <summary><span class="quiet">${formatDateTime(event.at_ms)}</span> <b><${Name} value=${event.title} /></b>${" "}
      ${event.state && html`<${Badge} kind=${STEP_BADGE_KINDS[event.state]}>${event.state}</${Badge}>`}
      <span class="quiet">${[event.step && `step ${event.step}`, durationText].filter(Boolean).join(", ")}</span> <code>${toText(event.error || value || "")}</code></summary>
    <${DetailList} entries=${[
      ["Time", formatDateTime(event.at_ms)], ["Ended", durationText && formatDateTime(event.ended_ms)], ["Due", event.due_ms && formatDateTime(event.due_ms)],
      ["Idempotency key", event.key], ["Child run", event.kind === "workflow" && html`<${Link} to=${["workflows", vhost, event.name, event.key]} name=${event.key} />`],
    ]} />
    ${value && html`<pre>${toText(value)}</pre>`}
    ${event.stack && html`<h3>Traceback</h3><pre>${toText(event.stack)}</pre>`}
    ${mayRetry && event.step && html`<div class="buttons"><${RetryRun} apiPath=${apiPath} step=${event.step} /></div>`}
  </details>`;
}

function SendSignal({ apiPath, waits }) {
  const names = waits.filter((wait) => wait.kind === "signal").map((wait) => wait.name.replace(/^wait for /, ""));
  const run = async ({ name, payload }) => {
    let value;
    try {
      value = parseJson(payload.trim() || "true");
    } catch {
      throw new Error('Payload: please write JSON, for example "yes" or {"by": "ada"}');
    }
    await request("POST", `${apiPath}/signal`, { name, payload: value });
    return "The signal was sent.";
  };
  const fields = [
    { name: "name", label: "Signal", value: names[0] ?? "", isRequired: true, list: names },
    { name: "payload", label: "Payload", type: "textarea", rows: 2, hint: "JSON. If you leave it empty, the run gets true." },
  ];
  return html`<${DialogButton} label="Send a signal" submitLabel="Send it" fields=${fields} action=${run} />`;
}

function CancelRun({ apiPath }) {
  const run = async ({ force }) => {
    await request("POST", `${apiPath}/cancel`, { force: force === "on" });
    return "The run was asked to cancel itself.";
  };
  return html`<${DialogButton} label="Cancel the run" title="Cancel this run?" submitLabel="Cancel it" isDangerous action=${run}
    text="The workflow gets the exception Cancelled, and can undo what it has done."
    fields=${[{ name: "force", label: "Don't wait for the calls that are under way", type: "checkbox" }]} />`;
}

function RetryRun({ apiPath, step }) {
  const run = async () => `The run continues from step ${(await request("POST", `${apiPath}/retry`, { step })).step}.`;
  return html`<${DialogButton} label=${step ? `Retry from step ${step}` : "Retry from the failed step"} submitLabel="Retry" action=${run}
    text="The run does this step and all later ones again, with new idempotency keys. What those steps did the first time, such as a refund, isn't undone." />`;
}

function ResumeRun({ apiPath }) {
  const run = async () => {
    await request("POST", `${apiPath}/resume`);
    return "A worker will try the run again.";
  };
  return html`<${DialogButton} label="Resume" title="Resume this run?" action=${run} text="A worker tries the run again now. If the cause is still there, the run stays paused." />`;
}
