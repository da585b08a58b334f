// The page of one queue: statistics, messages, consumers, bindings and actions.

import { html, useEffect, useState } from "./html.js";
import { encodePath, get, request } from "./api.js";
import { QueueBalance } from "./balance.js";
import { Chart } from "./charts.js";
import { Diagnosis } from "./diagnosis.js";
import { MessageGroups } from "./groups.js";
import { recordSample, seedHistory, useLive } from "./live.js";
import { Messages, moveAll } from "./messages.js";
import {
  DetailList,
  DialogButton,
  Empty,
  Form,
  Link,
  Loaded,
  Name,
  pageUrl,
  showToast,
  Table,
  withNames,
} from "./components.js";
import { publish, publishFields, TemplateSelect } from "./publish.js";
import {
  DeadLetterTarget,
  FeatureBadges,
  isEmpty,
  StateBadge,
  oldestAge,
  systemWarning,
  listSettings,
} from "./queues.js";
import { ClientsOfStream } from "./streams.js";
import { clientLabel, formatNumber, formatRate, formatSize, pluralize } from "./format.js";
import { AuditLink } from "./audit.js";
import { toText } from "./values.js";

export function Queue({ user, names: [, vhost, name] }) {
  const apiPath = `/queues${encodePath(vhost, name)}`;
  const [queue, bindings] = useLive(apiPath, `${apiPath}/bindings`);
  const heading = html`<h1><${Name} value=${name} />${vhost !== "/" && html` <small>in <${Name} value=${vhost} /></small>`}</h1>`;
  const auditLink = html`<${AuditLink} user=${user} text=${`queue=${name}`}>Who purged or deleted this queue?</${AuditLink}>`;
  if (queue.error?.status === 404) {
    return html`${heading}<${Empty}><p>This queue does not exist, or was deleted. <${Link} to=${["queues"]}>See all queues</${Link}></p>${auditLink}</${Empty}>`;
  }
  const explicitBindings = (bindings.data ?? []).filter((binding) => binding.source !== "");
  return html`${heading}
    <${Loaded} response=${queue}>${(details) => html`
      <p><${StateBadge} state=${details.state} /><${FeatureBadges} queue=${details} /></p>
      ${details.system && html`<p class="quiet">This is a system queue. ${details.system.warning}</p>`}
      ${
        details.exclusive
          ? html`<p class="quiet">Only the connection that declared this queue can read or change it.</p>`
          : html`<${QueueActions} queue=${details} apiPath=${apiPath} bindingCount=${explicitBindings.length} />`
      }
      <${QueueStats} queue=${details} apiPath=${apiPath} />
      ${auditLink}
      ${details.type === "stream" && html`<${ClientsOfStream} stream=${details} />`}
      ${details.type !== "stream" && !details.exclusive && html`<${MessageGroups} apiPath=${apiPath} />`}
      ${!details.system && html`<${Diagnosis} apiPath=${apiPath} />`}
      ${!details.exclusive && html`<${Messages} queue=${details} apiPath=${apiPath} />`}
      <section><h2>Publish to this queue</h2>
        <${Form} fields=${publishFields} submitLabel="Publish" action=${(values) => publish(vhost, "", name, values)}><${TemplateSelect} /></${Form}>
      </section>
      <section><h2>Consumers</h2><${Consumers} consumers=${details.consumer_details} /></section>
      <section><h2>Bindings</h2><${Bindings} bindings=${explicitBindings} name=${name} /></section>
    `}</${Loaded}>`;
}

function QueueActions({ queue, apiPath, bindingCount }) {
  const { name, vhost } = queue;
  const isPaused = queue.state === "paused";
  const togglePause = async () => {
    const action = isPaused ? "resume" : "pause";
    try {
      await request("POST", `${apiPath}/actions`, { action });
      showToast(
        isPaused
          ? withNames`${name} delivers messages again.`
          : withNames`${name} is paused. It accepts messages, but does not deliver them.`,
      );
    } catch (error) {
      showToast(error.message);
    }
  };
  const purge = async () => {
    await request("DELETE", `${apiPath}/contents`);
    return withNames`The messages of ${name} were deleted.`;
  };
  const remove = async () => {
    await request("DELETE", apiPath);
    location.hash = pageUrl(["queues"]);
    return withNames`Queue ${name} was deleted.`;
  };
  const unacked = queue.messages_unacknowledged;
  const purgeText = pluralize(queue.messages == null ? null : queue.messages - unacked, "message");
  const messagesText =
    queue.messages == null
      ? "all its messages"
      : `${pluralize(queue.messages, "message")}${queue.system ? "" : " (not counting delayed ones)"}`;
  return html`<div class="bar">
    <button type="button" onClick=${togglePause}>${isPaused ? "Resume" : "Pause"}</button>
    ${
      queue.type !== "stream" &&
      html`<${DialogButton} label="Move messages" title=${withNames`Move messages from ${name}`} submitLabel="Move"
      text=${[systemWarning(queue), `This queue has ${pluralize(queue.messages_ready, "message")} to move. They keep their order, and none is lost or doubled if something fails on the way.`]}
      fields=${[
        { name: "destination", label: "To queue", isRequired: true },
        {
          name: "count",
          label: "Maximum number of messages",
          type: "number",
          value: queue.messages_ready,
        },
      ]}
      action=${(values) => moveAll(vhost, name, values.destination, Number(values.count))} />`
    }
    <${DialogButton} label="Purge" title=${withNames`Purge ${name}?`} submitLabel=${`Delete ${purgeText}`} isDangerous action=${purge}
      text=${[systemWarning(queue), `${purgeText} will be deleted permanently.${unacked ? ` Consumers keep the ${formatNumber(unacked)} that they have not acknowledged yet.` : ""}${queue.balance?.present_by_state?.delayed ? " Delayed messages and waiting retries stay." : ""}`]} />
    <${DialogButton} label="Delete" title=${withNames`Delete queue ${name}?`} submitLabel="Delete the queue" isDangerous action=${remove}
      text=${[systemWarning(queue), `${isEmpty(queue) ? "The queue is empty. It will be deleted permanently" : `The queue will be deleted permanently, with ${messagesText}`}${bindingCount ? `, and with ${pluralize(bindingCount, "binding")}` : ""}.${queue.consumers ? ` ${pluralize(queue.consumers, "consumer")} will be cancelled.` : ""}`]} />
  </div>`;
}

/** Shows charts and details. The charts start with the last 15 minutes of samples from the queue's leader. */
function QueueStats({ queue, apiPath }) {
  const key = encodePath(queue.vhost, queue.name);
  const [isReady, setReady] = useState(false);
  useEffect(() => {
    const markReady = () => setReady(true);
    get(`${apiPath}/history`)
      .then((history) => {
        const times = history.times_ms.map((ms) => Math.floor(ms / 1000));
        seedHistory(`backlog ${key}`, [times, history.ready, history.unacknowledged]);
        seedHistory(`rates ${key}`, [[...times], history.published, history.delivered]);
      })
      .then(markReady, markReady);
  }, []);
  const stats = queue.message_stats;
  if (!stats) return html`<p class="quiet">The node that leads this queue does not answer.</p>`;
  if (!isReady) return null;
  const backlog = recordSample(`backlog ${key}`, [
    queue.messages_ready,
    queue.messages_unacknowledged,
  ]);
  const rates = recordSample(`rates ${key}`, [
    stats.publish_details.rate,
    stats.deliver_get_details.rate,
  ]);
  const offline = queue.members?.filter((member) => !queue.online.includes(member));
  return html`<div class="charts">
      <${Chart} title="Messages" history=${backlog} format=${formatNumber} series=${[
        ["ready", "--first"],
        ["unacknowledged", "--second"],
      ]} />
      <${Chart} title="Messages per second" history=${rates} format=${formatRate} series=${[
        ["in", "--first"],
        ["out", "--second"],
      ]} />
    </div>
    ${queue.balance && html`<${QueueBalance} queue=${queue} />`}
    <section><h2>Details</h2><${DetailList} entries=${[
      ["Virtual host", queue.vhost],
      ["Leader", queue.leader],
      ["Replicas on", queue.members && nodeList(queue.members)],
      ["Nodes that do not answer", offline?.length > 0 && nodeList(offline)],
      ["Size of all messages", formatSize(queue.message_bytes)],
      ["Age of the oldest ready message", oldestAge(queue)],
      ["Policy", queue.policy],
      [
        "If rejected or expired",
        queue.type !== "stream" && html`<${DeadLetterTarget} queue=${queue} />`,
      ],
      ...listSettings(queue),
    ]} /></section>`;
}

const nodeList = (nodes) =>
  nodes.map(
    (node, index) => html`<span class="unbroken">${node}${index < nodes.length - 1 && ","}</span> `,
  );

function Consumers({ consumers }) {
  if (!consumers.length) return html`<p class="quiet">No program consumes from this queue.</p>`;
  const columns = [
    {
      name: "Connection",
      render: (consumer) =>
        html`<${Link} to=${["connections", consumer.channel_details.connection_name]} name=${clientLabel(consumer.channel_details.connection_name)} />`,
    },
    { name: "Consumer tag", render: (consumer) => consumer.consumer_tag },
    { name: "User", isWideOnly: true, render: (consumer) => consumer.channel_details.user },
    { name: "Node", isWideOnly: true, render: (consumer) => consumer.channel_details.node },
    {
      name: "Prefetch",
      isNumber: true,
      render: (consumer) =>
        consumer.prefetch_count ? formatNumber(consumer.prefetch_count) : "no limit",
    },
    {
      name: "Acknowledges",
      isWideOnly: true,
      render: (consumer) => (consumer.ack_required ? "yes" : "no"),
    },
  ];
  const key = (consumer) => encodePath(consumer.channel_details.name, consumer.consumer_tag);
  return html`<${Table} label="Consumers" columns=${columns} rows=${consumers} keyOf=${key} />`;
}

function Bindings({ bindings, name }) {
  if (!bindings.length)
    return html`<p class="quiet">No exchange leads to this queue. Programs can still publish to it: with the default exchange, and the routing key <code>${name}</code>.</p>`;
  const columns = [
    {
      name: "From exchange",
      render: (binding) =>
        html`<${Link} to=${["exchanges", binding.vhost, binding.source]} name=${binding.source} />`,
    },
    { name: "Routing key", render: (binding) => binding.routing_key },
    {
      name: "Arguments",
      render: (binding) => (Object.keys(binding.arguments).length ? toText(binding.arguments) : ""),
    },
  ];
  return html`<${Table} label="Bindings" columns=${columns} rows=${bindings} keyOf=${(binding) => encodePath(binding.source, binding.properties_key)} />`;
}
