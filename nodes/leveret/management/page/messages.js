// Browses a queue's messages without consuming them, and moves, deletes or sends them back.

import { html, useEffect, useState } from "./html.js";
import { encodePath, get, request } from "./api.js";
import {
  Badge,
  DetailList,
  DialogButton,
  ErrorMessage,
  Name,
  pageUrl,
  withNames,
} from "./components.js";
import { isEmpty, systemWarning } from "./queues.js";
import { formatAgo, formatDateTime, formatNumber, formatSize, pluralize } from "./format.js";
import { TraceLink } from "./trace.js";
import { toJson, toText } from "./values.js";

const PAGE_SIZE = 20;
const BODY_BYTES = 4096;

/** Move up to `limit` messages. This may take several requests, since each moves a limited number. */
export async function moveAll(vhost, source, destination, limit) {
  let moved = 0;
  for (;;) {
    const result = await request("POST", `/queues${encodePath(vhost, source)}/move`, {
      destination,
      count: limit - moved,
    });
    moved += result.messages;
    if (result.end === "full")
      throw new Error(`${pluralize(moved, "message")} moved to ${destination}, which is full now.`);
    if (result.end !== "more" || moved >= limit)
      return withNames`${pluralize(moved, "message")} moved to ${destination}.`;
  }
}

/**
 * Send each dead letter back to its source queue. Stop at the number of messages that are ready now, since a
 * consumer may reject them again at once.
 */
async function returnDeadLetters({ vhost, name, messages_ready: readyCount }) {
  const apiPath = `/queues${encodePath(vhost, name)}`;
  const moved = new Map();
  const failures = new Map();
  let remaining = readyCount;
  for (let after = 0; after !== null && remaining > 0;) {
    const { queues, last } = await get(`${apiPath}/origins?after=${after}`);
    for (const origin of queues) {
      for (let end = "more"; end === "more" && remaining > 0 && !failures.has(origin);) {
        try {
          const result = await request("POST", `${apiPath}/move`, {
            destination: origin,
            origin,
            after,
            count: remaining,
          });
          moved.set(origin, (moved.get(origin) ?? 0) + result.messages);
          remaining -= result.messages;
          end = result.end;
          if (end === "full") failures.set(origin, "the queue is full");
        } catch (error) {
          failures.set(origin, error.message);
        }
      }
    }
    after = last;
  }
  const movedLines = [...moved]
    .filter(([, total]) => total)
    .map(([queue, total]) => `${pluralize(total, "message")} went back to ${queue}.`);
  const failureLines = [...failures].map(
    ([queue, reason]) => `Messages from ${queue} stay here: ${reason.replace(/\.$/, "")}.`,
  );
  const remainderLines =
    remaining > 0
      ? [
          `${pluralize(remaining, "message stays", "messages stay")} here, because ${remaining === 1 ? "it is no dead letter" : "they are no dead letters"}.`,
        ]
      : [];
  const report = [
    ...(movedLines.length + failureLines.length
      ? [...movedLines, ...failureLines]
      : ["There are no dead letters here."]),
    ...remainderLines,
  ].join(" ");
  if (failureLines.length) throw new Error(report);
  return report;
}

export function Messages({ queue, apiPath }) {
  const [messages, setMessages] = useState(null);
  const [offset, setOffset] = useState(0);
  const [error, setError] = useState(null);
  const [selected, setSelected] = useState([]);
  const load = async (start, { keepsSelection } = {}) => {
    try {
      const peeked = await get(
        `${apiPath}/peek?offset=${start}&count=${PAGE_SIZE}&body_bytes=${BODY_BYTES}`,
      );
      setMessages(peeked);
      setOffset(start);
      if (!keepsSelection) setSelected([]);
      setError(null);
    } catch (failure) {
      setError(failure);
    }
  };
  useEffect(() => {
    const reload = () => void load(0);
    addEventListener("leveret-published", reload);
    return () => removeEventListener("leveret-published", reload);
  }, []);
  // Load messages automatically only while none are shown, so that the list doesn't change under the reader.
  const isQueueEmpty = isEmpty(queue);
  useEffect(() => {
    // Two such loads can overlap, and the reader may already have selected from the first.
    if (!messages?.length) load(0, { keepsSelection: true });
  }, [isQueueEmpty]);
  const select = (sequence, isSelected) =>
    setSelected((previous) =>
      isSelected ? [...previous, sequence] : previous.filter((item) => item !== sequence),
    );
  const reloadPage = () => load(offset);
  return html`<section><h2>Messages</h2>
    <p class="quiet">Looking at messages does not change them, and consumers still get them. <a href=${pageUrl(["search"], { queue: queue.name })}>Search in this queue</a></p>
    <${ErrorMessage} error=${error} />
    ${messages && html`<${DeadLetterBar} queue=${queue} messages=${messages} onDone=${() => load(0)} />`}
    ${messages?.map((message) => html`<${Message} key=${message.sequence} message=${message} isSelected=${selected.includes(message.sequence)} onSelect=${queue.type !== "stream" && select} />`)}
    ${messages?.length === 0 && html`<p>${offset ? "There are no more messages." : "The queue is empty. You can publish a message below."}</p>`}
    ${messages?.length > 0 && isQueueEmpty && html`<p role="status">The queue is empty now. Consumers have taken these messages since you looked.</p>`}
    ${selected.length > 0 && html`<${SelectionActions} queue=${queue} apiPath=${apiPath} messages=${messages.filter((item) => selected.includes(item.sequence))} onDone=${reloadPage} />`}
    <div class="buttons">
      <button type="button" onClick=${() => load(0)}>Refresh</button>
      ${offset > 0 && html`<button type="button" onClick=${() => load(Math.max(offset - PAGE_SIZE, 0))}>Previous ${PAGE_SIZE}</button>`}
      ${messages?.length === PAGE_SIZE && html`<button type="button" onClick=${() => load(offset + PAGE_SIZE)}>Next ${PAGE_SIZE}</button>`}
    </div>
  </section>`;
}

const originOf = (message) =>
  message.headers["x-first-death-queue"] && toText(message.headers["x-first-death-queue"]);

/** The buttons that act on the selected messages. */
function SelectionActions({ queue, apiPath, messages, onDone }) {
  const { name } = queue;
  const countText = pluralize(messages.length, "message");
  const withRefresh = (run) => async (values) => {
    try {
      return await run(values);
    } finally {
      await onDone();
    }
  };
  const move = async (destination, subset = messages) => {
    const sequences = subset.map((message) => message.sequence);
    const result = await request("POST", `${apiPath}/move`, { destination, sequences });
    if (result.messages === subset.length)
      return withNames`${pluralize(result.messages, "message")} moved to ${destination}.`;
    const reason =
      result.end === "full"
        ? "because that queue is full"
        : "because consumers have them, or they are gone";
    throw new Error(
      `${pluralize(result.messages, "message")} moved to ${destination}. The others did not, ${reason}.`,
    );
  };
  const sendBack = async () => {
    const reports = [];
    for (const origin of new Set(messages.map(originOf)))
      reports.push(
        await move(
          origin,
          messages.filter((message) => originOf(message) === origin),
        ),
        " ",
      );
    return reports;
  };
  const remove = async () => {
    const result = await request("POST", `${apiPath}/discard`, {
      sequences: messages.map((message) => message.sequence),
    });
    return `${pluralize(result.messages, "message was", "messages were")} deleted.`;
  };
  return html`<div class="bar" role="group" aria-label="Selected messages">
    <span>${countText} selected:</span>
    <${DialogButton} label="Move" title=${`Move ${countText}`} text=${systemWarning(queue)} fields=${[{ name: "destination", label: "To queue", isRequired: true }]} action=${withRefresh((values) => move(values.destination))} />
    ${messages.every(originOf) && html`<${DialogButton} label="Send back" title=${`Send ${countText} back`} action=${withRefresh(sendBack)} text="Each message goes back to the queue that it came from, and is delivered again." />`}
    <${DialogButton} label="Requeue" title=${`Requeue ${countText}`} action=${withRefresh(() => move(name))} text="They go to the end of this queue. Delayed messages are delivered now." />
    <${DialogButton} label="Delete" title=${`Delete ${countText}?`} submitLabel=${`Delete ${countText}`} isDangerous action=${withRefresh(remove)} text=${[systemWarning(queue), `${countText} will be deleted permanently.`]} />
  </div>`;
}

/** Shows the source queues of the listed dead letters, with a button to send them back. */
function DeadLetterBar({ queue, messages, onDone }) {
  const origins = [...new Set(messages.map(originOf).filter(Boolean))];
  if (!origins.length) return null;
  const reasons = [
    ...new Set(
      messages
        .map((message) => message.headers["x-first-death-reason"])
        .filter(Boolean)
        .map(toText),
    ),
  ];
  return html`<div class="bar">
    <span>These are dead letters from ${origins.join(", ")} (${reasons.join(", ")}).</span>
    <${SendBack} queue=${queue} onDone=${onDone} />
  </div>`;
}

export function SendBack({ queue, name, onDone }) {
  const run = async () => {
    try {
      return await returnDeadLetters(queue);
    } finally {
      await onDone?.();
    }
  };
  return html`<${DialogButton} label="Send all back" ariaLabel=${name} title="Send dead letters back" submitLabel="Send back" action=${run}
    text=${`Fix the cause first. Then ${pluralize(queue.messages_ready, "message")} can go back to the queues that they came from, and will be delivered again.`} />`;
}

export function Message({ message, isSelected, onSelect }) {
  const { holder } = message;
  const preview = message.payload_encoding === "string" ? message.payload.slice(0, 200) : "binary";
  const id =
    (message.headers.task && message.headers.id) ||
    message.properties.message_id ||
    message.properties.correlation_id;
  const maySelect = onSelect && (message.state === "ready" || message.state === "delayed");
  return html`<div class="message">
    ${onSelect && html`<input type="checkbox" aria-label=${`Select message ${message.position + 1}`} checked=${isSelected} disabled=${!maySelect} onChange=${(event) => onSelect(message.sequence, event.target.checked)} />`}
    <details>
    <summary>
      <span class="quiet">${formatNumber(message.position + 1)}</span> <b><${Name} value=${message.routing_key} /></b>
      ${message.state !== "ready" && html` <${Badge} kind="warning">${message.state}</${Badge}>`}
      ${message.redelivered && html` <${Badge}>redelivered</${Badge}>`}
      <span class="quiet"> ${formatSize(message.payload_bytes)}</span>
      <code>${preview}</code>
    </summary>
    <${DetailList} entries=${[
      ["Timeline", id && html`<${TraceLink} id=${toText(id)} />`],
      ["Exchange", message.exchange || "default"],
      ["Size", formatSize(message.payload_bytes)],
      [
        "Delivered to",
        holder && `${holder.connection ?? `node ${holder.node}`}, ${formatAgo(holder.since_ms)}`,
      ],
      ["Earlier deliveries", message.delivery_count > 0 && formatNumber(message.delivery_count)],
      ["Due", message.due_at_ms && formatDateTime(message.due_at_ms)],
      ["Expires", message.expires_at_ms && formatDateTime(message.expires_at_ms)],
      ...Object.entries(message.properties).map(([name, value]) => [name, toText(value)]),
    ]} />
    ${Object.keys(message.headers).length > 0 && html`<h3>Headers</h3><pre>${toJson(message.headers, 2)}</pre>`}
    <h3>Body${message.payload_encoding === "base64" ? " in base64" : ""}${message.payload_bytes > BODY_BYTES ? `: the first ${formatSize(BODY_BYTES)}` : ""}</h3>
    <pre>${message.payload}</pre>
    </details>
  </div>`;
}
