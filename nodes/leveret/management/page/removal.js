// Counts what a purge or a deletion would remove, and later removes no more than that.

import { get, request } from "./api.js";
import { announceChange } from "./messages.js";

const UNAVAILABLE = 503;

/** A busy queue always has new messages, so it could never be deleted without this choice. */
export const NEWER_FIELD = {
  name: "newer",
  label: "Also delete messages that arrive from now on",
  type: "checkbox",
};

export const scopeText = ({ is_complete: isComplete }) =>
  isComplete
    ? " Messages that arrive from now on stay."
    : " These are only the first messages. Repeat this for the others.";

/** Return the number of deleted messages. */
async function requestRemoval(path, body) {
  try {
    return (await request("POST", path, body)).messages;
  } finally {
    announceChange();
  }
}

/**
 * Select the waiting messages of a queue or a group. `purge` deletes them, and returns how many.
 */
export async function preparePurge(apiPath, group) {
  const query = group === undefined ? "" : `?${new URLSearchParams({ group })}`;
  const selection = await get(`${apiPath}/selection${query}`);
  const { bounds, queue_id } = selection;
  const body = { bounds, queue_id, group: group ?? null };
  return { ...selection, purge: () => requestRemoval(`${apiPath}/purge`, body) };
}

/** Count a queue's messages. `remove` takes the values of the form, and deletes the queue. */
export async function prepareDeletion(apiPath, queue) {
  try {
    const { messages, queue_id, until } = await get(`${apiPath}/deletion`);
    // Don't cancel consumers if the dialog has said that there are none.
    const body = { queue_id, "if-unused": queue.consumers === 0 && !queue.system };
    const remove = ({ newer }) =>
      requestRemoval(`${apiPath}/deletion`, { ...body, until: newer ? null : until });
    return { messages: queue.type === "stream" ? queue.messages : messages, remove };
  } catch (error) {
    if (error.status !== UNAVAILABLE) throw error;
    // A queue whose leader can't count must still be deletable.
    return { messages: null, remove: () => request("DELETE", apiPath) };
  }
}
