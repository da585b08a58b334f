// The overview page: the cluster's state, and problems that need attention.

import { html, useEffect, useState } from "./html.js";
import { encodePath, get } from "./api.js";
import { Chart } from "./charts.js";
import { recordSample, seedHistory, useLive } from "./live.js";
import { Badge, Empty, Link, Loaded, Name, Table, withNames } from "./components.js";
import { useVhosts } from "./queues.js";
import { formatDuration, formatNumber, formatRate, formatSize, pluralize } from "./format.js";

const FULLEST_QUEUES_PATH = "/queues?page=1&page_size=20&sort=messages&sort_reverse=true&system=false";
const DROPPING_EXCHANGES_PATH = "/exchanges?page=1&page_size=5&sort=message_stats.drop_unroutable_details.rate&sort_reverse=true";
/** A backlog up to this size is normal while consumers are busy. */
const BACKLOG_THRESHOLD = 1000;
const RATE_THRESHOLD = 1;
const RECENT_MS = 60_000;

export function Overview() {
  const [overview, nodes, queues, dropping, deadLetterQueues] = useLive("/overview", "/nodes", FULLEST_QUEUES_PATH, DROPPING_EXCHANGES_PATH, "/dead-letters");
  const isLoaded = queues.data && (dropping.data || dropping.error) && (deadLetterQueues.data || deadLetterQueues.error);
  return html`<h1>Overview</h1>
    <${Health} nodes=${nodes} />
    <${Loaded} response=${overview}>${(data) => html`
      <${Totals} overview=${data} />
      ${data.message_stats && html`<${ChartsWithHistory} overview=${data} />`}
    `}</${Loaded}>
    ${isLoaded && html`<${ProblemList} nodes=${nodes.data ?? []} queues=${queues.data} exchanges=${dropping.data?.items ?? []} deadLetterQueues=${deadLetterQueues.data ?? []} />`}
    ${nodes.data && html`<section><h2>Nodes</h2><${Table} label="Nodes" columns=${NODE_COLUMNS} rows=${nodes.data} keyOf=${(node) => node.name} /></section>`}`;
}

export function Health({ nodes }) {
  if (nodes.error?.status === 401) {
    return html`<p class="quiet">You see the virtual hosts that you may use. To see the nodes, a user needs the tag monitoring.</p>`;
  }
  return html`<${Loaded} response=${nodes}>${(allNodes) => {
    const running = allNodes.filter((node) => node.running);
    const leader = running.find((node) => node.raft.some((replica) => replica.group === 0 && replica.role === "leader"));
    const alarms = allNodes.filter((node) => node.mem_alarm || node.disk_free_alarm || node.disk_slow);
    const isHealthy = running.length === allNodes.length && leader && !alarms.length;
    const hasMajority = running.length > allNodes.length / 2;
    const nodesUp = running.length === allNodes.length ? `${pluralize(allNodes.length, "node")} running` : `${running.length} of ${pluralize(allNodes.length, "node")} running`;
    const text = [
      nodesUp,
      leader ? `${leader.name} leads` : "no leader at the moment",
      alarms.length ? pluralize(alarms.length, "alarm") : "no alarms",
    ].join(", ");
    return html`<p class=${`health ${isHealthy ? "good" : hasMajority && leader ? "warning" : "bad"}`} role="status">
      <span aria-hidden="true">${isHealthy ? "✓" : "!"}</span> ${text}</p>`;
  }}</${Loaded}>`;
}

const NODE_COLUMNS = [
  { name: "Node", render: (node) => html`<${Name} value=${node.name} />${!node.running && html` <${Badge} kind="bad">does not answer</${Badge}>`}` },
  { name: "Memory", render: (node) => node.running && html`${node.mem_limit > 0 && html`<progress max=${node.mem_limit} value=${node.mem_used} aria-label=${`Memory of ${node.name}`} /> `}${node.mem_used ? formatSize(node.mem_used) : "unknown"}${node.mem_limit > 0 && ` of ${formatSize(node.mem_limit)}`} ${node.mem_alarm && html`<${Badge} kind="bad">too much</${Badge}>`}` },
  { name: "Free disk space", render: (node) => node.running && html`${formatSize(node.disk_free)} ${node.disk_free_alarm && html`<${Badge} kind="bad">too little</${Badge}>`} ${node.disk_slow && html`<${Badge} kind="bad">slow disk</${Badge}>`}` },
  { name: "Connections", isNumber: true, isWideOnly: true, render: (node) => formatNumber(node.sockets_used) },
  { name: "Running for", isWideOnly: true, render: (node) => node.running && formatDuration(node.uptime) },
];

function Totals({ overview }) {
  const totals = overview.object_totals ?? {};
  const rows = [
    ["Messages", overview.queue_totals?.messages],
    ["Queues", totals.queues],
    ["Consumers", totals.consumers],
    ["Connections", totals.connections],
    ["Channels", totals.channels],
  ];
  return html`<dl class="totals">${rows
    .filter(([, value]) => value != null)
    .map(([name, value]) => html`<div key=${name}><dt>${name}</dt><dd>${formatNumber(value)}</dd></div>`)}</dl>`;
}

/** Loads the last 15 minutes of samples from the nodes, then shows the charts. */
function ChartsWithHistory(props) {
  const [isReady, setReady] = useState(false);
  useEffect(() => {
    const markReady = () => setReady(true);
    get("/history").then((history) => {
      const times = history.times_ms.map((ms) => Math.floor(ms / 1000));
      seedHistory("rates", [times, history.published, history.delivered, history.acknowledged]);
      seedHistory("backlog", [[...times], history.ready, history.unacknowledged]);
    }).then(markReady, markReady);
  }, []);
  return isReady && html`<${Charts} ...${props} />`;
}

function Charts({ overview: { message_stats: stats, queue_totals: totals } }) {
  // Only users with the tag monitoring get the rate of publishes.
  const lines = [
    ["published", "--first", stats.publish_details],
    ["delivered", "--second", stats.deliver_get_details],
    ["acknowledged", "--third", stats.ack_details],
  ].filter(([, , details]) => details);
  const rates = recordSample(stats.publish_details ? "rates" : "delivery rates", lines.map(([, , details]) => details.rate));
  const backlog = recordSample("backlog", [totals.messages_ready, totals.messages_unacknowledged]);
  return html`<div class="charts">
    <${Chart} title="Messages per second" history=${rates} format=${formatRate}
      series=${lines.map(([label, colour]) => [label, colour])} />
    <${Chart} title="Messages in queues" history=${backlog} format=${formatNumber}
      series=${[["ready", "--first"], ["unacknowledged", "--second"]]} />
  </div>`;
}

const lastTrueAt = new Map();

/** Return whether a condition held within the last minute. The rate of a slow queue is often briefly zero. */
function wasRecentlyTrue(key, isTrueNow) {
  if (isTrueNow) lastTrueAt.set(key, Date.now());
  return Date.now() - (lastTrueAt.get(key) ?? 0) < RECENT_MS;
}

function findNodeProblems(nodes) {
  const problems = [];
  const waiting = nodes.find((node) => node.copies_wait);
  if (waiting) problems.push(["replicas", `Replicas of queues should move to other nodes, but ${waiting.copies_wait}.`]);
  for (const node of nodes) {
    if (!node.running) problems.push([node.name, withNames`Node ${node.name} does not answer. Start it again. The cluster works as long as more than half of its nodes run.`]);
    if (node.mem_alarm) problems.push([`${node.name} memory`, withNames`${node.name} is short of memory, so publishers have to wait until consumers catch up.`]);
    if (node.disk_free_alarm) problems.push([`${node.name} disk`, withNames`${node.name} is short of disk space, so publishers may have to wait until some is free again.`]);
    if (node.disk_slow) problems.push([`${node.name} slow`, withNames`The disk of ${node.name} hangs or is very slow. Nodes with faster disks lead its queues until it recovers.`]);
    for (const [other, via] of Object.entries(node.relayed)) {
      if (node.name < other) problems.push([`${node.name} ${other}`, withNames`${node.name} reaches ${other} only through ${via}. Check the network between the two.`]);
    }
  }
  return problems;
}

/**
 * Return the problems that an operator must fix. A queue without consumers is fine, since it may be for dead
 * letters or a nightly job. It is reported only if messages keep arriving.
 */
function findProblems(nodes, queues, exchanges, deadLetterQueues, hasVhosts) {
  const problems = findNodeProblems(nodes);
  const link = (kind, { vhost, name }) =>
    html`<${Link} to=${[kind, vhost, name || "amq.default"]} name=${name || "(default)"} />${hasVhosts && withNames` in ${vhost}`}`;
  for (const exchange of exchanges) {
    // Topics without subscribers are normal, but a direct routing key without a queue is a mistake.
    const dropRate = exchange.message_stats.drop_unroutable_details.rate;
    if (exchange.type === "direct" && dropRate > RATE_THRESHOLD) problems.push([`lost ${encodePath(exchange.vhost, exchange.name)}`, html`${formatRate(dropRate)} of the messages to exchange ${link("exchanges", exchange)} reach no queue, because no binding has their routing key.`]);
  }
  const deadLetterKeys = new Set(deadLetterQueues.map((queue) => encodePath(queue.vhost, queue.name)));
  for (const queue of queues.items) {
    const key = encodePath(queue.vhost, queue.name);
    const name = link("queues", queue);
    const waiting = pluralize(queue.messages_ready, "message is", "messages are");
    const growthRate = queue.messages_details?.rate;
    if (queue.state !== "running") problems.push([key, html`Queue ${name} is ${queue.state}.`]);
    else if (queue.type === "stream" || deadLetterKeys.has(key) || !queue.messages_ready) continue;
    else if (!queue.consumers && wasRecentlyTrue(key, queue.message_stats?.publish_details.rate > 0)) problems.push([key, html`Queue ${name} gets messages, but has no consumer. ${waiting} waiting.`]);
    else if (queue.consumers && queue.messages_ready > BACKLOG_THRESHOLD && growthRate > RATE_THRESHOLD) problems.push([key, html`Queue ${name} grows by ${formatRate(growthRate)}, because its consumers are too slow. ${waiting} waiting.`]);
  }
  return problems;
}

function ProblemList({ nodes, queues, exchanges, deadLetterQueues }) {
  const problems = findProblems(nodes, queues, exchanges, deadLetterQueues, useVhosts().length > 1);
  return html`<section><h2>Needs attention</h2>
    ${problems.length > 0 && html`<ul class="attention">${problems.map(([key, text]) => html`<li key=${key}>${text}</li>`)}</ul>`}
    ${!problems.length && queues.total_count > 0 && html`<p class="quiet">Nothing needs your attention.</p>`}
    ${!queues.total_count &&
    html`<${Empty}><p>There are no queues yet. <${Link} to=${["queues"]}>Add one</${Link}>, or connect a program: clients for RabbitMQ work without changes.</p></${Empty}>`}
  </section>`;
}
