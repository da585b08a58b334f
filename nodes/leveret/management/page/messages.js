// The messages in a queue, which stay there while one looks at them; and the way back for dead letters.

import { html, useEffect, useState } from "./html.js";
import { call, get, path } from "./api.js";
import { Action, at, Badge, Facts, Failure, Name, say } from "./parts.js";
import { isEmpty } from "./queues.js";
import { ago, count, moment, number, size } from "./texts.js";
import { TraceLink } from "./trace.js";
import { text, written } from "./values.js";

const SHOWN = 20;
const BODY_BYTES = 4096;

/** Move messages, with as many calls as it takes: each moves a limited number. */
export async function moveAll(vhost, source, destination, wanted) {
  let moved = 0;
  for (;;) {
    const done = await call("POST", `/queues${path(vhost, source)}/move`, { destination, count: wanted - moved });
    moved += done.messages;
    if (done.end === "full") throw new Error(`${count(moved, "message")} moved to ${destination}, which is full now.`);
    if (done.end !== "more" || moved >= wanted) return say`${count(moved, "message")} moved to ${destination}.`;
  }
}

/**
 * Send dead letters back, each to the queue that it came from. No more than there are now, since a
 * consumer may reject them again at once.
 */
async function sendBack({ vhost, name, messages_ready: most }) {
  const place = `/queues${path(vhost, name)}`;
  const moved = new Map();
  const kept = new Map();
  let left = most;
  for (let after = 0; after !== null && left > 0; ) {
    const { queues, last } = await get(`${place}/origins?after=${after}`);
    for (const origin of queues) {
      for (let end = "more"; end === "more" && left > 0 && !kept.has(origin); ) {
        try {
          const done = await call("POST", `${place}/move`, { destination: origin, origin, after, count: left });
          moved.set(origin, (moved.get(origin) ?? 0) + done.messages);
          left -= done.messages;
          end = done.end;
          if (end === "full") kept.set(origin, "the queue is full");
        } catch (error) {
          kept.set(origin, error.message);
        }
      }
    }
    after = last;
  }
  const went = [...moved].filter(([, some]) => some).map(([queue, some]) => `${count(some, "message")} went back to ${queue}.`);
  const stayed = [...kept].map(([queue, reason]) => `Messages from ${queue} stay here: ${reason.replace(/\.$/, "")}.`);
  const rest = left > 0 ? [`${count(left, "message stays", "messages stay")} here, because ${left === 1 ? "it is no dead letter" : "they are no dead letters"}.`] : [];
  const said = [...(went.length + stayed.length ? [...went, ...stayed] : ["There are no dead letters here."]), ...rest].join(" ");
  if (stayed.length) throw new Error(said);
  return said;
}

export function Messages({ queue, place }) {
  const [seen, setSeen] = useState(null);
  const [offset, setOffset] = useState(0);
  const [error, setError] = useState(null);
  const [picked, setPicked] = useState([]);
  const look = async (from) => {
    try {
      const messages = await get(`${place}/peek?offset=${from}&count=${SHOWN}&body_bytes=${BODY_BYTES}`);
      setSeen(messages);
      setOffset(from);
      setPicked([]);
      setError(null);
    } catch (refused) {
      setError(refused);
    }
  };
  useEffect(() => {
    const again = () => void look(0);
    addEventListener("leveret-published", again);
    return () => removeEventListener("leveret-published", again);
  }, []);
  // The first messages show up on their own. After that, whatever somebody is reading stays.
  const hasNone = isEmpty(queue);
  useEffect(() => {
    if (!seen?.length) look(0);
  }, [hasNone]);
  const pick = (sequence, isPicked) =>
    setPicked((before) => (isPicked ? [...before, sequence] : before.filter((one) => one !== sequence)));
  const done = () => look(offset);
  return html`<section><h2>Messages</h2>
    <p class="quiet">Looking at messages does not change them, and consumers still get them. <a href=${at(["search"], { queue: queue.name })}>Search in this queue</a></p>
    <${Failure} error=${error} />
    ${seen && html`<${DeadLetters} queue=${queue} seen=${seen} onDone=${() => look(0)} />`}
    ${seen?.map((message) => html`<${Message} key=${message.sequence} of=${message} isPicked=${picked.includes(message.sequence)} onPick=${queue.type !== "stream" && pick} />`)}
    ${seen?.length === 0 && html`<p>${offset ? "There are no more messages." : "The queue is empty. You can publish a message below."}</p>`}
    ${seen?.length > 0 && hasNone && html`<p role="status">The queue is empty now. Consumers have taken these messages since you looked.</p>`}
    ${picked.length > 0 && html`<${Picked} queue=${queue} place=${place} messages=${seen.filter((one) => picked.includes(one.sequence))} onDone=${done} />`}
    <div class="buttons">
      <button type="button" onClick=${() => look(0)}>Refresh</button>
      ${offset > 0 && html`<button type="button" onClick=${() => look(Math.max(offset - SHOWN, 0))}>Previous ${SHOWN}</button>`}
      ${seen?.length === SHOWN && html`<button type="button" onClick=${() => look(offset + SHOWN)}>Next ${SHOWN}</button>`}
    </div>
  </section>`;
}

const originOf = (message) => message.headers["x-first-death-queue"] && text(message.headers["x-first-death-queue"]);

/** What can be done with the selected messages. */
function Picked({ queue: { name }, place, messages, onDone }) {
  const chosen = count(messages.length, "message");
  const act = (run) => async (values) => {
    try {
      return await run(values);
    } finally {
      await onDone();
    }
  };
  const move = async (destination, some = messages) => {
    const sequences = some.map((one) => one.sequence);
    const done = await call("POST", `${place}/move`, { destination, sequences });
    if (done.messages === some.length) return say`${count(done.messages, "message")} moved to ${destination}.`;
    const reason = done.end === "full" ? "because that queue is full" : "because consumers have them, or they are gone";
    throw new Error(`${count(done.messages, "message")} moved to ${destination}. The others did not, ${reason}.`);
  };
  const back = async () => {
    const said = [];
    for (const origin of new Set(messages.map(originOf))) said.push(await move(origin, messages.filter((one) => originOf(one) === origin)), " ");
    return said;
  };
  const remove = async () => {
    const done = await call("POST", `${place}/discard`, { sequences: messages.map((one) => one.sequence) });
    return `${count(done.messages, "message was", "messages were")} deleted.`;
  };
  return html`<div class="bar" role="group" aria-label="Selected messages">
    <span>${chosen} selected:</span>
    <${Action} label="Move" title=${`Move ${chosen}`} fields=${[{ name: "destination", label: "To queue", isNeeded: true }]} run=${act((values) => move(values.destination))} />
    ${messages.every(originOf) && html`<${Action} label="Send back" title=${`Send ${chosen} back`} run=${act(back)} text="Each message goes back to the queue that it came from, and is delivered again." />`}
    <${Action} label="Requeue" title=${`Requeue ${chosen}`} run=${act(() => move(name))} text="They go to the end of this queue. Delayed messages are delivered now." />
    <${Action} label="Delete" title=${`Delete ${chosen}?`} submit=${`Delete ${chosen}`} isDangerous run=${act(remove)} text=${`${chosen} will be deleted permanently.`} />
  </div>`;
}

/** Says where dead letters come from, and sends them back there. */
function DeadLetters({ queue, seen, onDone }) {
  const origins = [...new Set(seen.map(originOf).filter(Boolean))];
  if (!origins.length) return null;
  const reasons = [...new Set(seen.map((one) => one.headers["x-first-death-reason"]).filter(Boolean).map(text))];
  return html`<div class="bar">
    <span>These are dead letters from ${origins.join(", ")} (${reasons.join(", ")}).</span>
    <${SendBack} queue=${queue} onDone=${onDone} />
  </div>`;
}

export function SendBack({ queue, name, onDone }) {
  const run = async () => {
    try {
      return await sendBack(queue);
    } finally {
      await onDone?.();
    }
  };
  return html`<${Action} label="Send all back" name=${name} title="Send dead letters back" submit="Send back" run=${run}
    text=${`Fix the cause first. Then ${count(queue.messages_ready, "message")} can go back to the queues that they came from, and will be delivered again.`} />`;
}

export function Message({ of, isPicked, onPick }) {
  const { holder } = of;
  const first = of.payload_encoding === "string" ? of.payload.slice(0, 200) : "binary";
  const id = (of.headers.task && of.headers.id) || of.properties.message_id || of.properties.correlation_id;
  const mayPick = onPick && (of.state === "ready" || of.state === "delayed");
  return html`<div class="message">
    ${onPick && html`<input type="checkbox" aria-label=${`Select message ${of.position + 1}`} checked=${isPicked} disabled=${!mayPick} onChange=${(event) => onPick(of.sequence, event.target.checked)} />`}
    <details>
    <summary>
      <span class="quiet">${number(of.position + 1)}</span> <b><${Name} of=${of.routing_key} /></b>
      ${of.state !== "ready" && html` <${Badge} kind="warning">${of.state}</${Badge}>`}
      ${of.redelivered && html` <${Badge}>redelivered</${Badge}>`}
      <span class="quiet"> ${size(of.payload_bytes)}</span>
      <code>${first}</code>
    </summary>
    <${Facts} of=${[
      ["Timeline", id && html`<${TraceLink} of=${text(id)} />`],
      ["Exchange", of.exchange || "default"],
      ["Size", size(of.payload_bytes)],
      ["Delivered to", holder && `${holder.connection ?? `node ${holder.node}`}, ${ago(holder.since_ms)}`],
      ["Earlier deliveries", of.delivery_count > 0 && number(of.delivery_count)],
      ["Due", of.due_at_ms && moment(of.due_at_ms)],
      ["Expires", of.expires_at_ms && moment(of.expires_at_ms)],
      ...Object.entries(of.properties).map(([name, value]) => [name, text(value)]),
    ]} />
    ${Object.keys(of.headers).length > 0 && html`<h3>Headers</h3><pre>${written(of.headers, 2)}</pre>`}
    <h3>Body${of.payload_encoding === "base64" ? " in base64" : ""}${of.payload_bytes > BODY_BYTES ? `: the first ${size(BODY_BYTES)}` : ""}</h3>
    <pre>${of.payload}</pre>
    </details>
  </div>`;
}
