// One queue: its numbers, its messages, its consumers, and what can be done with it.

import { html, useEffect, useState } from "./html.js";
import { call, get, path } from "./api.js";
import { Chart } from "./charts.js";
import { Diagnosis } from "./diagnosis.js";
import { begin, remember, useLive } from "./live.js";
import { Messages, moveAll } from "./messages.js";
import { Action, Answer, at, Empty, Facts, Form, Link, Name, say, Table, tell } from "./parts.js";
import { publish, publishFields, Samples } from "./publishing.js";
import { DeadLetterTarget, Features, isEmpty, State } from "./queues.js";
import { ClientsOfStream } from "./streams.js";
import { count, nameIn, number, rate, size } from "./texts.js";
import { text } from "./values.js";

export function Queue({ names: [, vhost, name] }) {
  const place = `/queues${path(vhost, name)}`;
  const [queue, bindings] = useLive(place, `${place}/bindings`);
  const heading = html`<h1><${Name} of=${name} />${vhost !== "/" && html` <small>in <${Name} of=${vhost} /></small>`}</h1>`;
  if (queue.error?.status === 404) {
    return html`${heading}<${Empty}><p>This queue does not exist, or was deleted. <${Link} to=${["queues"]}>See all queues</${Link}></p></${Empty}>`;
  }
  const bound = (bindings.data ?? []).filter((one) => one.source !== "");
  return html`${heading}
    <${Answer} of=${queue}>${(seen) => html`
      <p><${State} of=${seen.state} /><${Features} of=${seen} /></p>
      ${seen.exclusive
        ? html`<p class="quiet">Only the connection that declared this queue can read or change it.</p>`
        : html`<${Actions} queue=${seen} place=${place} bindings=${bound.length} />`}
      <${Numbers} queue=${seen} place=${place} />
      ${seen.type === "stream" && html`<${ClientsOfStream} of=${seen} />`}
      <${Diagnosis} place=${place} />
      ${!seen.exclusive && html`<${Messages} queue=${seen} place=${place} />`}
      <section><h2>Publish to this queue</h2>
        <${Form} fields=${publishFields} submit="Publish" run=${(values) => publish(vhost, "", name, values)}><${Samples} /></${Form}>
      </section>
      <section><h2>Consumers</h2><${Consumers} of=${seen.consumer_details} /></section>
      <section><h2>Bindings</h2><${Bindings} of=${bound} name=${name} /></section>
    `}</${Answer}>`;
}

function Actions({ queue, place, bindings }) {
  const { name, vhost } = queue;
  const isPaused = queue.state === "paused";
  const act = async () => {
    const action = isPaused ? "resume" : "pause";
    try {
      await call("POST", `${place}/actions`, { action });
      tell(isPaused ? say`${name} delivers messages again.` : say`${name} is paused. It accepts messages, but does not deliver them.`);
    } catch (error) {
      tell(error.message);
    }
  };
  const purge = async () => {
    await call("DELETE", `${place}/contents`);
    return say`The messages of ${name} were deleted.`;
  };
  const remove = async () => {
    await call("DELETE", place);
    location.hash = at(["queues"]);
    return say`Queue ${name} was deleted.`;
  };
  const held = queue.messages_unacknowledged;
  const lost = queue.messages == null ? "all its messages" : `${count(queue.messages, "message")} (not counting delayed ones)`;
  return html`<div class="bar">
    <button type="button" onClick=${act}>${isPaused ? "Resume" : "Pause"}</button>
    ${queue.type !== "stream" && html`<${Action} label="Move messages" title=${say`Move messages from ${name}`} submit="Move"
      text=${`This queue has ${count(queue.messages_ready, "message")} to move. They keep their order, and none is lost or doubled if something fails on the way.`}
      fields=${[
        { name: "destination", label: "To queue", isNeeded: true },
        { name: "count", label: "Maximum number of messages", type: "number", value: queue.messages_ready },
      ]}
      run=${(values) => moveAll(vhost, name, values.destination, Number(values.count))} />`}
    <${Action} label="Purge" title=${say`Purge ${name}?`} submit=${`Delete ${count(queue.messages_ready, "message")}`} isDangerous run=${purge}
      text=${`${count(queue.messages_ready, "message")} will be deleted permanently.${held ? ` Consumers keep the ${number(held)} that they have not acknowledged yet.` : ""}`} />
    <${Action} label="Delete" title=${say`Delete queue ${name}?`} submit="Delete the queue" isDangerous run=${remove}
      text=${`${isEmpty(queue) ? "The queue is empty. It will be deleted permanently" : `The queue will be deleted permanently, with ${lost}`}${bindings ? `, and with ${count(bindings, "binding")}` : ""}.${queue.consumers ? ` ${count(queue.consumers, "consumer")} will be cancelled.` : ""}`} />
  </div>`;
}

/** The charts begin with what the queue's leader remembers: a quarter of an hour. */
function Numbers({ queue, place }) {
  const key = path(queue.vhost, queue.name);
  const [isReady, setReady] = useState(false);
  useEffect(() => {
    const ready = () => setReady(true);
    get(`${place}/history`).then((past) => {
      const times = past.times_ms.map((ms) => Math.floor(ms / 1000));
      begin(`backlog ${key}`, [times, past.ready, past.unacknowledged]);
      begin(`rates ${key}`, [[...times], past.published, past.delivered]);
    }).then(ready, ready);
  }, []);
  const stats = queue.message_stats;
  if (!stats) return html`<p class="quiet">The node that leads this queue does not answer.</p>`;
  if (!isReady) return null;
  const backlog = remember(`backlog ${key}`, [queue.messages_ready, queue.messages_unacknowledged]);
  const rates = remember(`rates ${key}`, [stats.publish_details.rate, stats.deliver_get_details.rate]);
  const silent = queue.members?.filter((one) => !queue.online.includes(one));
  return html`<div class="charts">
      <${Chart} title="Messages" history=${backlog} show=${number} series=${[["ready", "--first"], ["unacknowledged", "--second"]]} />
      <${Chart} title="Messages per second" history=${rates} show=${rate} series=${[["in", "--first"], ["out", "--second"]]} />
    </div>
    <section><h2>Details</h2><${Facts} of=${[
      ["Virtual host", queue.vhost],
      ["Leader", queue.leader],
      ["Replicas on", queue.members && listed(queue.members)],
      ["Nodes that do not answer", silent?.length > 0 && listed(silent)],
      ["Size of all messages", size(queue.message_bytes)],
      ["Policy", queue.policy],
      ["If rejected or expired", queue.type !== "stream" && html`<${DeadLetterTarget} of=${queue} />`],
      ...Object.entries({ ...queue.effective_policy_definition, ...queue.arguments }).map(([name, value]) => [name, text(value)]),
    ]} /></section>`;
}

const listed = (nodes) => nodes.map((node, place) => html`<span class="whole">${node}${place < nodes.length - 1 && ","}</span> `);

function Consumers({ of }) {
  if (!of.length) return html`<p class="quiet">No program consumes from this queue.</p>`;
  const columns = [
    { name: "Connection", show: (one) => html`<${Link} to=${["connections", one.channel_details.connection_name]} name=${nameIn(one.channel_details.connection_name)} />` },
    { name: "Consumer tag", show: (one) => one.consumer_tag },
    { name: "User", isMinor: true, show: (one) => one.channel_details.user },
    { name: "Node", isMinor: true, show: (one) => one.channel_details.node },
    { name: "Prefetch", isNumber: true, show: (one) => (one.prefetch_count ? number(one.prefetch_count) : "no limit") },
    { name: "Acknowledges", isMinor: true, show: (one) => (one.ack_required ? "yes" : "no") },
  ];
  const key = (one) => path(one.channel_details.name, one.consumer_tag);
  return html`<${Table} label="Consumers" columns=${columns} rows=${of} keyOf=${key} />`;
}

function Bindings({ of, name }) {
  if (!of.length) return html`<p class="quiet">No exchange leads to this queue. Programs can still publish to it: with the default exchange, and the routing key <code>${name}</code>.</p>`;
  const columns = [
    { name: "From exchange", show: (one) => html`<${Link} to=${["exchanges", one.vhost, one.source]} name=${one.source} />` },
    { name: "Routing key", show: (one) => one.routing_key },
    { name: "Arguments", show: (one) => (Object.keys(one.arguments).length ? text(one.arguments) : "") },
  ];
  return html`<${Table} label="Bindings" columns=${columns} rows=${of} keyOf=${(one) => path(one.source, one.properties_key)} />`;
}
