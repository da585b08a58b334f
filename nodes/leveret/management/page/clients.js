// The connected clients, by the names that programs give themselves.

import { html } from "./html.js";
import { call, path } from "./api.js";
import { useLive } from "./live.js";
import { Action, Answer, at, Badge, Empty, Facts, Filter, Link, Name, Pages, say, Table } from "./parts.js";
import { useVhosts, VHOST, withVhost } from "./queues.js";
import { StreamClients } from "./streams.js";
import { ago, count, nameIn, number, rate, size } from "./texts.js";
import { text } from "./values.js";

/** The name that a program gave its connection, or its library and its address. */
export function clientName({ user_provided_name: own, client_properties: client, peer_host, peer_port }) {
  return text(own || client?.connection_name || `${text(client?.product) || "client"} at ${peer_host}:${peer_port}`);
}

function List({ kind, title, query, columns, keyOf, empty }) {
  const { name = "", page = "1", sort = "", down = "" } = query;
  const [rows] = useLive(`/${kind}?${new URLSearchParams({ page, name, sort, sort_reverse: down === "1" })}`);
  const vhosts = useVhosts();
  const go = (changed) => {
    location.hash = at([kind], { name, sort, down, ...changed });
  };
  return html`<h1>${title}</h1>
    <div class="bar"><${Filter} label="Filter by name or address" value=${name} onChange=${(typed) => go({ name: typed })} /></div>
    <${Answer} of=${rows}>${(seen) =>
      seen.items.length
        ? html`<${Table} label=${title} columns=${withVhost(columns, vhosts)} rows=${seen.items} keyOf=${keyOf}
              sort=${sort} isDown=${down === "1"} onSort=${(field, isDown) => go({ sort: field, down: isDown ? "1" : "" })} />
            <${Pages} of=${seen} go=${(to) => go({ page: to })} />`
        : html`<${Empty}><p>${name ? `No name contains “${name}”.` : empty}</p></${Empty}>`
    }</${Answer}>`;
}

const CONNECTIONS = [
  { name: "Client", sort: "user_provided_name", show: (one) => html`<${Link} to=${["connections", one.name]} name=${clientName(one)} />${one.state !== "running" && html` <${Badge} kind="warning">${one.state}</${Badge}>`}` },
  { name: "User", sort: "user", show: (one) => one.user },
  VHOST,
  { name: "Address", sort: "peer_host", isMinor: true, show: (one) => `${one.peer_host}:${one.peer_port}` },
  { name: "Protocol", sort: "protocol", isMinor: true, show: (one) => one.protocol },
  { name: "Node", sort: "node", isMinor: true, show: (one) => one.node },
  { name: "Channels", sort: "channels", isNumber: true, isMinor: true, show: (one) => number(one.channels) },
  { name: "Received", sort: "recv_oct", isNumber: true, isMinor: true, show: (one) => size(one.recv_oct) },
  { name: "Sent", sort: "send_oct", isNumber: true, isMinor: true, show: (one) => size(one.send_oct) },
  { name: "Actions", show: (one) => html`<${Close} of=${one} />` },
];

export const Connections = ({ query }) =>
  html`<${List} kind="connections" title="Connections" query=${query} columns=${CONNECTIONS} keyOf=${(one) => one.name}
    empty="No client is connected. Programs connect as they would to RabbitMQ, usually on port 5672." />`;

function Close({ of }) {
  const name = clientName(of);
  const run = async ({ reason }) => {
    await call("DELETE", `/connections${path(of.name)}`, undefined, { "x-reason": reason.replace(/[^\x20-\xff]/g, "?") });
    return say`The connection of ${name} was closed.`;
  };
  return html`<${Action} label="Close" name=${`Close ${name}`} title=${say`Close the connection of ${name}?`} submit="Close the connection" isDangerous run=${run}
    text=${`Its ${count(of.channels, "channel")} will be closed, and messages that it has not acknowledged go back to their queues. Most clients connect again on their own.`}
    fields=${[{ name: "reason", label: "Reason", value: "Closed by an operator", hint: "The client gets this text" }]} />`;
}

export function Connection({ names: [, name] }) {
  const place = `/connections${path(name)}`;
  const [connection, channels] = useLive(place, `${place}/channels`);
  if (connection.error?.status === 404) {
    return html`<h1><${Name} of=${nameIn(name)} /></h1><${Empty}><p>This connection is closed. <${Link} to=${["connections"]}>See all connections</${Link}></p></${Empty}>`;
  }
  return html`<${Answer} of=${connection}>${(one) => html`<h1><${Name} of=${clientName(one)} /></h1>
    <div class="bar"><${Close} of=${one} /></div>
    <section><h2>Details</h2><${Facts} of=${[
      ["State", one.state], ["Protocol", one.protocol], ["User", one.user], ["Virtual host", one.vhost], ["Node", one.node],
      ["Address", `${one.peer_host}:${one.peer_port}`], ["Connected", one.connected_at && ago(one.connected_at)],
      ["TLS", one.ssl ? "yes" : "no"], ["Heartbeat", `${one.timeout} s`],
      ["Received", size(one.recv_oct)], ["Sent", size(one.send_oct)],
      ...["product", "version", "platform"].map((key) => [`Client's ${key}`, text(one.client_properties?.[key])]),
    ]} /></section>
    ${one.protocol === "stream" && html`<${StreamClients} of=${one} />`}
    ${one.protocol === "AMQP 1-0" && html`<${Links} of=${place} />`}
    ${one.protocol !== "stream" && html`<section><h2>Channels</h2><${Answer} of=${channels}>${(rows) =>
      rows.length
        ? html`<${Table} label="Channels" columns=${CHANNELS.slice(2)} rows=${rows} keyOf=${(channel) => channel.name} />`
        : html`<p class="quiet">This connection has no open channel.</p>`
    }</${Answer}></section>`}`}</${Answer}>`;
}

const LINKS = [
  { name: "Address", show: (one) => html`<${Name} of=${one.source_address ?? one.target_address ?? "(named by each message)"} />` },
  { name: "Client", show: (one) => ("source_address" in one ? "receives" : "sends") },
  { name: "Name", isMinor: true, show: (one) => html`<${Name} of=${one.link_name} />` },
  { name: "Filter", show: (one) => Object.values(one.filter).join("; ") },
  { name: "Session", isNumber: true, isMinor: true, show: (one) => one.session },
  { name: "Credit", isNumber: true, show: (one) => number(one.credit) },
  { name: "Unsettled", isNumber: true, show: (one) => number(one.unsettled) },
];

/** The links of an AMQP 1.0 connection. */
function Links({ of }) {
  const [sessions] = useLive(`${of}/sessions`);
  return html`<section><h2>Links</h2><${Answer} of=${sessions}>${(found) => {
    const rows = found.flatMap((one) => [...one.incoming_links, ...one.outgoing_links].map((link) => ({ ...link, session: one.channel_number })));
    return rows.length
      ? html`<${Table} label="Links" columns=${LINKS} rows=${rows} keyOf=${(link) => `${link.session}.${link.handle}`} />`
      : html`<p class="quiet">This connection has no link.</p>`;
  }}</${Answer}></section>`;
}

const CHANNELS = [
  { name: "Client", sort: "name", show: (one) => html`<${Link} to=${["connections", one.connection_details.name]} name=${nameIn(one.connection_details.name)} />` },
  VHOST,
  { name: "Channel", sort: "number", isNumber: true, show: (one) => one.number },
  { name: "User", sort: "user", isMinor: true, show: (one) => one.user },
  { name: "Mode", isMinor: true, show: (one) => [one.confirm && "confirms", one.transactional && "transactions"].filter(Boolean).join(", ") },
  { name: "Consumers", sort: "consumer_count", isNumber: true, isMinor: true, show: (one) => number(one.consumer_count) },
  { name: "Prefetch", sort: "prefetch_count", isNumber: true, isMinor: true, show: (one) => (one.prefetch_count ? number(one.prefetch_count) : "no limit") },
  { name: "Unacked", sort: "messages_unacknowledged", isNumber: true, show: (one) => number(one.messages_unacknowledged) },
  { name: "Published", isNumber: true, isMinor: true, show: (one) => rate(one.message_stats.publish_details.rate) },
  { name: "Delivered", isNumber: true, isMinor: true, show: (one) => rate(one.message_stats.deliver_get_details.rate) },
];

export const Channels = ({ query }) =>
  html`<${List} kind="channels" title="Channels" query=${query} columns=${CHANNELS} keyOf=${(one) => one.name}
    empty="No channel is open. Clients open one to publish or consume." />`;
