// Exchanges, their bindings, and a test that shows where a message would go.

import { html, useState } from "./html.js";
import { call, exchangeName, path } from "./api.js";
import { useLive } from "./live.js";
import { Action, Answer, at, Badge, Empty, Facts, Filter, Form, Link, Name, Pages, say, Table } from "./parts.js";
import { publish, publishFields, Samples, table } from "./publishing.js";
import { useVhosts, VHOST, vhostField, withVhost } from "./queues.js";
import { count, rate } from "./texts.js";
import { text } from "./values.js";

const TYPES = [
  ["direct", "direct: to queues that are bound with the message's routing key"],
  ["fanout", "fanout: to all bound queues"],
  ["topic", "topic: by patterns such as orders.*.new or orders.#"],
  ["headers", "headers: by the message's headers"],
];

const shownName = (name) => name || "(default)";
const ExchangeLink = ({ vhost, name }) => html`<${Link} to=${["exchanges", vhost, exchangeName(name)]} name=${shownName(name)} />`;
const Arguments = ({ of }) => (Object.keys(of).length ? html`<${Name} of=${of} />` : null);

const COLUMNS = [
  { name: "Exchange", sort: "name", show: (one) => html`<${ExchangeLink} ...${one} />` },
  VHOST,
  { name: "Type", sort: "type", show: (one) => one.type },
  { name: "In", sort: "message_stats.publish_in_details.rate", isNumber: true, isMinor: true, show: (one) => rate(one.message_stats.publish_in_details.rate) },
  { name: "Out", sort: "message_stats.publish_out_details.rate", isNumber: true, isMinor: true, show: (one) => rate(one.message_stats.publish_out_details.rate) },
  {
    name: "Features",
    isMinor: true,
    show: (one) => html`${!one.durable && html`<${Badge} title="The exchange is lost when the whole cluster stops">transient</${Badge}>`}
      ${one.auto_delete && html`<${Badge} title="The exchange is deleted with its last binding">auto-delete</${Badge}>`}
      ${one.internal && html`<${Badge} title="Programs cannot publish to it, only other exchanges can">internal</${Badge}>`}
      ${one.policy && html`<${Badge} title=${`The policy “${one.policy}” applies`}>policy</${Badge}>`}`,
  },
];

export function Exchanges({ query }) {
  const { name = "", sort = "", down = "", page = "1" } = query;
  const [exchanges] = useLive(`/exchanges?${new URLSearchParams({ page, name, sort, sort_reverse: down === "1" })}`);
  const vhosts = useVhosts();
  const go = (changed) => {
    location.hash = at(["exchanges"], { name, sort, down, ...changed });
  };
  const fields = [
    { name: "name", label: "Name", isNeeded: true },
    ...vhostField(vhosts),
    { name: "type", label: "Type: where its messages go", type: "select", options: TYPES, value: "direct" },
    { name: "alternate", label: "Alternate exchange", hint: "Gets the messages that match no binding. Leave empty to drop them, or return them to publishers that ask for it" },
  ];
  const add = async ({ name: wanted, vhost = vhosts[0] ?? "/", type, alternate }) => {
    const options = alternate ? { "alternate-exchange": alternate } : {};
    await call("PUT", `/exchanges${path(vhost, wanted)}`, { type, arguments: options });
    location.hash = at(["exchanges", vhost, wanted]);
    return say`Exchange ${wanted} was added.`;
  };
  return html`<h1>Exchanges</h1>
    <p>Programs publish to an exchange. Its bindings decide which queues get the message.</p>
    <div class="bar">
      <${Filter} label="Filter by name" value=${name} onChange=${(text) => go({ name: text })} />
      <${Action} label="Add an exchange" fields=${fields} submit="Add" run=${add} />
    </div>
    <${Answer} of=${exchanges}>${(seen) =>
      seen.items.length
        ? html`<${Table} label="Exchanges" columns=${withVhost(COLUMNS, vhosts)} rows=${seen.items}
              keyOf=${(one) => path(one.vhost, one.name)} sort=${sort || "name"} isDown=${down === "1"}
              onSort=${(field, isDown) => go({ sort: field, down: isDown ? "1" : "" })} />
            <${Pages} of=${seen} go=${(to) => go({ page: to })} />`
        : html`<${Empty}><p>No exchange has “${name}” in its name. <a href=${at(["exchanges"])}>Show all exchanges</a></p></${Empty}>`
    }</${Answer}>`;
}

export function Exchange({ names: [, vhost, pathName] }) {
  const place = `/exchanges${path(vhost, pathName)}`;
  const [exchange, from, to] = useLive(place, `${place}/bindings/source?page=1`, `${place}/bindings/destination?page=1`);
  if (exchange.error?.status === 404) {
    return html`<h1><${Name} of=${pathName} /></h1><${Empty}><p>This exchange does not exist, or was deleted. <${Link} to=${["exchanges"]}>See all exchanges</${Link}></p></${Empty}>`;
  }
  return html`<${Answer} of=${exchange}>${(one) => {
    const isOurs = one.name === "" || one.name.startsWith("amq.");
    return html`<h1><${Name} of=${shownName(one.name)} />${vhost !== "/" && html` <small>in <${Name} of=${vhost} /></small>`}</h1>
      ${!isOurs && html`<div class="bar"><${Delete} of=${one} place=${place} bindings=${from.data?.total_count ?? 0} /></div>`}
      <section><h2>Details</h2><${Facts} of=${[
        ["Type", one.type], ["Virtual host", one.vhost], ["Durable", one.durable ? "yes" : "no"], ["Policy", one.policy],
        ...Object.entries(one.arguments).map(([name, value]) => [name, text(value)]),
      ]} /></section>
      <${RouteTester} of=${one} place=${place} />
      <section><h2>Sends messages to</h2><${Answer} of=${from}>${(rows) => html`<${Bindings} of=${rows} exchange=${one} />`}</${Answer}>
        ${one.name !== "" && html`<${AddBinding} of=${one} />`}</section>
      ${to.data?.items.length > 0 && html`<section><h2>Gets messages from</h2>
        <ul>${to.data.items.map((binding) => html`<li key=${path(binding.source, binding.properties_key)}><${ExchangeLink} vhost=${vhost} name=${binding.source} /> <${Name} of=${binding.routing_key} /></li>`)}</ul></section>`}
      ${!one.internal && html`<section><h2>Publish</h2>
        <${Form} submit="Publish" fields=${[{ name: "key", label: "Routing key" }, ...publishFields]}
          run=${({ key, ...message }) => publish(vhost, one.name, key, message)}><${Samples} /></${Form}></section>`}`;
  }}</${Answer}>`;
}

function Delete({ of, place, bindings }) {
  const run = async () => {
    await call("DELETE", place);
    location.hash = at(["exchanges"]);
    return say`Exchange ${of.name} was deleted.`;
  };
  return html`<${Action} label="Delete" title=${say`Delete exchange ${of.name}?`} submit="Delete the exchange" isDangerous run=${run}
    text=${`The exchange will be deleted permanently, with ${count(bindings, "binding")}. Programs that publish to it will get an error.`} />`;
}

function RouteTester({ of, place }) {
  const [route, setRoute] = useState(null);
  const run = async ({ routing_key, headers, queue }) => {
    setRoute(null);
    setRoute(await call("POST", `${place}/route`, { routing_key, queue: queue.trim(), headers: table(headers ?? "", "Headers") }));
  };
  const fields = [
    { name: "routing_key", label: "Routing key" },
    { name: "headers", label: "Headers", hint: 'Optional JSON, for example {"tenant": "north"}' },
    { name: "queue", label: "Expected queue", hint: "Optional. If the message would not reach this queue, you see which binding is to blame." },
  ];
  return html`<section><h2>Where would a message go?</h2>
    <${Form} fields=${fields} submit="Test" run=${run}><p class="quiet">This only tests the bindings, and publishes nothing.</p></${Form}>
    ${route && html`<div role="status" class="route">
      <p><strong>${route.verdict}</strong></p>
      <ol>${route.ways.map((way, number) => html`<li key=${number}><${Name} of=${shownName(way.source)} /> → ${way.destination_type} <b><${Name} of=${way.destination} /></b>, <${Why} of=${way} /></li>`)}</ol>
      ${route.misses.length > 0 && html`<h3>Closest bindings that do not match</h3>
        <ul>${route.misses.map((miss, number) => html`<li key=${number}><${Name} of=${miss.source} /> → ${miss.destination_type} <b><${Name} of=${miss.destination} /></b>: ${miss.reason}</li>`)}</ul>`}
    </div>`}
  </section>`;
}

/** Why an exchange passes a message on. */
function Why({ of: { by, source_type: type, routing_key: key, arguments: wanted } }) {
  if (by === "name") return "because the routing key is the queue's name";
  if (by === "alternate") return "because no binding matches, and this is the alternate exchange";
  if (type === "fanout") return "because a fanout exchange sends to everything that is bound to it";
  if (type === "headers") return html`because the headers match <${Arguments} of=${wanted} />`;
  if (type === "topic") return html`because the routing key matches the pattern <${Name} of=${key} />`;
  if (type === "direct") return html`because the routing key is <${Name} of=${key} />`;
  return `for example: an exchange of the type ${type} distributes messages among its bindings`;
}

function Bindings({ of, exchange }) {
  if (exchange.name === "") return html`<p class="quiet">The default exchange sends each message to the queue that has the routing key as its name.</p>`;
  if (!of.items.length) return html`<p class="quiet">Nothing is bound yet, so messages that are published here are dropped. Bind a queue to receive them.</p>`;
  const unbind = (one) => async () => {
    const kind = one.destination_type === "queue" ? "q" : "e";
    await call("DELETE", `/bindings${path(one.vhost, "e", one.source, kind, one.destination, one.properties_key)}`);
    return say`${one.destination} is not bound any more.`;
  };
  const columns = [
    { name: "To", show: (one) => (one.destination_type === "queue" ? html`queue <${Link} to=${["queues", one.vhost, one.destination]} name=${one.destination} />` : html`exchange <${ExchangeLink} vhost=${one.vhost} name=${one.destination} />`) },
    { name: "Routing key", show: (one) => one.routing_key },
    { name: "Arguments", show: (one) => html`<${Arguments} of=${one.arguments} />` },
    { name: "Actions", show: (one) => html`<${Action} label="Unbind" name=${`Unbind ${one.destination} ${one.routing_key}`} title="Remove this binding?" submit="Remove it" isDangerous run=${unbind(one)}
        text=${say`${one.destination} will get no more messages from ${one.source} with the routing key “${one.routing_key}”.`} />` },
  ];
  return html`<${Table} label="Bindings" columns=${columns} rows=${of.items} keyOf=${(one) => path(one.destination_type, one.destination, one.properties_key)} />
    ${of.total_count > of.items.length && html`<p class="quiet">The table shows the first ${of.items.length} of ${of.total_count} bindings.</p>`}`;
}

function AddBinding({ of }) {
  const fields = [
    { name: "destination", label: "Name", isNeeded: true },
    { name: "kind", label: "Kind", type: "select", value: "q", options: [["q", "a queue"], ["e", "an exchange"]] },
    { name: "routing_key", label: of.type === "topic" ? "Pattern for routing keys, such as orders.*.new or orders.#" : "Routing key" },
    ...(of.type === "headers" ? [{ name: "arguments", label: "Headers to match", hint: 'JSON, for example {"tenant": "north", "x-match": "any"}' }] : []),
  ];
  const run = async ({ destination, kind, routing_key, arguments: wanted = "" }) => {
    await call("POST", `/bindings${path(of.vhost, "e", of.name, kind, destination)}`, { routing_key, arguments: table(wanted, "Headers") });
    return say`${destination} was bound.`;
  };
  return html`<div class="buttons"><${Action} label="Bind" title=${say`Bind to ${of.name}`} submit="Bind" fields=${fields} run=${run} /></div>`;
}
