// Policies: settings for all queues and exchanges whose names match a pattern.

import { html, useEffect, useState } from "./html.js";
import { encodePath, get, request } from "./api.js";
import { useLive } from "./live.js";
import { DialogButton, Empty, Loaded, Name, Table, withNames } from "./components.js";
import { parseJsonObject } from "./publish.js";
import { useVhosts, VHOST_COLUMN, vhostField, visibleColumns } from "./queues.js";
import { formatNumber, pluralize } from "./format.js";

const APPLY_TO_OPTIONS = [
  ["queues", "queues"],
  ["exchanges", "exchanges"],
  ["all", "both"],
];

/** How long to wait after the last keystroke. */
const DEBOUNCE_MS = 300;

/** Shows what a policy would match while the user types it. Errors are left for the form to report. */
function Preview({
  vhost,
  name = "",
  pattern = "",
  priority = "0",
  definition = "{}",
  "apply-to": applyTo = "queues",
}) {
  const [matches, setMatches] = useState(null);
  useEffect(() => {
    let isCancelled = false;
    const load = async () => {
      try {
        const params = new URLSearchParams({
          name,
          pattern,
          priority: priority || "0",
          definition: definition || "{}",
          "apply-to": applyTo,
        });
        const result = await get(`/policy-matches${encodePath(vhost)}?${params}`);
        if (!isCancelled) setMatches(result);
      } catch {
        if (!isCancelled) setMatches(null);
      }
    };
    const timer = pattern ? setTimeout(load, DEBOUNCE_MS) : setMatches(null);
    return () => {
      isCancelled = true;
      clearTimeout(timer);
    };
  }, [vhost, name, pattern, priority, definition, applyTo]);
  if (!matches) return null;
  const { queues, exchanges, others, names } = matches;
  const ellipsis = queues + exchanges > names.length ? " …" : "";
  return html`<p class="preview" role="status">${
    queues + exchanges
      ? html`Applies to <b>${[queues && pluralize(queues, "queue"), exchanges && pluralize(exchanges, "exchange")].filter(Boolean).join(" and ")}</b>: ${names.map((matchedName, index) => html`${index > 0 && ", "}<${Name} value=${matchedName || "(default)"} />`)}${ellipsis}`
      : "No queue or exchange matches yet. The policy will apply to new ones."
  }
    ${others > 0 && ` Another ${formatNumber(others)} would match, but have a policy with a higher priority.`}</p>`;
}

export function Policies() {
  const [policies] = useLive("/policies");
  const vhosts = useVhosts();
  const setPolicy = async ({
    name,
    vhost = vhosts[0] ?? "/",
    pattern,
    priority,
    definition,
    ...rest
  }) => {
    const body = {
      pattern,
      priority: Number(priority),
      definition: parseJsonObject(definition, "Settings"),
      "apply-to": rest["apply-to"],
    };
    await request("PUT", `/policies${encodePath(vhost, name)}`, body);
    return withNames`Policy ${name} was set.`;
  };
  const fields = [
    {
      name: "name",
      label: "Name",
      isRequired: true,
      hint: "An existing policy with this name is replaced",
    },
    ...vhostField(vhosts),
    {
      name: "pattern",
      label: "Pattern for names",
      isRequired: true,
      hint: "A regular expression, for example ^orders",
    },
    {
      name: "apply-to",
      label: "Applies to",
      type: "select",
      options: APPLY_TO_OPTIONS,
      value: "queues",
    },
    {
      name: "priority",
      label: "Priority",
      type: "number",
      value: 0,
      hint: "If several policies match a name, only the one with the highest priority applies",
    },
    {
      name: "definition",
      label: "Settings",
      type: "textarea",
      value: '{"max-length": 100000}',
      hint: 'JSON. You can also use "message-ttl", "dead-letter-exchange", "max-length-bytes", "overflow" and "expires"',
    },
  ];
  const remove = (policy) => async () => {
    await request("DELETE", `/policies${encodePath(policy.vhost, policy.name)}`);
    return withNames`Policy ${policy.name} was deleted.`;
  };
  const columns = [
    { name: "Policy", render: (policy) => policy.name },
    VHOST_COLUMN,
    { name: "Pattern", render: (policy) => policy.pattern },
    { name: "Applies to", isWideOnly: true, render: (policy) => policy["apply-to"] },
    { name: "Settings", isWideOnly: true, render: (policy) => policy.definition },
    { name: "Priority", isNumber: true, render: (policy) => formatNumber(policy.priority) },
    {
      name: "Actions",
      render: (
        policy,
      ) => html`<${DialogButton} label="Delete" ariaLabel=${`Delete ${policy.name}`} title=${withNames`Delete policy ${policy.name}?`} submitLabel="Delete the policy" isDangerous action=${remove(policy)}
        text="The queues and exchanges that it applies to return to their own settings immediately." />`,
    },
  ];
  return html`<h1>Policies</h1>
    <p>A policy changes the settings of all queues and exchanges whose names match its pattern, including new ones.</p>
    <div class="bar"><${DialogButton} label="Set a policy" fields=${fields} submitLabel="Set" action=${setPolicy}
      preview=${(draft) => html`<${Preview} vhost=${vhosts[0] ?? "/"} ...${draft} />`} /></div>
    <${Loaded} response=${policies}>${(rows) =>
      rows.length
        ? html`<${Table} label="Policies" columns=${visibleColumns(columns, vhosts)} rows=${rows} keyOf=${(policy) => encodePath(policy.vhost, policy.name)} />`
        : html`<${Empty}><p>There are no policies yet. Set one to limit queues, or to collect dead letters.</p></${Empty}>`}</${Loaded}>`;
}
