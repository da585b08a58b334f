// The nodes, and the Raft groups in which they replicate data.

import { html } from "./html.js";
import { call, path } from "./api.js";
import { useLive } from "./live.js";
import { Action, Answer, Badge, Facts, Name, say, Table } from "./parts.js";
import { Health } from "./overview.js";
import { count, duration, number, size } from "./texts.js";

const CATALOG = 0;

export function Cluster({ user }) {
  const [nodes] = useLive("/nodes");
  return html`<h1>Cluster</h1>
    <${Health} nodes=${nodes} />
    ${nodes.error?.status !== 401 && html`<${Answer} of=${nodes}>${(all) => html`
      <div class="cards">${all.map((node) => html`<${Node} key=${node.name} of=${node} mayRemove=${all.length > 1 && user.tags.includes("administrator")} />`)}</div>
      <details class="card"><summary>Add a node</summary>
        <p>Copy the cluster's token to a file on the new machine. Then run this command there, with the address of any node of this cluster:</p>
        <pre>leveret node --join HOST:25672 --token-file token --peer-listen ITS-ADDRESS:25672</pre></details>
      <${Groups} nodes=${all} mayMove=${user.tags.includes("administrator")} />
    `}</${Answer}>`}`;
}

function Remove({ of: { name } }) {
  const run = async () => {
    await call("DELETE", `/cluster/nodes${path(name)}`);
    return say`${name} was removed from the cluster.`;
  };
  return html`<${Action} label="Remove" name=${`Remove ${name}`} title=${say`Remove ${name} permanently?`} submit="Remove the node" isDangerous run=${run}
    text="The other nodes keep all replicated queues. Queues that exist only on this node are deleted. You don't have to remove a node to restart it: a removed node can come back only as a new one." />`;
}

function Node({ of, mayRemove }) {
  if (!of.running) {
    return html`<section class="card"><h2><${Name} of=${of.name} /> <${Badge} kind="bad">does not answer</${Badge}></h2>
      <p>Clients can use the other nodes, which lead its queues now. When you start this node again, it catches up on its own.</p>
      ${mayRemove && html`<div class="buttons"><${Remove} of=${of} /></div>`}</section>`;
  }
  const led = of.raft.filter((one) => one.role === "leader");
  const isLeader = led.some((one) => one.group === CATALOG);
  return html`<section class="card"><h2><${Name} of=${of.name} />
      ${isLeader && html` <${Badge} kind="good" title="This node leads the catalog, which has the queues, exchanges and users">leader</${Badge}>`}
      ${of.mem_alarm && html` <${Badge} kind="bad">short of memory</${Badge}>`}
      ${of.disk_free_alarm && html` <${Badge} kind="bad">short of disk</${Badge}>`}
      ${of.disk_slow && html` <${Badge} kind="bad">slow disk</${Badge}>`}</h2>
    <${Facts} of=${[
      ["Leads", `${led.length} of ${count(of.raft.length, "group")}`],
      ["Connections", number(of.sockets_used)],
      ["Memory", `${size(of.mem_used)} of ${size(of.mem_limit)}`],
      ["Free disk space", size(of.disk_free)],
      ["Open files", `${number(of.fd_used)} of ${number(of.fd_total)}`],
      ["Running for", duration(of.uptime)],
      ["Version", of.applications[0]?.version],
      ["Process ID", of.os_pid],
    ]} />
    ${mayRemove && html`<div class="buttons"><${Remove} of=${of} /></div>`}
  </section>`;
}

async function rebalance() {
  await call("POST", "/rebalance/queues");
  return "The leaders are evenly distributed.";
}

const groupName = (number) => (number === CATALOG ? "Catalog" : `Queues ${number}`);

function MoveLeader({ of, to }) {
  const run = async ({ node }) => {
    await call("POST", `/cluster/groups/${of.group}/leader`, { node });
    return say`${node} leads ${groupName(of.group)} now.`;
  };
  return html`<${Action} label="Move" name=${`Move the leader of ${groupName(of.group)}`} title=${`Which node should lead ${groupName(of.group)}?`} submit="Move the leader" run=${run}
    text="No message is lost, and clients wait for some milliseconds at most. The leader stays there until that node restarts or the leaders are balanced."
    fields=${[{ name: "node", label: "Node", type: "select", options: to.map((name) => [name, name]) }]} />`;
}

/** Each group as its leader sees it. If it has none, as any node sees it. */
function Groups({ nodes, mayMove }) {
  const groups = new Map();
  for (const node of nodes) {
    for (const one of node.raft ?? []) {
      if (one.role === "leader" || !groups.has(one.group)) groups.set(one.group, { ...one, node: node.name });
    }
  }
  const columns = [
    { name: "Group", show: (one) => groupName(one.group) },
    { name: "Leader", show: (one) => (one.role === "leader" ? one.node : html`<${Badge} kind="bad">none at the moment</${Badge}>`) },
    { name: "Term", isNumber: true, isMinor: true, show: (one) => number(one.term) },
    { name: "Committed entries", isNumber: true, isMinor: true, show: (one) => number(one.commit_index) },
    { name: "Replication lag", isNumber: true, show: (one) => (one.role === "leader" ? count(Math.max(0, ...Object.values(one.lag)), "entry", "entries") : "–") },
  ];
  const up = nodes.filter((node) => node.running).map((node) => node.name);
  if (mayMove && up.length > 1) columns.push({ name: "Actions", show: (one) => html`<${MoveLeader} of=${one} to=${up.filter((name) => name !== one.node)} />` });
  const rows = [...groups.values()].sort((one, other) => one.group - other.group);
  return html`<section><h2>Raft groups</h2>
    <p class="quiet">The nodes replicate their data in these groups. If the leader of a group fails, the other nodes elect a new one, and the term goes up by one.</p>
    ${mayMove && up.length > 1 && html`<div class="bar"><${Action} label="Balance the leaders" title="Balance the leaders?" submit="Balance them" run=${rebalance}
      text="Each node will lead about the same number of groups. Clients wait for some milliseconds at most." /></div>`}
    <${Table} label="Groups" columns=${columns} rows=${rows} keyOf=${(one) => one.group} /></section>`;
}
