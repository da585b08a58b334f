// The publishers and consumers that use the stream protocol, of one connection or of one stream.

import { html } from "./html.js";
import { path } from "./api.js";
import { useLive } from "./live.js";
import { Answer, Link, Name, Table } from "./parts.js";
import { nameIn, number } from "./texts.js";

const ROWS_MAX = 200;
const STATES = { up: "reading", single_active: "active", waiting: "waiting" };

const named = (name) => name && html`<${Name} of=${name} />`;
const counted = (name, field, isMinor = false) => ({ name, isNumber: true, isMinor, show: (one) => number(one[field]) });
/** A consumer that waits for its turn has no position yet. */
const ifActive = (column) => ({ ...column, show: (one) => (one.active ? column.show(one) : "") });
const filterOf = ({ properties }) => Object.keys(properties).filter((key) => key.startsWith("filter.")).map((key) => properties[key]).join(", ");

const STREAM = { name: "Stream", show: ({ queue }) => html`<${Link} to=${["queues", queue.vhost, queue.name]} name=${queue.name} />` };
const CONNECTION = { name: "Connection", show: ({ connection_details: { name } }) => html`<${Link} to=${["connections", name]} name=${nameIn(name)} />` };

const PUBLISHERS = [
  { name: "Name", show: (one) => named(one.reference) },
  counted("Published", "published"),
  counted("Confirmed", "confirmed", true),
  counted("Refused", "errored", true),
];

const CONSUMERS = [
  { name: "Name", isMinor: true, show: (one) => named(one.properties.name) },
  { name: "State", show: (one) => STATES[one.activity_status] },
  { name: "Filter", isMinor: true, show: (one) => named(filterOf(one)) },
  ifActive(counted("Next offset", "offset", true)),
  ifActive(counted("Behind", "offset_lag")),
  counted("Delivered", "consumed", true),
  counted("Credits", "credits", true),
];

const OFFSETS = [{ name: "Name", show: (one) => named(one.reference) }, counted("Offset", "offset")];

const keyOf = (one) => JSON.stringify([one.connection_pid, one.publisher_id, one.subscription_id, one.reference]);

/** Without a text for `empty`, an empty section is left out. */
function Section({ title, of, columns, empty }) {
  if (!empty && !of.data?.length) return null;
  return html`<section><h2>${title}</h2><${Answer} of=${of}>${(rows) =>
    rows.length
      ? html`<${Table} label=${title} columns=${columns} rows=${rows.slice(0, ROWS_MAX)} keyOf=${keyOf} />
          ${rows.length > ROWS_MAX && html`<p class="quiet">These are the first ${ROWS_MAX} of ${number(rows.length)}.</p>`}`
      : html`<p class="quiet">${empty}</p>`
  }</${Answer}></section>`;
}

export function StreamClients({ of }) {
  const place = `/stream/connections${path(of.vhost, of.name)}`;
  const [publishers, consumers] = useLive(`${place}/publishers`, `${place}/consumers`);
  return html`<${Section} title="Publishers" of=${publishers} columns=${[STREAM, ...PUBLISHERS]} empty="This connection has no publishers." />
    <${Section} title="Consumers" of=${consumers} columns=${[STREAM, ...CONSUMERS]} empty="This connection has no consumers." />`;
}

export function ClientsOfStream({ of }) {
  const place = path(of.vhost, of.name);
  const [publishers, consumers, tracking] = useLive(`/stream/publishers${place}`, `/stream/consumers${place}`, `/stream${place}/tracking?type=offset`);
  const offsets = Object.entries(tracking.data?.offsets ?? {}).map(([reference, offset]) => ({ reference, offset }));
  return html`<${Section} title="Stream protocol publishers" of=${publishers} columns=${[CONNECTION, ...PUBLISHERS]} />
    <${Section} title="Stream protocol consumers" of=${consumers} columns=${[CONNECTION, ...CONSUMERS]} />
    <${Section} title="Stored offsets" of=${{ data: offsets }} columns=${OFFSETS} />`;
}
