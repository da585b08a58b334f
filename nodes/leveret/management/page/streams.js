// The publishers and consumers of a connection that uses the stream protocol.

import { html } from "./html.js";
import { path } from "./api.js";
import { useLive } from "./live.js";
import { Answer, Link, Table } from "./parts.js";
import { number } from "./texts.js";

const STREAM = { name: "Stream", show: ({ queue }) => html`<${Link} to=${["queues", queue.vhost, queue.name]} name=${queue.name} />` };
const counted = (name, field, isMinor = false) => ({ name, isNumber: true, isMinor, show: (one) => number(one[field]) });
const STATES = { up: "reading", single_active: "active", waiting: "waiting" };

const PUBLISHERS = [
  STREAM,
  { name: "Name", show: (one) => one.reference },
  counted("Published", "published"),
  counted("Confirmed", "confirmed", true),
  counted("Refused", "errored", true),
];

const CONSUMERS = [
  STREAM,
  { name: "Name", isMinor: true, show: (one) => one.properties.name ?? "" },
  { name: "State", show: (one) => STATES[one.activity_status] },
  counted("Next offset", "offset", true),
  counted("Behind", "offset_lag"),
  counted("Delivered", "consumed", true),
  counted("Credits", "credits", true),
];

function Section({ title, of, columns, id }) {
  return html`<section><h2>${title}</h2><${Answer} of=${of}>${(rows) =>
    rows.length
      ? html`<${Table} label=${title} columns=${columns} rows=${rows} keyOf=${(one) => one[id]} />`
      : html`<p class="quiet">This connection has no ${title.toLowerCase()}.</p>`
  }</${Answer}></section>`;
}

export function StreamClients({ of }) {
  const place = `/stream/connections${path(of.vhost, of.name)}`;
  const [publishers, consumers] = useLive(`${place}/publishers`, `${place}/consumers`);
  return html`<${Section} title="Publishers" of=${publishers} columns=${PUBLISHERS} id="publisher_id" />
    <${Section} title="Consumers" of=${consumers} columns=${CONSUMERS} id="subscription_id" />`;
}
