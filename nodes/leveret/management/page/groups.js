// The message groups of one queue.

import { html } from "./html.js";
import { encodePath, request } from "./api.js";
import { Badge, DialogButton, Name, showToast, Table, withNames } from "./components.js";
import { formatDuration, formatNumber } from "./format.js";
import { useLive } from "./live.js";
import { announceChange } from "./messages.js";

/** Shows the largest and the paused groups, or nothing if the queue has none. */
export function MessageGroups({ apiPath, rights }) {
  const [groups] = useLive(`${apiPath}/groups`);
  if (!groups.data?.length) return null;
  const columns = [
    {
      name: "Group",
      render: (row) =>
        html`${row.group ? html`<${Name} value=${row.group} />` : "(no group)"}${row.is_paused && html` <${Badge} kind="warning">paused</${Badge}>`}${row.limits?.map((limit) => html` <${Badge} key=${limit}>${limit}</${Badge}>`)}`,
    },
    { name: "Messages", isNumber: true, render: (row) => formatNumber(row.messages) },
    {
      name: "In progress",
      isNumber: true,
      isWideOnly: true,
      render: (row) => formatNumber(row.in_progress),
    },
    { name: "Longest wait", isNumber: true, render: (row) => formatDuration(row.waited_s * 1000) },
    {
      name: "Actions",
      render: (row) =>
        row.group &&
        html`<${GroupActions} row=${row} rights=${rights} groupPath=${`${apiPath}/groups${encodePath(row.group)}`} />`,
    },
  ];
  return html`<section><h2>Largest message groups</h2>
    <${Table} label="Message groups" columns=${columns} rows=${groups.data} keyOf=${(row) => row.group} />
  </section>`;
}

function GroupActions({ row, rights, groupPath }) {
  const togglePause = () =>
    request(row.is_paused ? "DELETE" : "PUT", `${groupPath}/paused`).catch((error) =>
      showToast(error.message),
    );
  const purge = async () => {
    await request("DELETE", `${groupPath}/contents`);
    announceChange();
    return withNames`The messages of group ${row.group} were deleted.`;
  };
  const pauseLabel = row.is_paused ? "Resume" : "Pause";
  const pause = html`<button type="button" onClick=${togglePause}>${pauseLabel}</button>`;
  return html`${rights.configure && pause}
    ${" "}<${DialogButton} label="Purge" title=${withNames`Purge group ${row.group}?`} submitLabel="Delete the messages" isDangerous action=${purge}
      text="The group's ready messages, and a retry that holds it up, will be deleted permanently. Consumers keep those that they have not acknowledged yet." />`;
}
