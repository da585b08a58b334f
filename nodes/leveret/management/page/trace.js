// The life of one task or message, as a timeline.

import { html, useEffect, useState } from "./html.js";
import { get, path } from "./api.js";
import { at, Badge, Empty, Failure, Form, Link, Name } from "./parts.js";
import { clock, duration, moment } from "./texts.js";

const BAD = new Set(["refused", "unroutable", "timed_out", "rejected", "dead_lettered", "dropped", "FAILURE"]);
const UNUSUAL = new Set(["redelivered", "requeued", "returned", "purged", "deleted", "RETRY", "REVOKED"]);

/** A link to the timeline of an id. */
export const TraceLink = ({ of, children }) => html`<a href=${at(["trace"], { id: of })}>${children ?? html`<${Name} of=${of} />`}</a>`;

export function Trace({ query: { id = "" } }) {
  const [timeline, setTimeline] = useState(null);
  const [error, setError] = useState(null);
  const [round, setRound] = useState(0);
  useEffect(() => {
    let isWanted = true;
    setTimeline(null);
    setError(null);
    if (id) get(`/trace${path(id)}`).then((found) => isWanted && setTimeline(found), (refused) => isWanted && setError(refused));
    else document.querySelector("main input").focus();
    return () => (isWanted = false);
  }, [id, round]);
  const find = (values) => {
    location.hash = at(["trace"], { id: values.id.trim() });
    setRound(round + 1);
  };
  const field = { name: "id", label: "Task ID, message ID, correlation ID, or the value of a header", value: id, isNeeded: true };
  return html`<h1>Find a task or message</h1>
    <section><${Form} key=${id} fields=${[field]} submit="Find" run=${find} /></section>
    <${Failure} error=${error} />
    ${id && !timeline && !error && html`<p class="quiet">Searching …</p>`}
    ${timeline && (timeline.steps.length ? html`<${Timeline} of=${timeline} />` : html`<${Nothing} id=${id} of=${timeline} />`)}
    ${timeline?.silent.length > 0 && html`<p class="quiet">${timeline.silent.join(", ")} did not answer. Each event is kept on two nodes, so the timeline is complete if only one is down.</p>`}`;
}

const Nothing = ({ id, of }) => html`<${Empty}>
  <p>Nothing is recorded about <b><${Name} of=${id} /></b> in the queues that you may read.</p>
  <p>Tasks and dead letters are always recorded${of.forgotten_ms > 0 && `, but events before ${moment(of.forgotten_ms)} were dropped to make room`}.
    To trace other messages, set a <${Link} to=${["policies"]}>policy</${Link}> such as <code>{"trace": 100}</code> for their queues.</p>
</${Empty}>`;

function Timeline({ of: { summary, steps, is_cut } }) {
  const own = steps.filter((step) => !step.is_child);
  const parent = own.find((step) => step.parent_id)?.parent_id;
  const hasSeveral = new Set(own.map((step) => step.id)).size > 1;
  return html`<section><h2 role="status">${summary}</h2>
    <p class="quiet">The first step was on ${moment(steps[0].at_ms)}.${is_cut && " Older steps may be missing, because the search was cut short."}
      ${parent && html` It was called by <${TraceLink} of=${parent} />.`}</p>
    <ol class="timeline">${steps.map((step) => html`<${Step} key=${step.serial.join()} of=${step} first=${steps[0]} isNamed=${hasSeveral || step.is_child} />`)}</ol>
  </section>`;
}

function Step({ of, first, isNamed }) {
  const word = of.state || of.kind;
  const kind = BAD.has(word) ? "bad" : UNUSUAL.has(word) ? "warning" : word === "SUCCESS" ? "good" : "";
  const later = of.at_ms - first.at_ms;
  return html`<li class=${of.is_child && "child"}>
    <time title=${moment(of.at_ms)}>${clock(of.at_ms)} <span class="quiet">+${later < 10_000 ? `${later} ms` : duration(later)}</span></time>
    <span><${Badge} kind=${kind}>${word.toLowerCase().replace("_", " ")}</${Badge}></span>
    <div>${of.text}
      <div class="quiet">
        ${isNamed && of.id && html`<${TraceLink} of=${of.id} /> · `}
        ${of.kind === "workflow" && html`<${Link} to=${["workflows", of.vhost, of.task, of.id]}>All steps of this run</${Link}> · `}
        ${of.queue && of.kind !== "workflow" && html`<${Link} to=${["queues", of.vhost, of.queue]} name=${of.queue} /> · `}
        ${of.kind === "unroutable" && html`<${Link} to=${["exchanges", of.vhost, of.exchange]}>Test the route</${Link}> · `}
        ${[of.user, of.client, of.node].filter(Boolean).join(" · ")}
      </div>
    </div>
  </li>`;
}
