// Purges or deletes the queues that are selected in the list.

import { html } from "./html.js";
import { encodePath, request } from "./api.js";
import { DialogButton, Name, withNames } from "./components.js";
import { pluralize } from "./format.js";

export const queueKey = (queue) => encodePath(queue.vhost, queue.name);

const fullName = (queue) => (queue.vhost === "/" ? queue.name : `${queue.name} in ${queue.vhost}`);

/** Send a request for each queue, and go on if one is refused. */
async function deleteEach(queues, suffix, pastTense, onDone) {
  const done = [];
  const failures = [];
  for (const queue of queues) {
    try {
      await request("DELETE", `/queues${queueKey(queue)}${suffix}`);
      done.push(queue);
    } catch (error) {
      failures.push(`“${fullName(queue)}”: ${error.message}`);
    }
  }
  const result = `${pluralize(done.length, "queue was", "queues were")} ${pastTense}.`;
  onDone(done, failures.length > 0 && `${result} These were not: ${failures.join(" ")}`);
  return failures.length ? "" : result;
}

function describe(queue, count) {
  const details = [
    count == null ? "an unknown number of messages" : pluralize(count, "message"),
    queue.consumers > 0 && pluralize(queue.consumers, "consumer"),
  ];
  return html`<br /><${Name} value=${fullName(queue)} />: ${details.filter(Boolean).join(", ")}
    ${queue.system && html` <strong class="warning">${queue.system.warning}</strong>`}`;
}

/** The buttons for `queues`. `onDone` gets those that were changed, and a text about the others. */
export function SelectedQueues({ queues, onDone }) {
  if (!queues.length) return null;
  const purgeable = queues.filter((queue) => queue.type !== "stream");
  const streams = queues.filter((queue) => queue.type === "stream").map(fullName);
  const purgeText = [
    "All messages that are ready in these queues will be deleted permanently. They now have:",
    purgeable.map((queue) => describe(queue, queue.messages_ready)),
    streams.length > 0 && [
      html`<br />`,
      withNames`Streams stay as they are: ${streams.join(", ")}`,
    ],
  ];
  const deleteText = [
    "These queues will be deleted permanently, with all their messages. They now have:",
    queues.map((queue) => describe(queue, queue.messages)),
  ];
  const purge = `Purge ${pluralize(purgeable.length, "queue")}`;
  const remove = `Delete ${pluralize(queues.length, "queue")}`;
  const purgeButton = html`<${DialogButton} label=${purge} title=${`${purge}?`} isDangerous
    text=${purgeText} action=${() => deleteEach(purgeable, "/contents", "purged", onDone)} />`;
  return html`${purgeable.length > 0 && purgeButton}
    <${DialogButton} label=${remove} title=${`${remove}?`} isDangerous
      text=${deleteText} action=${() => deleteEach(queues, "", "deleted", onDone)} />`;
}
