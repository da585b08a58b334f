// Lists the delayed messages of all queues, ordered by due time.

import { html } from "./html.js";
import { encodePath, request } from "./api.js";
import { BulkButton } from "./bulk.js";
import { CallLink } from "./call.js";
import { useLive } from "./live.js";
import {
  Badge,
  DialogButton,
  Empty,
  Link,
  Loaded,
  Name,
  pageUrl,
  Pagination,
  Table,
  withNames,
} from "./components.js";
import { useVhosts, VHOST_COLUMN, vhostFilter, visibleColumns } from "./queues.js";
import { formatDateTime, formatDuration, formatSize, pluralize } from "./format.js";
import { toText } from "./values.js";

const retryCount = (headers) => Number(headers.retries) - Number(headers["x-snoozes"] ?? 0);

function DelayedTask({ vhost, headers, headers: { task, shadow, id } }) {
  if (!task) return null;
  const name = html`<${Name} value=${toText(shadow || task)} />`;
  const retries = retryCount(headers);
  return html`${id ? html`<${CallLink} vhost=${vhost} id=${id}>${name}</${CallLink}>` : name}
    ${retries > 0 && html` <${Badge} kind="warning">retry ${retries}</${Badge}>`}`;
}

const COLUMNS = [
  {
    name: "Due in",
    render: (message) =>
      html`<span title=${formatDateTime(message.due_at_ms)}>
        ${formatDuration(Number(message.due_at_ms) - Date.now())}
      </span>`,
  },
  { name: "Due at", isWideOnly: true, render: (message) => formatDateTime(message.due_at_ms) },
  {
    name: "Queue",
    render: (message) =>
      html`<${Link} to=${["queues", message.vhost, message.queue]} name=${message.queue} />`,
  },
  VHOST_COLUMN,
  {
    name: "Task",
    render: (message) => html`<${DelayedTask} vhost=${message.vhost} headers=${message.headers} />`,
  },
  { name: "Routing key", isWideOnly: true, render: (message) => message.routing_key },
  {
    name: "Body",
    isWideOnly: true,
    render: (message) =>
      message.headers.argsrepr
        ? [message.headers.argsrepr, message.headers.kwargsrepr ?? "{}"]
            .filter((text) => text !== "{}")
            .map(toText)
            .join(" ")
        : message.payload_encoding === "string"
          ? message.payload
          : "binary",
  },
  {
    name: "Size",
    isNumber: true,
    isWideOnly: true,
    render: (message) => formatSize(message.payload_bytes),
  },
  {
    name: "Actions",
    render: (message) =>
      html`<div class="buttons">
        ${message.may_deliver && html`<${DeliverNow} message=${message} />`}
        <${CancelMessage} message=${message} />
      </div>`,
  },
];

function DeliverNow({ message }) {
  const due = formatDateTime(message.due_at_ms);
  const run = async () => {
    const result = await request(
      "POST",
      `/queues${encodePath(message.vhost, message.queue)}/move`,
      { destination: message.queue, sequences: [message.sequence], queue_id: message.queue_id },
    );
    if (!result.messages) throw new Error("This message is not waiting any more.");
    return withNames`The message is ready for the consumers of ${message.queue}.`;
  };
  return html`<${DialogButton} label="Deliver now"
    ariaLabel=${`Deliver now: message ${message.sequence} of ${message.queue}`}
    title="Deliver this message now?" submitLabel="Deliver it now" action=${run}
    text=${withNames`The consumers of ${message.queue} will get it now instead of ${due}.`}
  />`;
}

/** One button for each queue that has a retry among these messages. */
function DeliverRetries({ messages }) {
  const retries = messages.filter(
    ({ headers, delivery_count, may_deliver }) =>
      may_deliver &&
      (delivery_count > 0 || retryCount(headers) > 0 || headers["x-leveret-attempts"] > 0),
  );
  const queues = new Map(
    retries.map(({ vhost, queue }) => [`/queues${encodePath(vhost, queue)}/retries`, queue]),
  );
  return (
    queues.size > 0 &&
    html`<div class="bar">
      ${[...queues].map(
        ([apiPath, queue]) => html`<${BulkButton} key=${apiPath} apiPaths=${[apiPath]} filters=${{}}
          label=${withNames`Deliver the retries of ${queue} now`} action="deliver" noun="message"
          verb="delivered"
          text=${
            "Fix the cause first, because this uses up an attempt. Other delayed messages keep " +
            "their times."
          } />`,
      )}
    </div>`
  );
}

function CancelMessage({ message }) {
  const { queue } = message;
  const due = formatDateTime(message.due_at_ms);
  const text = withNames`The message for ${queue}, due ${due}, will be deleted permanently.`;
  const run = async () => {
    const apiPath = `/queues${encodePath(message.vhost, queue)}/delayed/${message.sequence}`;
    await request("DELETE", `${apiPath}?queue_id=${message.queue_id}`);
    return "The message was deleted.";
  };
  return html`<${DialogButton} label="Cancel"
    ariaLabel=${`Cancel message ${message.sequence} of ${message.queue}`}
    title="Cancel this message?" submitLabel="Delete the message" isDangerous action=${run}
    text=${text.concat(message.headers.task ? " This revokes the call." : "")} />`;
}

export function Delayed({ query: { vhost = "", page = 1 } }) {
  const [delayed] = useLive(
    `/delayed${vhost && encodePath(vhost)}?${new URLSearchParams({ page })}`,
  );
  const vhosts = useVhosts();
  const selectVhost = (selected) => {
    location.hash = pageUrl(["delayed"], { vhost: selected });
  };
  const turnTo = (wanted) => (location.hash = pageUrl(["delayed"], { vhost, page: wanted }));
  return html`<h1>Delayed messages</h1>
    <p>
      These messages will be delivered later. To delay a message, set its header${" "}
      <code>x-delay</code> to a number of milliseconds.
    </p>
    ${vhosts.length > 1 && html`<div class="bar">${vhostFilter(vhosts, vhost, selectVhost)}</div>`}
    <${Loaded} response=${delayed}>${(data) =>
      html`${
        data.silent.length > 0 &&
        html`<p class="quiet">
          Some messages are missing here, because ${data.silent.join(", ")} did not answer.
        </p>`
      }
        ${
          data.messages
            ? html`<p role="status">
                ${pluralize(data.messages, "message is", "messages are")} waiting in${" "}
                ${pluralize(data.queues, "queue")}.
              </p>
              <${DeliverRetries} messages=${data.items} />
              <${Table} label="Delayed messages" columns=${visibleColumns(COLUMNS, vhosts)}
                rows=${data.items}
                keyOf=${(message) => encodePath(message.vhost, message.queue, message.sequence)} />
              <${Pagination} result=${{ ...data, filtered_count: data.messages }}
                onPage=${turnTo} />`
            : html`<${Empty}><p>No message is delayed.</p></${Empty}>`
        }`}</${Loaded}>`;
}
