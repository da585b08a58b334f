// Links to other brokers: shovels, federated exchanges and federated queues.

import { html } from "./html.js";
import { encodePath, request } from "./api.js";
import { useLive } from "./live.js";
import { DialogButton, Empty, Loaded, Table, withNames } from "./components.js";
import { parseJsonObject } from "./publish.js";
import { useVhosts, VHOST_COLUMN, vhostField, visibleColumns } from "./queues.js";
import { formatNumber } from "./format.js";

const SHOVEL_EXAMPLE = `{
  "src-uri": "amqp://user:password@other-broker",
  "src-queue": "orders",
  "dest-uri": "amqp://",
  "dest-queue": "orders"
}`;
const UPSTREAM_EXAMPLE = `{
  "uri": "amqp://user:password@other-broker"
}`;
const TYPES = { shovel: "Shovel", exchange: "Federated exchange", queue: "Federated queue" };

export function Links() {
  const [links] = useLive("/links");
  const vhosts = useVhosts();
  const setButton = (label, component, example, hint) => {
    const fields = [
      {
        name: "name",
        label: "Name",
        isRequired: true,
        hint: "An existing one with this name is replaced",
      },
      ...vhostField(vhosts),
      { name: "definition", label: "Definition", type: "textarea", value: example, hint },
    ];
    const action = async ({ name, vhost = vhosts[0] ?? "/", definition }) => {
      await request("PUT", `/parameters/${component}${encodePath(vhost, name)}`, {
        value: parseJsonObject(definition, "Definition"),
      });
      return withNames`${name} was set.`;
    };
    return html`<${DialogButton} label=${label} fields=${fields} submitLabel="Set" action=${action} />`;
  };
  const restart = (link) => async () => {
    const path =
      link.type === "shovel"
        ? `/shovels/vhost${encodePath(link.vhost, link.name)}`
        : `/federation-links/vhost${encodePath(link.vhost, link.id, link.node)}`;
    await request("DELETE", `${path}/restart`);
    return withNames`The link of ${link.name} is restarting.`;
  };
  const remove = (link) => async () => {
    await request("DELETE", `/shovels/vhost${encodePath(link.vhost, link.name)}`);
    return withNames`Shovel ${link.name} was deleted.`;
  };
  const columns = [
    { name: "Name", render: (link) => link.name },
    VHOST_COLUMN,
    { name: "Type", isWideOnly: true, render: (link) => TYPES[link.type] },
    { name: "From", isWideOnly: true, isLong: true, render: (link) => link.source },
    { name: "To", isWideOnly: true, isLong: true, render: (link) => link.destination },
    {
      name: "State",
      isLong: true,
      render: (link) =>
        [link.is_blocked ? "blocked by the destination" : link.state, link.reason]
          .filter(Boolean)
          .join(": "),
    },
    { name: "Node", isWideOnly: true, render: (link) => link.node ?? "" },
    { name: "Forwarded", isNumber: true, render: (link) => formatNumber(link.forwarded) },
    {
      name: "Pending",
      isNumber: true,
      isWideOnly: true,
      render: (link) => formatNumber(link.pending),
    },
    {
      name: "Actions",
      render: (link) => html`<div class="buttons">
        ${link.node && html`<${DialogButton} label="Restart" ariaLabel=${`Restart ${link.name}`} title=${withNames`Restart the link of ${link.name}?`} text="It waits for its confirms, and then connects again." submitLabel="Restart the link" action=${restart(link)} />`}
        ${
          link.type === "shovel" &&
          html`<${DialogButton} label="Delete" ariaLabel=${`Delete ${link.name}`} title=${withNames`Delete shovel ${link.name}?`} submitLabel="Delete the shovel" isDangerous action=${remove(link)}
          text=${link.ends.src_exchange ? "Its queue at the source will be deleted, too, with all messages in it." : "Messages that it has not moved yet stay in their queue."} />`
        }</div>`,
    },
  ];
  return html`<h1>Links</h1>
    <p>Shovels and federation links move messages between brokers. A link's counts start again when it moves to another node.</p>
    <div class="bar">${setButton("Set a shovel", "shovel", SHOVEL_EXAMPLE, "JSON. A URI without a host means this cluster")}
      ${setButton("Set an upstream", "federation-upstream", UPSTREAM_EXAMPLE, "JSON. To use the upstream, name it in a policy's federation-upstream")}</div>
    <${Loaded} response=${links}>${(rows) =>
      rows.length
        ? html`<${Table} label="Links" columns=${visibleColumns(columns, vhosts)} rows=${rows} keyOf=${(link) => link.id} />`
        : html`<${Empty}><p>There are no links yet. Set a shovel, or set an upstream and a policy that names it.</p></${Empty}>`}</${Loaded}>`;
}
