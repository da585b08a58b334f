// The state of the cluster at a glance, and what somebody should look at.

import { html, useEffect, useState } from "./html.js";
import { get, path } from "./api.js";
import { Chart } from "./charts.js";
import { begin, remember, useLive } from "./live.js";
import { Answer, Badge, Empty, Link, Name, say, Table } from "./parts.js";
import { useVhosts } from "./queues.js";
import { count, duration, number, rate, size } from "./texts.js";

const FULLEST = "/queues?page=1&page_size=20&sort=messages&sort_reverse=true";
const LOSING = "/exchanges?page=1&page_size=5&sort=message_stats.drop_unroutable_details.rate&sort_reverse=true";
/** So many messages can wait for a moment while their consumers are busy. */
const BACKLOG = 1000;
const RISING = 1;
const SEEN_FOR_MS = 60_000;

export function Overview() {
  const [overview, nodes, queues, losing, graves] = useLive("/overview", "/nodes", FULLEST, LOSING, "/dead-letters");
  const hasAll = queues.data && (losing.data || losing.error) && (graves.data || graves.error);
  return html`<h1>Overview</h1>
    <${Health} nodes=${nodes} />
    <${Answer} of=${overview}>${(seen) => html`
      <${Totals} of=${seen} />
      ${seen.message_stats && html`<${Rates} of=${seen} />`}
    `}</${Answer}>
    ${hasAll && html`<${Attention} nodes=${nodes.data ?? []} queues=${queues.data} exchanges=${losing.data?.items ?? []} graves=${graves.data ?? []} />`}
    ${nodes.data && html`<section><h2>Nodes</h2><${Table} label="Nodes" columns=${NODES} rows=${nodes.data} keyOf=${(node) => node.name} /></section>`}`;
}

export function Health({ nodes }) {
  if (nodes.error?.status === 401) {
    return html`<p class="quiet">You see the virtual hosts that you may use. To see the nodes, a user needs the tag monitoring.</p>`;
  }
  return html`<${Answer} of=${nodes}>${(all) => {
    const running = all.filter((node) => node.running);
    const leader = running.find((node) => node.raft.some((one) => one.group === 0 && one.role === "leader"));
    const alarms = all.filter((node) => node.mem_alarm || node.disk_free_alarm || node.disk_slow);
    const isWell = running.length === all.length && leader && !alarms.length;
    const hasMajority = running.length > all.length / 2;
    const nodesUp = running.length === all.length ? `${count(all.length, "node")} running` : `${running.length} of ${count(all.length, "node")} running`;
    const text = [
      nodesUp,
      leader ? `${leader.name} leads` : "no leader at the moment",
      alarms.length ? count(alarms.length, "alarm") : "no alarms",
    ].join(", ");
    return html`<p class=${`health ${isWell ? "good" : hasMajority && leader ? "warning" : "bad"}`} role="status">
      <span aria-hidden="true">${isWell ? "✓" : "!"}</span> ${text}</p>`;
  }}</${Answer}>`;
}

const NODES = [
  { name: "Node", show: (node) => html`<${Name} of=${node.name} />${!node.running && html` <${Badge} kind="bad">does not answer</${Badge}>`}` },
  { name: "Memory", show: (node) => node.running && html`${node.mem_limit > 0 && html`<progress max=${node.mem_limit} value=${node.mem_used} aria-label=${`Memory of ${node.name}`} /> `}${node.mem_used ? size(node.mem_used) : "unknown"}${node.mem_limit > 0 && ` of ${size(node.mem_limit)}`} ${node.mem_alarm && html`<${Badge} kind="bad">too much</${Badge}>`}` },
  { name: "Free disk space", show: (node) => node.running && html`${size(node.disk_free)} ${node.disk_free_alarm && html`<${Badge} kind="bad">too little</${Badge}>`} ${node.disk_slow && html`<${Badge} kind="bad">slow disk</${Badge}>`}` },
  { name: "Connections", isNumber: true, isMinor: true, show: (node) => number(node.sockets_used) },
  { name: "Running for", isMinor: true, show: (node) => node.running && duration(node.uptime) },
];

function Totals({ of }) {
  const totals = of.object_totals ?? {};
  const shown = [
    ["Messages", of.queue_totals?.messages],
    ["Queues", totals.queues],
    ["Consumers", totals.consumers],
    ["Connections", totals.connections],
    ["Channels", totals.channels],
  ];
  return html`<dl class="totals">${shown
    .filter(([, value]) => value != null)
    .map(([name, value]) => html`<div key=${name}><dt>${name}</dt><dd>${number(value)}</dd></div>`)}</dl>`;
}

/** The charts begin with what the nodes remember: a quarter of an hour. */
function Rates(props) {
  const [isReady, setReady] = useState(false);
  useEffect(() => {
    const ready = () => setReady(true);
    get("/history").then((past) => {
      const times = past.times_ms.map((ms) => Math.floor(ms / 1000));
      begin("rates", [times, past.published, past.delivered, past.acknowledged]);
      begin("backlog", [[...times], past.ready, past.unacknowledged]);
    }).then(ready, ready);
  }, []);
  return isReady && html`<${Charts} ...${props} />`;
}

function Charts({ of: { message_stats: stats, queue_totals: totals } }) {
  const rates = remember("rates", [
    stats.publish_details.rate,
    stats.deliver_get_details.rate,
    stats.ack_details.rate,
  ]);
  const backlog = remember("backlog", [totals.messages_ready, totals.messages_unacknowledged]);
  return html`<div class="charts">
    <${Chart} title="Messages per second" history=${rates} show=${rate}
      series=${[["published", "--first"], ["delivered", "--second"], ["acknowledged", "--third"]]} />
    <${Chart} title="Messages in queues" history=${backlog} show=${number}
      series=${[["ready", "--first"], ["unacknowledged", "--second"]]} />
  </div>`;
}

const lastSeen = new Map();

/** Whether something is so, or was within the last minute: rates of slow queues come and go. */
function isLately(key, isNow) {
  if (isNow) lastSeen.set(key, Date.now());
  return Date.now() - (lastSeen.get(key) ?? 0) < SEEN_FOR_MS;
}

function troublesOfNodes(nodes) {
  const found = [];
  const waiting = nodes.find((node) => node.copies_wait);
  if (waiting) found.push(["replicas", `Replicas of queues should move to other nodes, but ${waiting.copies_wait}.`]);
  for (const node of nodes) {
    if (!node.running) found.push([node.name, say`Node ${node.name} does not answer. Start it again. The cluster works as long as more than half of its nodes run.`]);
    if (node.mem_alarm) found.push([`${node.name} memory`, say`${node.name} is short of memory, so publishers have to wait until consumers catch up.`]);
    if (node.disk_free_alarm) found.push([`${node.name} disk`, say`${node.name} is short of disk space, so publishers have to wait until some is free again.`]);
    if (node.disk_slow) found.push([`${node.name} slow`, say`The disk of ${node.name} hangs or is very slow. Nodes with faster disks lead its queues until it recovers.`]);
    for (const [other, via] of Object.entries(node.relayed)) {
      if (node.name < other) found.push([`${node.name} ${other}`, say`${node.name} reaches ${other} only through ${via}. Check the network between the two.`]);
    }
  }
  return found;
}

/**
 * What only a person can put right. A queue without consumers is no trouble: it may be for dead letters
 * or for a nightly job. But if messages keep coming, somebody expects them to be taken.
 */
function troubles(nodes, queues, exchanges, graves, hasVhosts) {
  const found = troublesOfNodes(nodes);
  const link = (kind, { vhost, name }) =>
    html`<${Link} to=${[kind, vhost, name || "amq.default"]} name=${name || "(default)"} />${hasVhosts && say` in ${vhost}`}`;
  for (const exchange of exchanges) {
    // Topics without subscribers are normal. A routing key without a queue is a mistake.
    const lost = exchange.message_stats.drop_unroutable_details.rate;
    if (exchange.type === "direct" && lost > RISING) found.push([`lost ${path(exchange.vhost, exchange.name)}`, html`${rate(lost)} of the messages to exchange ${link("exchanges", exchange)} reach no queue, because no binding has their routing key.`]);
  }
  const buried = new Set(graves.map((queue) => path(queue.vhost, queue.name)));
  for (const queue of queues.items) {
    const key = path(queue.vhost, queue.name);
    const name = link("queues", queue);
    const waiting = count(queue.messages_ready, "message is", "messages are");
    const grows = queue.messages_details?.rate;
    if (queue.state !== "running") found.push([key, html`Queue ${name} is ${queue.state}.`]);
    else if (queue.type === "stream" || buried.has(key) || !queue.messages_ready) continue;
    else if (!queue.consumers && isLately(key, queue.message_stats?.publish_details.rate > 0)) found.push([key, html`Queue ${name} gets messages, but has no consumer. ${waiting} waiting.`]);
    else if (queue.consumers && queue.messages_ready > BACKLOG && grows > RISING) found.push([key, html`Queue ${name} grows by ${rate(grows)}, because its consumers are too slow. ${waiting} waiting.`]);
  }
  return found;
}

function Attention({ nodes, queues, exchanges, graves }) {
  const found = troubles(nodes, queues, exchanges, graves, useVhosts().length > 1);
  return html`<section><h2>Needs attention</h2>
    ${found.length > 0 && html`<ul class="attention">${found.map(([key, text]) => html`<li key=${key}>${text}</li>`)}</ul>`}
    ${!found.length && queues.total_count > 0 && html`<p class="quiet">Nothing needs your attention.</p>`}
    ${!queues.total_count &&
    html`<${Empty}><p>There are no queues yet. <${Link} to=${["queues"]}>Add one</${Link}>, or connect a program: clients for RabbitMQ work without changes.</p></${Empty}>`}
  </section>`;
}
