// Searching inside queues, and moving or deleting what is found.

import { html, useEffect, useRef, useState } from "./html.js";
import { call, get, path } from "./api.js";
import { Message } from "./messages.js";
import { Action, Failure, Form, Link, say } from "./parts.js";
import { count, number } from "./texts.js";

const SHOWN = 20;
const CRITERIA = [
  { name: "text", label: "Text", hint: "Anywhere in the body, the headers or the routing key" },
  { name: "header", label: "Header", hint: "NAME or NAME=VALUE" },
  { name: "field", label: "JSON field", hint: "For example customer.id=17" },
  { name: "older_than", label: "Older than", hint: "For example 10min or 2h" },
  { name: "newer_than", label: "Newer than" },
  { name: "larger_than", label: "Larger than", hint: "For example 100kB" },
  { name: "smaller_than", label: "Smaller than" },
];

/** Search one queue with as many calls as it takes, and yield the totals after each call. */
async function* searching({ vhost, name }, asked) {
  let total = { messages: [], matched: 0, changed: 0, scanned: 0, after: 0, until: asked.until };
  do {
    const more = { ...asked, after: total.after, until: total.until, count: SHOWN - total.messages.length };
    const found = await call("POST", `/queues${path(vhost, name)}/search`, more);
    const sums = ["matched", "changed", "scanned"].map((key) => [key, total[key] + found[key]]);
    total = { ...found, ...Object.fromEntries(sums), messages: [...total.messages, ...found.messages] };
    yield total;
  } while (!total.is_done);
}

export function Search({ query }) {
  const [state, setState] = useState(null);
  const round = useRef(0);
  useEffect(() => () => void round.current++, []);
  const run = async (values) => {
    const mine = ++round.current;
    const { queue: wanted, ...criteria } = values;
    if (!Object.values(criteria).some((value) => value.trim())) throw new Error("Please fill in at least one criterion.");
    const all = await get("/queues?columns=name,vhost,type,exclusive,messages");
    const queues = all.filter((one) => (wanted.trim() ? one.name === wanted.trim() : one.messages !== 0 && !one.exclusive));
    if (wanted.trim() && !queues.length) throw new Error(`There is no queue “${wanted.trim()}”.`);
    const results = [];
    const show = (isDone) => setState({ values, criteria, results: [...results], isDone });
    for (const queue of queues) {
      const at = results.length;
      try {
        for await (const total of searching(queue, criteria)) {
          if (mine !== round.current) return;
          results[at] = { queue, ...total };
          show(false);
        }
      } catch (error) {
        if (error.status === 400) throw error;
        if (wanted.trim() || error.status !== 401) results[at] = { queue, error, scanned: 0, matched: 0 };
      }
    }
    show(true);
  };
  const stop = () => {
    round.current++;
    setState({ ...state, isStopped: true });
  };
  const sum = (key) => state.results.reduce((total, one) => total + one[key], 0);
  const fields = [{ name: "queue", label: "Queue", value: query.queue, hint: "Leave it empty to search all queues and streams" }, ...CRITERIA];
  return html`<h1>Search in queues</h1>
    <section class="criteria"><${Form} fields=${fields} submit="Search" run=${run} /></section>
    ${state && html`<p role="status">${count(sum("matched"), "message matches", "messages match")}, of ${number(sum("scanned"))} in ${count(state.results.length, "queue")}${state.isDone ? "." : " so far."}
      ${!state.isDone && !state.isStopped && html` <button type="button" onClick=${stop}>Stop</button>`}</p>`}
    ${state?.results.filter((one) => one.matched || one.error).map((one) => html`<${Matches} key=${path(one.queue.vhost, one.queue.name)} of=${one} criteria=${state.criteria} onDone=${() => run(state.values)} />`)}`;
}

function Matches({ of: { queue, messages = [], matched, until, is_done, error }, criteria, onDone }) {
  const chosen = count(matched, "message");
  const act = (change, done) => async (values) => {
    let total;
    // Messages that arrived after the search stay, because nobody has seen them.
    for await (total of searching(queue, { ...criteria, ...change(values), until }));
    onDone();
    if (total.is_full) return `${count(total.changed, "message")} moved. Then the queue was full.`;
    const held = total.matched - total.changed;
    return `${count(total.changed, "message")} ${done}.${held ? ` ${number(held)} stayed, because consumers have them.` : ""}`;
  };
  return html`<section><h2><${Link} to=${["queues", queue.vhost, queue.name]} name=${queue.name} />${queue.vhost !== "/" && html` <small>${say`in ${queue.vhost}`}</small>`}</h2>
    <${Failure} error=${error} />
    ${messages.map((message) => html`<${Message} key=${message.sequence} of=${message} />`)}
    ${matched > messages.length && html`<p class="quiet">And ${number(matched - messages.length)} more.</p>`}
    ${is_done && queue.type !== "stream" && html`<div class="bar" role="group" aria-label="Matching messages">
      <span>All ${chosen}:</span>
      <${Action} label="Move" title=${`Move ${chosen}`} fields=${[{ name: "destination", label: "To queue", isNeeded: true }]} run=${act((values) => values, "moved")} />
      <${Action} label="Requeue" title=${`Requeue ${chosen}`} run=${act(() => ({ destination: queue.name }), "requeued")} text="They go to the end of this queue. Delayed messages are delivered now." />
      <${Action} label="Delete" title=${`Delete ${chosen}?`} submit=${`Delete ${chosen}`} isDangerous run=${act(() => ({ delete: true }), "deleted")} text=${`${chosen} will be deleted permanently.`} />
    </div>`}
  </section>`;
}
