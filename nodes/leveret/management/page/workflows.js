// Workflows: their runs, the timeline of each run, and ways to signal, cancel or retry it.

import { html } from "./html.js";
import { call, path } from "./api.js";
import { useLive } from "./live.js";
import { Action, Answer, at, Badge, Empty, Facts, Filter, Link, Name, Table } from "./parts.js";
import { useVhosts } from "./queues.js";
import { count, duration, moment, number } from "./texts.js";
import { read, text as textOf } from "./values.js";

const STATES = { RUNNING: ["running", ""], PAUSED: ["paused", "warning"], FAILURE: ["failed", "bad"], SUCCESS: ["succeeded", "good"] };
const STEP_KINDS = { done: "good", failed: "bad", retrying: "warning", cancelled: "warning", "timed out": "warning" };
const RUNS_MAX = 100;
const EVENTS_MAX = 200;

const State = ({ of }) => html`<${Badge} kind=${STATES[of]?.[1]}>${STATES[of]?.[0] ?? textOf(of)}</${Badge}>`;

const RUNS = [
  { name: "Run", show: (one) => html`<${Link} to=${["workflows", one.vhost, one.workflow, one.run]} name=${one.run} />` },
  { name: "Workflow", isMinor: true, show: (one) => one.workflow },
  { name: "State", show: (one) => html`<${State} of=${one.state} />` },
  { name: "Reason", isLong: true, show: (one) => one.reason },
];

export function Workflows({ query: { vhost = "", workflow = "", state = "", text = "" } }) {
  const vhosts = useVhosts();
  const chosen = vhost || vhosts[0];
  const query = { vhost, workflow, state, text };
  return html`<h1>Workflows</h1>
    ${vhosts.length > 1 && html`<div class="bar"><label class="filter">Virtual host
      <select onChange=${(event) => (location.hash = at(["workflows"], { vhost: event.target.value }))}>
        ${vhosts.map((one) => html`<option key=${one} value=${one} selected=${one === chosen}>${one}</option>`)}
      </select></label></div>`}
    ${chosen && html`<${Runs} key=${chosen} vhost=${chosen} query=${query} />`}`;
}

function Runs({ vhost, query }) {
  const { workflow, state, text } = query;
  const to = (changed) => at(["workflows"], { ...query, ...changed });
  const go = (changed) => (location.hash = to(changed));
  const [workflows, runs] = useLive(`/workflows${path(vhost)}`, `/workflow-runs${path(vhost)}?${new URLSearchParams({ workflow, state, text })}`);
  const columns = [
    { name: "Workflow", show: (one) => html`<a href=${to({ workflow: one.workflow, state: "" })}><${Name} of=${one.workflow} /></a>` },
    { name: "Workers", isNumber: true, show: (one) => (one.workers === 0 ? html`<${Badge} kind="bad">none</${Badge}>` : number(one.workers)) },
    ...Object.entries(STATES).map(([key, [label]]) => {
      const field = key.toLowerCase();
      const show = (one) => (one[field] ? html`<a href=${to({ workflow: one.workflow, state: field })}>${number(one[field])}</a>` : "0");
      return { name: label[0].toUpperCase() + label.slice(1), isNumber: true, show };
    }),
  ];
  return html`<${Answer} of=${workflows}>${(all) => !all.length
    ? html`<${Empty}><p>There are no workflows yet. Mark an <code>async def</code> with <code>@app.workflow</code>, and start a worker.</p></${Empty}>`
    : html`<${Table} label="Workflows" columns=${columns} rows=${all} keyOf=${(one) => one.workflow} />
      <section><h2>Latest runs</h2>
        <div class="bar">
          <label class="filter">Workflow <select onChange=${(event) => go({ workflow: event.target.value })}>
            <option value="">all</option>
            ${all.map((one) => html`<option key=${one.workflow} value=${one.workflow} selected=${one.workflow === workflow}>${one.workflow}</option>`)}
          </select></label>
          <label class="filter">State <select onChange=${(event) => go({ state: event.target.value })}>
            <option value="">all</option>
            ${Object.entries(STATES).map(([key, [label]]) => html`<option key=${key} value=${key.toLowerCase()} selected=${key.toLowerCase() === state}>${label}</option>`)}
          </select></label>
          <${Filter} label="Filter by ID" value=${text} onChange=${(typed) => go({ text: typed })} />
        </div>
        <${Answer} of=${runs}>${(rows) => rows.length
          ? html`<${Table} label="Runs" columns=${RUNS} rows=${rows} keyOf=${(one) => one.queue} />
            ${rows.length === RUNS_MAX && html`<p class="quiet">The list shows the latest ${RUNS_MAX} runs.</p>`}`
          : html`<p class="quiet">No run matches the filter.</p>`}</${Answer}>
      </section>`}</${Answer}>`;
}

export function Run({ names: [, vhost, workflow = "", id = ""], query }) {
  const place = `/workflow-runs${path(vhost, workflow, id)}`;
  const shown = Number(query.count) || EVENTS_MAX;
  const [seen] = useLive(`${place}?count=${shown}`);
  return html`<h1>Run <${Name} of=${id} /></h1>
    <${Answer} of=${seen}>${(run) => {
      const isOpen = run.state === "RUNNING" || run.state === "PAUSED";
      const mayRetry = run.state === "FAILURE" || run.state === "PAUSED";
      const waits = run.waits_for.map((one) => `${one.title}${one.due_ms ? `, until ${moment(one.due_ms)}` : ""}`);
      return html`<${Facts} of=${[
          ["Workflow", html`<a href=${at(["workflows"], { vhost, workflow })}><${Name} of=${workflow} /></a>`],
          ["State", html`<${State} of=${run.state} />`],
          ["Current step", isOpen && (waits.slice(0, 3).join("; ") || (run.is_in_worker ? "a function in its worker" : run.state === "RUNNING" && "waiting for a worker"))],
          ["Restarts", run.restarts > 0 && number(run.restarts)],
          ["Retries", run.retries > 0 && number(run.retries)],
        ]} />
        ${run.reason && html`<div class="failure"><strong>${textOf(run.reason.split("\n")[0])}</strong>
          ${run.reason.includes("\n") && html`<pre>${textOf(run.reason.slice(run.reason.indexOf("\n") + 1))}</pre>`}
          ${run.state === "PAUSED" && html`<p>Correct the code and restart the workers, or retry the run from an earlier step.</p>`}</div>`}
        ${isOpen && run.workers === 0 && html`<p class="failure">No worker is available for this workflow. To continue the run, start a worker that imports the workflow.</p>`}
        <div class="buttons">
          ${isOpen && html`<${Signal} place=${place} waits=${run.waits_for} />`}
          ${run.state === "PAUSED" && html`<${Resume} place=${place} />`}
          ${mayRetry && run.events.some((one) => one.step && one.state === "failed") && html`<${Retry} place=${place} />`}
          ${isOpen && html`<${Cancel} place=${place} />`}
        </div>
        <section><h2>Timeline</h2>
          ${run.earlier > 0 && html`<p><a href=${at(["workflows", vhost, workflow, id], { count: 5 * shown })}>Show more of the ${count(run.earlier, "earlier event")}</a></p>`}
          ${run.events.map((one, index) => html`<${Event} key=${run.earlier + index} of=${one} vhost=${vhost} place=${place} mayRetry=${mayRetry} />`)}
        </section>`;
    }}</${Answer}>`;
}

function Event({ of, vhost, place, mayRetry }) {
  const ms = of.ended_ms && of.ended_ms - of.at_ms;
  const took = ms > 0 && (ms < 1000 ? `${ms} ms` : duration(ms));
  const value = of.value !== "null" && of.value;
  return html`<details class="message">
    <summary><span class="quiet">${moment(of.at_ms)}</span> <b><${Name} of=${of.title} /></b>${" "}
      ${of.state && html`<${Badge} kind=${STEP_KINDS[of.state]}>${of.state}</${Badge}>`}
      <span class="quiet">${[of.step && `step ${of.step}`, took].filter(Boolean).join(", ")}</span> <code>${textOf(of.error || value || "")}</code></summary>
    <${Facts} of=${[
      ["Time", moment(of.at_ms)], ["Ended", took && moment(of.ended_ms)], ["Due", of.due_ms && moment(of.due_ms)],
      ["Idempotency key", of.key], ["Child run", of.kind === "workflow" && html`<${Link} to=${["workflows", vhost, of.name, of.key]} name=${of.key} />`],
    ]} />
    ${value && html`<pre>${textOf(value)}</pre>`}
    ${of.stack && html`<h3>Traceback</h3><pre>${textOf(of.stack)}</pre>`}
    ${mayRetry && of.step && html`<div class="buttons"><${Retry} place=${place} step=${of.step} /></div>`}
  </details>`;
}

function Signal({ place, waits }) {
  const names = waits.filter((one) => one.kind === "signal").map((one) => one.name.replace(/^wait for /, ""));
  const run = async ({ name, payload }) => {
    let value;
    try {
      value = read(payload.trim() || "true");
    } catch {
      throw new Error('Payload: please write JSON, for example "yes" or {"by": "ada"}');
    }
    await call("POST", `${place}/signal`, { name, payload: value });
    return "The signal was sent.";
  };
  const fields = [
    { name: "name", label: "Signal", value: names[0] ?? "", isNeeded: true, list: names },
    { name: "payload", label: "Payload", type: "textarea", rows: 2, hint: "JSON. If you leave it empty, the run gets true." },
  ];
  return html`<${Action} label="Send a signal" submit="Send it" fields=${fields} run=${run} />`;
}

function Cancel({ place }) {
  const run = async ({ force }) => {
    await call("POST", `${place}/cancel`, { force: force === "on" });
    return "The run was asked to cancel itself.";
  };
  return html`<${Action} label="Cancel the run" title="Cancel this run?" submit="Cancel it" isDangerous run=${run}
    text="The workflow gets the exception Cancelled, and can undo what it has done."
    fields=${[{ name: "force", label: "Don't wait for the calls that are under way", type: "checkbox" }]} />`;
}

function Retry({ place, step }) {
  const run = async () => `The run continues from step ${(await call("POST", `${place}/retry`, { step })).step}.`;
  return html`<${Action} label=${step ? `Retry from step ${step}` : "Retry from the failed step"} submit="Retry" run=${run}
    text="The run does this step and all later ones again, with new idempotency keys. What those steps did the first time, such as a refund, isn't undone." />`;
}

function Resume({ place }) {
  const run = async () => {
    await call("POST", `${place}/resume`);
    return "A worker will try the run again.";
  };
  return html`<${Action} label="Resume" title="Resume this run?" run=${run} text="A worker tries the run again now. If the cause is still there, the run stays paused." />`;
}
