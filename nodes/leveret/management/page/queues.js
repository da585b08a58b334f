// All queues. The API gives them in pages, so that 10,000 of them are no trouble.

import { html, useEffect, useState } from "./html.js";
import { call, get, path } from "./api.js";
import { Spark } from "./charts.js";
import { remember, useLive } from "./live.js";
import { Action, Answer, at, Badge, Empty, Filter, Link, Name, Pages, say, Table } from "./parts.js";
import { number, rate, size } from "./texts.js";
import { text } from "./values.js";

/** Returns a function that gives a setting of a queue, from its arguments or its policy. */
function settings(queue) {
  const set = { ...queue.effective_policy_definition, ...queue.arguments };
  return (name) => set[`x-${name}`] ?? set[name];
}

/** Where a queue sends messages that are rejected or expire. */
export function DeadLetterTarget({ of: queue }) {
  const of = settings(queue);
  const exchange = of("dead-letter-exchange");
  if (exchange == null) return "messages are deleted";
  const name = text(exchange || (of("dead-letter-routing-key") ?? queue.name));
  return html`messages go to ${exchange ? "exchange" : "queue"} <${Link} to=${[exchange ? "exchanges" : "queues", queue.vhost, name]} name=${name} />`;
}

/** What is special about a queue, from its arguments and its policy: `[name, explanation]`. */
export function features(queue) {
  const of = settings(queue);
  const target = of("dead-letter-exchange") === "" ? `queue “${text(of("dead-letter-routing-key") ?? queue.name)}”` : `exchange “${text(of("dead-letter-exchange"))}”`;
  return [
    [queue.type !== "classic" && queue.type, "The type of the queue"],
    [!queue.durable && "transient", "The queue and its messages are lost when its node stops"],
    [queue.exclusive && "exclusive", "Only one connection can use the queue, which is deleted when this connection closes"],
    [queue.auto_delete && "auto-delete", "The queue is deleted when its last consumer leaves"],
    [of("message-ttl") != null && "TTL", `Messages expire after ${text(of("message-ttl"))} ms`],
    [of("dead-letter-exchange") != null && "dead letters", `Messages that are rejected or expire go to ${target}`],
    [of("max-length") != null && "limit", `The queue holds at most ${text(of("max-length"))} messages`],
    [of("max-length-bytes") != null && "limit in bytes", `The queue holds at most ${text(of("max-length-bytes"))} bytes`],
    [of("max-age") != null && "max age", `Messages are deleted when they are older than ${text(of("max-age"))}`],
    [of("max-priority") != null && "priorities", `Messages can have a priority from 0 to ${text(of("max-priority"))}`],
    [queue.policy && "policy", `The policy “${queue.policy}” applies`],
  ].filter(([name]) => name);
}

export const Features = ({ of }) =>
  html`<span class="badges">${features(of).map(([name, title]) => html`<${Badge} key=${name} title=${title}>${name}</${Badge}>`)}</span>`;

/**
 * Whether a queue has no messages at all. Delayed ones are not counted until they are due, but have a size.
 * While its leader does not answer, nobody knows.
 */
export const isEmpty = (queue) => queue.messages === 0 && !queue.message_bytes;
// The bytes of a busy queue also include messages whose acknowledgement is being replicated.
const isAllDelayed = (queue) => queue.messages === 0 && !isEmpty(queue) && !queue.message_stats?.deliver_get_details.rate;

export const State = ({ of }) =>
  of === "running" ? null : html` <${Badge} kind=${of === "paused" ? "warning" : "bad"}>${of}</${Badge}>`;

/** The column with the virtual host; lists leave it out if there is only one. */
export const VHOST = { name: "Virtual host", sort: "vhost", isMinor: true, show: (one) => one.vhost };

const COLUMNS = [
  { name: "Queue", sort: "name", show: (queue) => html`<${Link} to=${["queues", queue.vhost, queue.name]} name=${queue.name} /><${State} of=${queue.state} />${isAllDelayed(queue) && html` <${Badge} title="All messages in this queue are delayed">delayed</${Badge}>`}` },
  VHOST,
  { name: "Features", isMinor: true, show: (queue) => html`<${Features} of=${queue} />` },
  { name: "Ready", sort: "messages_ready", isNumber: true, show: (queue) => number(queue.messages_ready) },
  { name: "Unacked", sort: "messages_unacknowledged", isNumber: true, show: (queue) => number(queue.messages_unacknowledged) },
  { name: "Size", sort: "message_bytes", isNumber: true, isMinor: true, show: (queue) => size(queue.message_bytes) },
  { name: "Trend", isMinor: true, show: (queue) => html`<${Spark} values=${remember(`queue ${path(queue.vhost, queue.name)}`, [queue.messages ?? 0])[1]} />` },
  { name: "In", sort: "message_stats.publish_details.rate", isNumber: true, isMinor: true, show: (queue) => rate(queue.message_stats?.publish_details.rate) },
  { name: "Out", sort: "message_stats.deliver_get_details.rate", isNumber: true, isMinor: true, show: (queue) => rate(queue.message_stats?.deliver_get_details.rate) },
  { name: "Consumers", sort: "consumers", isNumber: true, isMinor: true, show: (queue) => number(queue.consumers) },
];

export function Queues({ query }) {
  const { name = "", vhost = "", sort = "", down = "", page = "1" } = query;
  const asked = new URLSearchParams({ page, name, sort, sort_reverse: down === "1" });
  const [queues] = useLive(`/queues${vhost && path(vhost)}?${asked}`);
  const vhosts = useVhosts();
  const go = (changed) => {
    location.hash = at(["queues"], { name, vhost, sort, down, ...changed });
  };
  return html`<h1>Queues</h1>
    <div class="bar">
      <${Filter} label="Filter by name" value=${name} onChange=${(typed) => go({ name: typed })} />
      ${vhosts.length > 1 && vhostChoice(vhosts, vhost, (chosen) => go({ vhost: chosen }))}
      <${AddQueue} vhosts=${vhosts} />
    </div>
    <${Answer} of=${queues}>${(seen) =>
      seen.items.length
        ? html`<${Table} label="Queues" columns=${withVhost(COLUMNS, vhosts)} rows=${seen.items} keyOf=${(queue) => path(queue.vhost, queue.name)}
              sort=${sort || "name"} isDown=${down === "1"} onSort=${(field, isDown) => go({ sort: field, down: isDown ? "1" : "" })} />
            <${Pages} of=${seen} go=${(to) => go({ page: to })} />`
        : html`<${Empty}>${name
            ? html`<p>No queue has “${name}” in its name. <a href=${at(["queues"])}>Show all queues</a></p>`
            : html`<p>There are no queues yet. Add one above, or let a program declare it.</p>`}</${Empty}>`
    }</${Answer}>`;
}

/** The names of the virtual hosts that the user sees. */
export function useVhosts() {
  const [names, setNames] = useState([]);
  useEffect(() => void get("/vhosts?columns=name").then((all) => setNames(all.map((one) => one.name)), () => {}), []);
  return names;
}

/** The columns of a list, without `VHOST` if there is only one virtual host. */
export const withVhost = (columns, vhosts) => columns.filter((column) => column !== VHOST || vhosts.length > 1);

/** The choice of one virtual host, or of all. */
export const vhostChoice = (vhosts, vhost, onChange) => html`<label class="filter">Virtual host
  <select onChange=${(event) => onChange(event.target.value)}>
    <option value="">all</option>
    ${vhosts.map((one) => html`<option key=${one} value=${one} selected=${one === vhost}>${one}</option>`)}
  </select></label>`;

/** A choice of virtual hosts for a form, if there is one. */
export const vhostField = (vhosts) =>
  vhosts.length > 1
    ? [{ name: "vhost", label: "Virtual host", type: "select", options: vhosts.map((one) => [one, one]) }]
    : [];

async function addUnlessThere(vhost, name) {
  const place = `/queues${path(vhost, name)}`;
  try {
    await get(place);
  } catch (error) {
    if (error.status !== 404) throw error;
    await call("PUT", place, {});
  }
}

const TYPES = [
  ["", "Queue: each message goes to one consumer"],
  ["stream", "Stream: messages stay, for all consumers"],
];
const AGES = { D: "days", h: "hours", m: "minutes" };

const forQueues = [
  { name: "durable", label: "Durable: the queue and its messages survive a restart", type: "checkbox", value: true },
  { name: "x-message-ttl", label: "Delete messages after (ms)", type: "number", hint: "Leave empty to keep them until they are consumed" },
  { name: "x-max-length", label: "Maximum number of messages", type: "number", hint: "Leave empty for no limit. When the queue is full, it drops the oldest" },
  { name: "dead", label: "Dead-letter queue", hint: "Gets the messages that are rejected or expire, and is added if it does not exist. Leave empty to delete them" },
];
const forStreams = [
  { name: "age", label: "Delete messages after", type: "number", hint: "Leave empty to keep them for as long as the size allows" },
  { name: "unit", label: "Unit", type: "select", value: "D", options: Object.entries(AGES) },
  { name: "x-max-length-bytes", label: "Maximum size (bytes)", type: "number", hint: "Leave empty for no limit. When the stream is full, it drops the oldest messages" },
];

function AddQueue({ vhosts }) {
  const fields = ({ type }) => [
    { name: "name", label: "Name", isNeeded: true },
    ...vhostField(vhosts),
    { name: "type", label: "Type", type: "select", options: TYPES, value: "" },
    ...(type === "stream" ? forStreams : forQueues),
  ];
  const run = async ({ name, vhost = vhosts[0] ?? "/", type, durable, dead, age, unit, ...given }) => {
    const set = Object.entries(given).filter(([, value]) => value !== "");
    const options = Object.fromEntries(set.map(([key, value]) => [key, Number(value)]));
    if (type) options["x-queue-type"] = type;
    if (age) options["x-max-age"] = `${age}${unit}`;
    if (dead) {
      await addUnlessThere(vhost, dead);
      // The default exchange leads to every queue by its name.
      options["x-dead-letter-exchange"] = "";
      options["x-dead-letter-routing-key"] = dead;
    }
    await call("PUT", `/queues${path(vhost, name)}`, { durable: type === "stream" || durable === "on", arguments: options });
    location.hash = at(["queues", vhost, name]);
    return say`Queue ${name} was added.`;
  };
  return html`<${Action} label="Add a queue" fields=${fields} submit="Add" run=${run} />`;
}
