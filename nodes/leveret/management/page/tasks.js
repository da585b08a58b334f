// Tasks of Leveret's and Celery's workers: what they run, how it ended, and ways to repeat or revoke it.

import { html } from "./html.js";
import { call, path } from "./api.js";
import { useLive } from "./live.js";
import { Action, Answer, at, Badge, Empty, Facts, Filter, Name, say, Table, tell } from "./parts.js";
import { useVhosts } from "./queues.js";
import { TraceLink } from "./trace.js";
import { ago, count, duration, number } from "./texts.js";
import { text as textOf } from "./values.js";

const KINDS = { SUCCESS: "good", FAILURE: "bad", RETRY: "warning", REVOKED: "warning", REJECTED: "warning" };

const WORKERS = [
  { name: "Worker", show: (one) => html`<${Name} of=${one.name} />${!one.is_alive && html` <${Badge} kind="bad">offline</${Badge}>`}` },
  { name: "Running", isNumber: true, show: (one) => number(one.active) },
  { name: "Finished", isNumber: true, show: (one) => number(one.processed) },
  { name: "Software", isMinor: true, show: (one) => one.software },
];

const CHORDS = [
  { name: "Chord", show: (one) => one.id },
  { name: "Finished parts", show: (one) => html`<progress max=${one.parts} value=${one.done ?? 0} aria-label=${`Parts of ${one.id}`} /> ${number(one.done)} of ${number(one.parts)}` },
];

export function Tasks({ query: { vhost = "", state = "", text = "" } }) {
  const vhosts = useVhosts();
  const chosen = vhost || vhosts[0];
  const go = (changed) => {
    location.hash = at(["tasks"], { vhost, state, text, ...changed });
  };
  return html`<h1>Tasks</h1>
    ${vhosts.length > 1 && html`<div class="bar"><label class="filter">Virtual host
      <select onChange=${(event) => go({ vhost: event.target.value })}>
        ${vhosts.map((one) => html`<option key=${one} value=${one} selected=${one === chosen}>${one}</option>`)}
      </select></label></div>`}
    ${chosen && html`<${Watched} key=${chosen} vhost=${chosen} state=${state} text=${text} go=${go} />`}`;
}

function Watched({ vhost, state, text, go }) {
  const place = `/tasks${path(vhost)}`;
  const [seen] = useLive(`${place}?${new URLSearchParams({ state, text })}`);
  return html`<${Answer} of=${seen}>${(all) => {
    const total = Object.values(all.states).reduce((sum, one) => sum + one, 0);
    if (!all.workers.length && !total && !all.chords.length) {
      return html`<${Empty}><p>There are no workers yet. Start one with <code>leveret worker -A proj</code>, or use Celery's.</p>
        ${all.refusal && html`<p>${all.refusal}</p>`}</${Empty}>`;
    }
    return html`${all.refusal && html`<p class="failure">${all.refusal}</p>`}
      <section><h2>Workers</h2>${all.workers.length
        ? html`<${Table} label="Workers" columns=${WORKERS} rows=${all.workers} keyOf=${(one) => one.name} />`
        : html`<p class="quiet">No worker is online. Tasks wait in their queues until one starts.</p>`}</section>
      ${all.chords.length > 0 && html`<section><h2>Unfinished chords</h2>
        <${Table} label="Chords" columns=${CHORDS} rows=${all.chords} keyOf=${(one) => one.id} /></section>`}
      <section><h2>Latest tasks</h2>
        <div class="bar">
          <label class="filter">State <select onChange=${(event) => go({ state: event.target.value })}>
            <option value="">all, ${number(total)}</option>
            ${[...new Set([...Object.keys(all.states), ...(state ? [state] : [])])].map((one) => html`<option key=${one} value=${one} selected=${one === state}>${one.toLowerCase()}, ${number(all.states[one] ?? 0)}</option>`)}
          </select></label>
          <${Filter} label="Filter by name, arguments or ID" value=${text} onChange=${(typed) => go({ text: typed })} />
          ${all.workers.length > 0 && html`<${Enable} place=${place} />`}
          <${Call} label="Call a task" place=${place} queues=${all.queues} />
        </div>
        ${all.tasks.length
          ? all.tasks.map((one) => html`<${Task} key=${one.id} of=${one} place=${place} queues=${all.queues} />`)
          : html`<p class="quiet">${total ? "No task matches the filter." : "There are no tasks yet. Workers report each task if they were started with -E, or when you press the button above."}</p>`}
        ${text && !all.tasks.length && html`<p>If this is an ID, <${TraceLink} of=${text.trim()}>look for its timeline</${TraceLink}>, which goes further back.</p>`}
        ${all.tasks.some((one) => one.args == null) && html`<p class="quiet">Arguments are only stored if the setting <code>result_extended</code> is on.</p>`}
        ${all.found > all.tasks.length && html`<p class="quiet">The list shows the latest ${number(all.tasks.length)} of ${number(all.found)} tasks.</p>`}
      </section>`;
  }}</${Answer}>`;
}

function Enable({ place }) {
  const run = async () => {
    try {
      await call("POST", `${place}/events`);
      tell("The workers report each task from now on.");
    } catch (error) {
      tell(error.message);
    }
  };
  return html`<button type="button" onClick=${run}>Report all tasks</button>`;
}

const runtime = (s) => typeof s === "number" && (s < 1 ? `${Math.round(s * 1000)} ms` : duration(s * 1000));

function Task({ of, place, queues }) {
  const called = [of.args, of.kwargs !== "{}" && of.kwargs].filter(Boolean).map(textOf).join(" ");
  const said = of.exception ?? of.result ?? (!of.is_over && Object.keys(of.progress).length ? of.progress : called);
  const lately = [of.at_ms > 0 && ago(of.at_ms), runtime(of.runtime), of.worker].filter(Boolean);
  return html`<details class="message">
    <summary><${Badge} kind=${KINDS[of.state] ?? ""}>${textOf(of.state).toLowerCase()}</${Badge}> <b><${Name} of=${of.name ?? of.id} /></b>${" "}
      <span class="quiet">${lately.map((one, place) => html`${place > 0 && ", "}<${Name} of=${one} />`)}</span> <code>${textOf(said)}</code></summary>
    <${Facts} of=${[
      ["ID", html`<${TraceLink} of=${of.id} />`], ["Worker", of.worker], ["Last change", of.at_ms > 0 && ago(of.at_ms)], ["Due", of.eta],
      ["Arguments", of.args], ["Keyword arguments", of.kwargs !== "{}" && of.kwargs], ["Retries", of.retries && number(of.retries)],
      ["Runtime", runtime(of.runtime)], ["Result", of.result], ["Error", of.exception],
    ]} />
    ${of.traceback && html`<h3>Traceback</h3><pre>${textOf(of.traceback)}</pre>`}
    <div class="buttons">
      <${Call} label="Run again" of=${of} place=${place} queues=${queues} />
      ${!of.is_over && html`<${Revoke} of=${of} place=${place} />`}
    </div>
  </details>`;
}

const CUT_FROM = 1000;

/** The arguments as JSON, if that is possible: workers report them as Python writes them. */
function asJson(given, otherwise) {
  if (!given) return otherwise;
  const text = textOf(given);
  if (text.length >= CUT_FROM || /\.\.\.['")\]}]/.test(text)) return ""; // it may be cut
  const words = { None: "null", True: "true", False: "false" };
  const json = text
    .replace(/'((?:[^'\\"]|\\')*)'|"(?:[^"\\]|\\.)*"|\b(?:None|True|False)\b/g, (found, inner) => words[found] ?? (inner === undefined ? found : JSON.stringify(inner.replaceAll("\\'", "'"))))
    .replace(/^\((.*?),?\)$/s, "[$1]");
  try {
    JSON.parse(json);
    return json;
  } catch {
    return "";
  }
}

function read(text, name, isRight, example) {
  try {
    const written = text.trim() || example;
    // It is sent as it was typed, because JavaScript would round large numbers.
    if (isRight(JSON.parse(written))) return written;
  } catch {
    // Refused below.
  }
  throw new Error(`${name}: please write JSON, for example ${example}`);
}

function Call({ label, of = {}, place, queues }) {
  const run = async ({ task, queue, args, kwargs }) => {
    const body = {
      task,
      queue,
      args: read(args, "Arguments", Array.isArray, "[]"),
      kwargs: read(kwargs, "Keyword arguments", (value) => value !== null && typeof value === "object" && !Array.isArray(value), "{}"),
    };
    const { id } = await call("POST", place, body);
    return say`${task} was called. The new task has the ID ${id}.`;
  };
  const given = (name, label, known, otherwise, example) => {
    const value = of.id && !known ? "" : asJson(known, otherwise);
    const reason = known ? `they were cut or cannot be converted: ${textOf(known)}` : "they are not known";
    const hint = value ? `JSON, for example ${example}` : `Please write them as JSON, because ${reason}`;
    return { name, label, type: "textarea", rows: 2, value, hint, isNeeded: !value };
  };
  const fields = [
    { name: "task", label: "Task", value: of.name ?? "", isNeeded: true, hint: "The name that its worker uses, for example proj.tasks.add" },
    given("args", "Arguments", of.args, "[]", "[2, 2]"),
    given("kwargs", "Keyword arguments", of.kwargs, "{}", '{"x": 2}'),
    { name: "queue", label: "Queue", value: queues[0] ?? "celery", isNeeded: true, list: queues },
  ];
  return html`<${Action} label=${label} name=${of.id && `${label}: ${of.name ?? of.id}`} title=${of.id ? "Run a task again" : label} submit="Call the task" fields=${fields} run=${run}
    text=${of.id && "This is a new call with a new ID. Whatever followed the first call, such as the rest of a chain, will not run again."} />`;
}

function Revoke({ of, place }) {
  const run = async ({ terminate }) => {
    await call("POST", `${place}${path(of.id)}/revoke`, { terminate: terminate === "on" });
    return "The task was revoked.";
  };
  return html`<${Action} label="Revoke" name=${`Revoke ${of.name ?? of.id}`} title="Revoke this task?" submit="Revoke it" isDangerous run=${run}
    text="No worker will start this task, including workers that start later."
    fields=${[{ name: "terminate", label: "Also stop the task if it is running", type: "checkbox" }]} />`;
}
